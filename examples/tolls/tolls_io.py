"""The command line of the example, its printed scores and its figure."""

import argparse
from pathlib import Path

import numpy as np
import roads
import tntp
from equilibrium import Traffic
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection
from matplotlib.colors import LinearSegmentedColormap
from matplotlib.figure import Figure

STEPS = 4500
GRAY, BLUE, RED, PURPLE = "#d9d9d9", "#1565a8", "#c42b1c", "#4a1486"


def arguments(description: str) -> tuple[Traffic, argparse.Namespace]:
    """Return the traffic of the town that the command line names, and the flags."""
    parser = argparse.ArgumentParser(description=description)
    add = parser.add_argument
    add("file", nargs="?", type=Path, help="NAME_net.tntp (optional)")
    add("--sensitivity", type=float, default=roads.SENSITIVITY, help="of route choice")
    add("--steps", type=int, default=STEPS, help="of the method (%(default)s)")
    add("--picture", type=Path, default="tolls.png", help="(%(default)s)")
    flags = parser.parse_args()
    for name in "steps", "sensitivity":
        if not getattr(flags, name) > 0:
            parser.error(f"`--{name}` must be positive, got {getattr(flags, name)}.")
    folder, suffix = flags.picture.parent, flags.picture.suffix
    if not folder.is_dir() or suffix not in (".png", ".pdf", ".svg"):
        parser.error("`--picture` must be a PNG, PDF or SVG in an existing directory.")
    try:
        town = tntp.read(flags.file) if flags.file else roads.generated()
        return Traffic(town._replace(sensitivity=flags.sensitivity)), flags
    except (OSError, ValueError) as error:
        parser.error(str(error))


def report(traffic: Traffic, tolls: np.ndarray, sent: float, picture: Path) -> None:
    """Print what the tolls and the simple rule achieve, and draw the town."""
    count, saving = np.count_nonzero(tolls), traffic.avoidable / traffic.untolled.time
    simple = traffic.removed(traffic.marginal_cost_tolls(count))
    print(f"A planner who routes all cars saves {100 * saving:.1f} % of their time.")
    print(f"Share of that saving, with tolls on {count} of {len(tolls)} roads:")
    print(f"  marginal costs, tuned {simple:6.1f} %")
    print(f"  EF-SOBA+              {traffic.removed(tolls):6.1f} %")
    _figure(traffic, tolls, simple).savefig(picture, dpi=130, bbox_inches="tight")
    print(f"The run sent {sent / 1e6:.1f} MB. The maps are in {picture}.")


def _draw(
    ax: Axes, town: roads.Town, values: np.ndarray, colors: list[str], label: str
) -> None:
    """Draw each road on its right-hand side, colored by its value."""
    ends = town.places[np.c_[town.tail, town.head]]
    east, north = (ends[:, 1] - ends[:, 0]).T
    angle = np.arctan2(north, east)
    aside = 0.009 * np.ptp(town.places, 0).max() * np.c_[np.sin(angle), -np.cos(angle)]
    top = abs(values).max() or 1
    lines = LineCollection(
        ends + aside[:, None],
        array=values,
        cmap=LinearSegmentedColormap.from_list(label, colors),
        clim=(0 if colors[0] == GRAY else -top, top),
        linewidths=1.5 + 2.3 * np.sqrt(abs(values) / top),
    )
    ax.add_collection(lines)
    ax.scatter(*town.places.T, s=62, c="white", edgecolors="0.35", zorder=3)
    ax.set(aspect=1, xticks=[], yticks=[], frame_on=False)
    bar = ax.figure.colorbar(lines, shrink=0.6, pad=0.01, label=label)
    bar.outline.set_visible(False)


def _figure(traffic: Traffic, tolls: np.ndarray, simple: float) -> Figure:
    town, before = traffic.town, traffic.untolled
    figure = Figure(figsize=(12, 4.3), layout="constrained")
    axes = left, middle, right = figure.subplots(1, 3)
    delay = 0.15 * town.minutes * before.y
    change = traffic.under(tolls).flow - before.flow
    _draw(left, town, delay, [GRAY, "#f4a340", RED], "delay, minutes")
    _draw(middle, town, tolls, [GRAY, "#8c6bb1", PURPLE], "toll x, minutes")
    _draw(right, town, change, [BLUE, GRAY, RED], "change of flow, cars")
    captions = {
        "Congestion without tolls": f"{town.trips.sum():,.0f} trips of six districts",
        "Tolls learned by EF-SOBA+": f"on {(tolls > 0).sum()} of {len(tolls)} roads",
        "How drivers respond": f"{traffic.removed(tolls):.0f} % of the avoidable delay "
        f"is gone\n({simple:.0f} % with tuned marginal costs)",
    }
    for ax, (title, caption) in zip(axes, captions.items(), strict=True):
        ax.set_title(title, size=14, weight="bold")
        ax.set_xlabel(caption, size=12)
    return figure
