"""The figure of the systems: each "+" form beside its dense baseline."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np

from dbojax.bench import presets, statistics
from dbojax.bench._outcomes import Comparison, Tables
from dbojax.bench.report import figures, tables

NAME = "systems"
_PLUS, _DENSE = {"color": "#0072B2"}, {"color": "0.35", "linestyle": "--"}
_SIZE = 1.8, 2.4  # inches of a panel


def figure(results: Tables) -> Any:
    """Return the figure if there are several tables with one pair each, or None."""
    panels = []
    for each in results.comparisons:
        names = {outcome.name for outcome in each.outcomes}
        pairs = [pair for pair in presets.PAIRS if {pair.plus, pair.dense} <= names]
        if len(pairs) != 1 or each.swept:
            return None
        panels.append(functools.partial(_draw, each, *pairs))
    columns = min(len(panels), len(presets.PAIRS))
    return figures.sheet(panels, columns, _SIZE) if len(panels) > 1 else None


def _draw(comparison: Comparison, pair: presets.Pair, ax: Any) -> None:
    score = comparison.score
    plus, dense = comparison.outcome(pair.plus), comparison.outcome(pair.dense)
    for runs, label, style in (plus, pair.title, _PLUS), (dense, pair.baseline, _DENSE):
        costs = np.nanmedian(runs.column("total_megabytes"), 1)
        scores = tables.scale_of(score) * statistics.over_time(runs, score)
        end = statistics.shown(statistics.median(statistics.final(runs, score)), score)
        marker = {"marker": "o", "markevery": [-1]}
        figures.band(ax, costs, scores, f"{label}: {end}", style | marker)
    ours, theirs = statistics.spent(plus), statistics.spent(dense)
    saving = ""
    if ours and theirs:  # a single node sends nothing
        ax.set_xscale("log")
        ax.xaxis.set_major_formatter("{x:g}")
        ax.xaxis.set_minor_formatter("")
        ratio = statistics.number(float(f"{max(ours, theirs) / min(ours, theirs):.2g}"))
        saving = f"{ratio} × {'fewer' if ours <= theirs else 'more'} bytes"
    place = {"loc": "lower center", "bbox_to_anchor": (0.5, 1), "frameon": False}
    ax.legend(title=saving, title_fontproperties={"weight": "bold"}, **place)
    ax.set_xlabel("MB over all links")
    label, first = figures.score_label(comparison), ax.figure.axes[0]
    if label == first.get_ylabel():
        ax.sharey(first)
        ax.autoscale(axis="y")
    else:
        ax.set_ylabel(label)
