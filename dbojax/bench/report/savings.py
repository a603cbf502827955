"""The summary of the systems and its figure: each "+" form beside its baselines."""

import functools
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from dbojax import plots
from dbojax._helpers._text import for_figure
from dbojax.bench import _names, presets, statistics
from dbojax.bench._outcomes import Comparison, Outcome, Tables
from dbojax.bench.report import figures, tables
from dbojax.bench.statistics import BALANCED

NAME = "systems"
DESCRIPTION = "Each system's score over its megabytes, with its baselines"
_HEADER = (
    "system",
    "task",
    "score",
    "dense",
    "simple",
    "equal-step saving",
    "to the goal",
)
_PLUS, _DENSE = {"color": "#0072B2"}, {"color": "0.35", "linestyle": "--"}
_SIMPLE = {"color": "#D55E00", "linestyle": ":"}
_SIZE = 2.1, 2.5  # inches of a panel


class _System(NamedTuple):
    """The runs of a "+" form and of its dense baseline."""

    pair: presets.Pair
    comparison: Comparison
    plus: Outcome
    dense: Outcome

    @property
    def score_title(self) -> str:
        """The name of what `shown` returns."""
        score = self.comparison.score
        has_r2 = statistics.has_r2(self.plus, score)
        return tables.R2 if has_r2 else tables.score_title(score)

    def shown(self, scores: Any) -> np.ndarray:
        """Convert main scores, whose last axis has the seeds, to percent."""
        if statistics.has_r2(self.plus, self.comparison.score):
            return 100 * statistics.r2(self.plus, np.asarray(scores))
        return tables.scale_of(self.comparison.score) * np.asarray(scores)

    def mean(self, scores: Any) -> str:
        """Write the mean of the seeds' main scores."""
        mean = self.shown(scores).mean()
        is_percent = "%" in self.score_title and abs(mean) <= 100
        return f"{mean:z.1f}" if is_percent else statistics.number(mean)


def _systems(results: Tables) -> list[_System]:
    """Return the systems if there are several tables, with one pair each."""
    found = []
    for each in results.comparisons:
        names = {outcome.name for outcome in each.outcomes}
        pairs = [pair for pair in presets.PAIRS if {pair.plus, pair.dense} <= names]
        if len(pairs) != 1 or each.swept:
            return []
        [pair] = pairs
        found.append(
            _System(pair, each, each.outcome(pair.plus), each.outcome(pair.dense))
        )
    return found if len(found) > 1 else []


def captioned(results: Tables) -> list[tuple[str, tables.Cells]]:
    """Return the captioned summary, if different systems share data and score."""
    systems = _systems(results)
    settings = {(s.comparison.dataset, s.score_title, _length(s)) for s in systems}
    if len(settings) != 1 or len({each.pair for each in systems}) < len(systems):
        return []
    rows = {p: [p.title, "not run", *[""] * len(_HEADER[2:])] for p in presets.PAIRS}
    rows |= {each.pair: _row(each) for each in systems}
    header = [name.replace("step", _length(systems[0])) for name in _HEADER]
    return [(" ".join(_caption(systems)), [header, *rows.values()])]


def _length(system: _System) -> str:
    """Name what the two runs of a pair have in common."""
    return "budget" if system.comparison.experiment.budget else "step"


def _caption(systems: list[_System]) -> Iterator[str]:
    _, comparison, plus, _ = first = systems[0]
    yield (
        f"The systems on {comparison.dataset or 'their tasks'}: {first.score_title} at "
        "the end, as the mean over the seeds."
    )
    if BALANCED in comparison.scores:
        yield "The balanced accuracy is in parentheses."
    if (constant := statistics.constant(plus, comparison.score)) is not None:
        yield f"The best constant prediction scores {first.mean(constant)}."
    yield (
        "Dense: the uncompressed baseline. Simple: the task's simple baseline, on "
        "pooled data. A saving is the dense baseline's bytes over the system's: of "
        "whole runs, or until the median seed reaches the goal of the system's table."
    )
    if any("*" in _to_goal(each) for each in systems):
        yield "*: the goal is reached only in passing."
    for each in systems:
        for runs in each.plus, each.dense:
            if failures := statistics.failures(runs, comparison.score):
                yield f"With {runs.title}, {failures}."


