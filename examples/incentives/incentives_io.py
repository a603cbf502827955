"""The command line of the example, its printed scores and its figure."""

import argparse
from pathlib import Path

import numpy as np
import rooms
from matplotlib.axes import Axes
from matplotlib.colors import ListedColormap
from matplotlib.figure import Figure

import dbojax as dbo

STEPS = 2000
SAMPLES = 80  # of each cell and action, for the baseline that pools its counts
WALL, PATH, GOAL, TARGET = "#4d4d4d", "#1565a8", "#f4a340", "#c42b1c"


def arguments(description: str) -> tuple[int, argparse.Namespace]:
    """Return the cell of the target that the command line names, and the flags."""
    parser = argparse.ArgumentParser(description=description)
    add, place = parser.add_argument, rooms.PLACES[rooms.TARGET].tolist()
    add("--target", type=int, nargs=2, default=place, help="row, column %(default)s")
    add("--steps", type=int, default=STEPS, help="of the method (%(default)s)")
    add("--picture", type=Path, default="incentives.png", help="(%(default)s)")
    flags = parser.parse_args()
    if flags.steps < 1:
        parser.error(f"`--steps` must be positive, got {flags.steps}.")
    if tuple(flags.target) not in rooms.CELL_AT:
        parser.error(
            f"`--target` must be a free cell, got {flags.target}. Rows and columns "
            f"count from 0:{rooms.MAP}"
        )
    folder, suffix = flags.picture.parent, flags.picture.suffix
    if not folder.is_dir() or suffix not in (".png", ".pdf", ".svg"):
        parser.error("`--picture` must be a PNG, PDF or SVG in an existing directory.")
    return rooms.CELL_AT[tuple(flags.target)], flags


def report(x: np.ndarray, history: dbo.History, target: int, picture: Path) -> None:
    """Print what the bonuses and the baselines achieve, and draw the rooms."""
    found = {
        "a bonus at the target, tuned": rooms.at_target(target),
        "pooled counts": rooms.planned(target, rooms.counted(SAMPLES, seed=0)),
        "EF-SOBA+": x,
    }
    print("Share of the decrease of F that a planner with the true model reaches:")
    for name, share in zip(found, rooms.shares(found.values(), target), strict=True):
        print(f"  {name:28} {100 * share:z6.1f} %")
    for problem in history.problems():
        print(problem)
    _figure(x, target).savefig(picture, dpi=130, bbox_inches="tight")
    sent = history["total_bytes"][-1] / 1e6
    print(f"The run sent {sent:.1f} MB. The maps are in {picture}.")


def _draw_rooms(ax: Axes, target: int) -> None:
    walls = np.ma.masked_where(rooms.SIGNS != "#", np.ones(rooms.SIGNS.shape))
    ax.imshow(walls, cmap=ListedColormap([WALL]), zorder=3)
    marks = {
        "start": ([rooms.START], "o", "white", 110),
        "a site's reward": (rooms.GOALS, "D", GOAL, 70),
        "target": ([target], "*", TARGET, 300),
    }
    for label, (cells, marker, color, size) in marks.items():
        row, column = rooms.PLACES[cells].T
        ax.scatter(
            column, row, size, color, marker=marker, ec="0.1", zorder=4, label=label
        )
    ends = 0.25, len(rooms.SIGNS) - 1.25  # with thin outer walls
    ax.set(xlim=ends, ylim=ends[::-1], xticks=[], yticks=[], frame_on=False)


def _draw_paths(ax: Axes, policy: np.ndarray, count: int = 40, steps: int = 40) -> None:
    """Draw sampled episodes, each shifted a little so that they do not coincide."""
    rng, chain = np.random.default_rng(0), np.einsum("sa,sat->st", policy, rooms.MOVES)
    for _ in range(count):
        cells = [rooms.START]
        for _ in range(steps):
            cells.append(rng.choice(rooms.CELLS, p=chain[cells[-1]]))
        shift = rng.uniform(-0.25, 0.25, 2) + rng.normal(0, 0.06, (steps + 1, 2))
        row, column = (rooms.PLACES[cells] + shift).T
        ax.plot(column, row, color=PATH, alpha=0.25, linewidth=1)


def _figure(x: np.ndarray, target: int) -> Figure:
    figure = Figure(figsize=(12, 4.6), layout="constrained")
    axes = left, middle, right = figure.subplots(1, 3)
    before, after = rooms.response(0 * x, target), rooms.response(x, target)
    _draw_paths(left, before.policy)
    _draw_paths(right, after.policy)
    bonuses, top = np.zeros(rooms.SIGNS.shape), abs(x).max() / 3 or 1
    bonuses[*rooms.PLACES.T] = x
    image = middle.imshow(bonuses, cmap="PRGn", vmin=-top, vmax=top)
    bar = figure.colorbar(image, shrink=0.6, pad=0.02, extend="both")
    bar.outline.set_visible(False)
    visits = "{:.2f} discounted visits of the target".format
    captions = {
        "Paths without bonuses": visits(before.visits[target]),
        "Bonuses learned by EF-SOBA+": "x; negative ones are fines",
        "How the agent responds": visits(after.visits[target]),
    }
    for ax, (title, caption) in zip(axes, captions.items(), strict=True):
        _draw_rooms(ax, target)
        ax.set_title(title, size=14, weight="bold")
        ax.set_xlabel(caption, size=12)
    handles, _ = left.get_legend_handles_labels()
    figure.legend(handles=handles, loc="outside lower center", ncols=3, frameon=False)
    return figure
