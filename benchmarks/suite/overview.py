"""Each system on all sets: the table and the figure that the README repeats."""

from typing import NamedTuple

import numpy as np
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from benchmarks.suite import sets
from benchmarks.suite.experiments import PAIRS
from benchmarks.suite.tables import Found, points, simple

COLORS = "#0072b2", "#e69f00", "#009e73", "#cc79a7", "#d55e00", "#000000"


class End(NamedTuple):
    """The mean scores of one system on one set, and the megabytes of a run."""

    ours: float
    dense: float  # of the best row without compression
    simple: float
    megabytes: float
    dense_megabytes: float  # of the dense baseline


def ends(found: Found, part: str) -> dict[str, End]:
    """Return the numbers of each set that has this part."""
    made = {}
    for name, parts in found.items():
        if numbers := parts.get(part):
            rows = numbers["rows"]
            dense = [2] if part == "rafbo" else [1, 2]  # whole models
            made[name] = End(
                points(numbers, 0).mean(),
                max(points(numbers, row).mean() for row in dense),
                simple(numbers).mean(),
                rows[0]["megabytes"],
                rows[2]["megabytes"],
            )
    return made


def _fewer(own: dict[str, End]) -> str:
    ratios = [end.dense_megabytes / end.megabytes for end in own.values()]
    return f"{min(ratios):.0f} to {max(ratios):.0f} ×"


def rows(found: Found) -> list[dict[str, str]]:
    """Return the means over the sets, and the set on which a system loses most."""
    made = []
    for part, pair in PAIRS.items():
        if own := ends(found, part):
            mean = End(*np.mean([*own.values()], 0))
            lost, where = max((end.dense - end.ours, name) for name, end in own.items())
            made.append(
                {
                    "system": pair.title,
                    "ours": f"{mean.ours:.1f}",
                    "best dense run": f"{mean.dense:.1f}",
                    "simple baseline": f"{mean.simple:.1f}",
                    "largest loss": f"{lost:z.1f}, {where}",
                    "fewer bytes": _fewer(own),
                }
            )
    return made


def figure(found: Found) -> Figure:
    """Join each "+" form to its best dense run, by the score over the megabytes."""
    made = Figure(figsize=(10.5, 3.3), dpi=170, layout="constrained")
    colors = dict(zip(sets.DEVELOPMENT + sets.CONFIRMATION, COLORS, strict=True))
    for ax, part in zip(made.subplots(1, len(PAIRS), sharey=True), PAIRS, strict=True):
        for name, end in (own := ends(found, part)).items():
            line = [end.megabytes, end.dense_megabytes], [end.ours, end.dense]
            ax.plot(*line, "-o", color=colors[name], markerfacecolor="white")
            ax.plot(end.megabytes, end.ours, "o", color=colors[name])
        if own:
            ax.set_title(f"{PAIRS[part].title}\n{_fewer(own)} fewer bytes", size=10)
        ax.set(xscale="log", xlabel="MB over all links")
        ax.xaxis.set_major_formatter("{x:g}")
        ax.spines[["top", "right"]].set_visible(False)
        ax.grid(alpha=0.3)
    made.axes[0].set_ylabel("test accuracy or R² (%)")
    marks = [
        Line2D([], [], marker="o", linestyle="", color="gray", mfc=face, label=label)
        for face, label in (("gray", '"+" form'), ("white", "best dense run"))
    ]
    for name in found:
        label = f"{name}, held out" if name in sets.CONFIRMATION else name
        marks.append(Line2D([], [], color=colors[name], label=label))
    style = {"frameon": False, "handlelength": 1, "columnspacing": 1.2}
    made.legend(handles=marks, loc="outside lower center", ncols=len(marks), **style)
    return made