def _row(system: _System) -> list[str]:
    pair, comparison, plus, dense = system

    def score(runs: Outcome) -> str:
        text = system.mean(statistics.final(runs, comparison.score))
        if BALANCED in comparison.scores:
            text += f" ({100 * statistics.final(runs, BALANCED).mean():.1f})"
        return text

    return [
        pair.title,
        _names.name_of(tables.task_of(comparison), "task"),
        score(plus),
        score(dense),
        system.mean(comparison._baseline.scores) if comparison._baseline else "",
        _saving(statistics.spent(plus), statistics.spent(dense)),
        _to_goal(system),
    ]


def _saving(ours: float, dense: float) -> str:
    """Write a ratio of bytes with two digits; a single node sends nothing."""
    return f"{float(f'{dense / ours:.2g}'):g} ×" if ours and dense else "none"


def _to_goal(system: _System) -> str:
    """Write the ratio of the two cells "MB to" the goal, or who misses it."""
    score, target = system.comparison.score, system.comparison.target
    if target is None:
        return "no goal"
    ours, dense = (
        runs.cost_to(score, target, "total_megabytes")
        for runs in (system.plus, system.dense)
    )
    if np.isinf(ours):
        return "both miss" if np.isinf(dense) else "only dense"
    if np.isinf(dense):
        return 'only "+"'
    is_passing = statistics.ends_short(system.plus, score, target)
    return "*" * is_passing + _saving(ours, dense)


def figure(results: Tables) -> Any:
    """Return the figure if there are several tables with one pair each, or None."""
    panels = [functools.partial(_draw, each) for each in _systems(results)]
    columns = min(len(panels), len(presets.PAIRS))
    return figures.sheet(panels, columns, _SIZE) if panels else None


def _draw(system: _System, ax: Any) -> None:
    pair, comparison, plus, dense = system
    for runs, name, style in (plus, pair.title, _PLUS), (dense, pair.baseline, _DENSE):
        costs = np.nanmedian(runs.column("total_megabytes"), 1)
        ys = system.shown(statistics.over_time(runs, comparison.score))
        label = f"{name}: {system.mean(statistics.final(runs, comparison.score))}"
        style = style | {"marker": "o", "markevery": [-1]}
        plots.band(ax, costs, ys.mean(1), ys.min(1), ys.max(1), label, style)
    if simple := comparison._baseline:
        label = f"simple baseline: {system.mean(simple.scores)}"
        ax.axhline(system.shown(simple.scores).mean(), label=label, **_SIMPLE)
    ours, theirs = statistics.spent(plus), statistics.spent(dense)
    if ours and theirs:
        ax.set_xscale("log")
        ax.xaxis.set_major_formatter("{x:g}")
        ax.xaxis.set_minor_formatter("")
    saving = (
        f"saving in equal {_length(system)}s: {_saving(ours, theirs)}\n"
        f"to the goal: {_to_goal(system)}"
    )
    place = {"loc": "lower center", "bbox_to_anchor": (0.5, 1), "frameon": False}
    ax.legend(title=saving, title_fontproperties={"weight": "bold"}, **place)
    ax.set_xlabel("MB over all links")
    seeds, first = len(plus.curves), ax.figure.axes[0]
    label = for_figure(system.score_title)
    label += f"\nmean and range of {seeds} seeds" * (seeds > 1)
    if label == first.get_ylabel():
        ax.sharey(first)
        ax.autoscale(axis="y")
    else:
        ax.set_ylabel(label)
    if system.score_title == tables.R2 and ax.get_ylim()[0] < 0:
        ax.set_ylim(-10, 100)  # one bad evaluation would flatten all curves
