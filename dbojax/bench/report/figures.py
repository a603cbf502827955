"""Figures of a benchmark, in the width of a paper's text block."""

import functools
import io
import itertools
import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from dbojax import plots
from dbojax._helpers import _check, _trees
from dbojax._helpers._text import for_figure
from dbojax._solver import _truth
from dbojax.bench import _names, _outcomes, statistics
from dbojax.bench._method import STEPS
from dbojax.bench._outcomes import ESTIMATE, Comparison, Outcome, Tables, costs_of
from dbojax.bench.report import choices, colors, tables

Panel = Callable[[Any], object]  # draws on matplotlib axes

_STYLE = {
    "font.size": 8,
    "axes.titlesize": 8,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "lines.linewidth": 1.2,
    "lines.markersize": 3.5,
    "pdf.fonttype": 42,  # TrueType; many venues reject the default, Type 3
}
_PANEL = 2.75, 2.1  # inches
_LINE = 0.15  # inches of a legend's row
MARKERS = "osD^vP<X>"


def draw(
    comparison: Comparison,
    ax: Any,
    cost: str = "total_megabytes",
    numbers: Mapping[str, int] | None = None,
) -> None:
    """Draw the median score of each method, with the range of its seeds."""
    score = comparison.score
    if not any(statistics.spent(each, cost) for each in comparison.outcomes):
        cost = "step"  # a single node sends nothing
    for runs, style in _styled(comparison, numbers):
        outcome = _outcomes.from_start(comparison, runs)
        scores = tables.scale_of(score) * statistics.over_time(outcome, score)
        if not np.isnan(runs.column(score)).all():
            costs = np.nanmedian(outcome.column(cost), 1)
            if len(costs) == 1 or not costs.any():  # no line, or one behind the axis
                style = style | {"marker": "o", "markevery": [-1], "clip_on": False}
            band(ax, costs, scores, outcome.title + _network(outcome), style)
    ax.set(
        xlabel=costs_of(comparison)[cost].replace("seconds (", "seconds\n("),
        title=title(comparison.title),
    )
    _score_axis(ax, comparison)
    if cost != "step" and ax.lines:
        logarithmic(ax, "x")


def draw_sweep(group: Sequence[Comparison], ax: Any, swept: str, cost: bool) -> None:
    """Draw each method's final score, or its bytes, over the values of one option."""
    places = swept_axis(ax, [each.swept[swept] for each in group])
    order, score = np.argsort(places), group[0].score
    is_joined = _is_numeric([each.swept[swept] for each in group])
    alike = (a for a in ax.figure.axes if a.get_ylabel() == score_label(group[0]))
    if not cost and (first := next(alike, None)):
        ax.sharey(first)
    for number, (row, style) in enumerate(_styled(group[0])):
        outcomes = [each.outcome(row.name) for each in group]
        ends = [tables.scale_of(score) * statistics.final(o, score) for o in outcomes]
        rows = [[statistics.spent(o)] for o in outcomes] if cost else ends
        label = common_title([outcome.title for outcome in outcomes]) + _network(row)
        style = style | {"marker": MARKERS[number % len(MARKERS)]}
        style |= {"mfc": "white"} if row.control else {}
        aside = 0.6 * ((number + 0.5) / len(group[0].outcomes) - 0.5) * (not is_joined)
        band(ax, places[order] + aside, np.array(rows)[order], label, style, is_joined)
    others = {name: value for name, value in group[0].swept.items() if name != swept}
    ax.set(
        xlabel=swept.replace("_", " "),
        title=title(", ".join(f"{k} {v}" for k, v in others.items())),
    )
    if cost:
        ax.set_ylabel("MB over all links, both ways")
        scale_by_range(ax, "total_megabytes")
        if ax.get_yscale() == "linear":  # else a budget's rounding would fill the axis
            ax.set_ylim(0, 1.05 * ax.get_ylim()[1])
    else:
        _score_axis(ax, group[0])


def _network(outcome: Outcome) -> str:
    """Mark a method with a server in a legend, since its panel may name a graph."""
    return " (server)" * (_outcomes.SERVER in outcome.notes)


def _is_numeric(values: Sequence[Any]) -> bool:
    return all(type(value) in (int, float) for value in values)


def swept_axis(ax: Any, values: Sequence[Any]) -> np.ndarray:
    """Mark the values of a sweep on the horizontal axis, and return their places."""
    is_numeric = _is_numeric(values)
    places = np.array(values if is_numeric else range(len(values)), float)
    if is_numeric and 0 < 10 * places.min() <= places.max():
        ax.set_xscale("log")
    names = [for_figure(_names.for_print(_names.in_words(str(v)))) for v in values]
    slanted = {"rotation": 30, "ha": "right"} if sum(map(len, names)) > 36 else {}
    ax.set_xticks(places, names, **slanted)
    ax.set_xticks([], minor=True)
    return places


def common_title(titles: Sequence[str]) -> str:
    """Return the parts that a method's titles share at all points of a sweep."""
    parts = [own.split(", ") for own in titles]
    return ", ".join(p for p in parts[0] if all(p in each for each in parts))


def draw_tuning(where: str, outcome: Outcome, ax: Any) -> None:
    """Draw the loss on the first seed over a row's step sizes, and mark the choice."""
    search: Any = outcome._search
    chosen, best, others = _trials(outcome, search.losses)
    name = _truth.LOSS if search.score == _truth.NORM else search.quantity
    labels = [for_figure(each.replace("_", " ")) for each in (*chosen, name)]
    over = f"\nbest over {for_figure(', '.join(others))}" * bool(others)
    labels[-1] += ", first seed" + over
    columns = [np.array(column) for column in zip(*best, strict=True)]
    losses, star = np.array([*best.values()]), tuple(chosen.values())
    learns, is_finite = losses < search.start, np.isfinite(losses)
    if len(chosen) == 1:
        labels[-1] += "\n(failed trials: at the start)" * (not learns.all())
        columns.append(np.minimum(losses, search.start))
        star += (min(best[star], search.start),)
    colored = {"s": 22, "c": losses[learns], "cmap": "viridis_r", "linewidths": 0}
    if learns.any():  # the worst trials would take up the scale
        colored["vmax"] = np.quantile(losses[learns], 0.75)
    dots = ax.scatter(*(column[learns] for column in columns), **colored)
    marks = ("o", "no better than the start"), ("x", "diverged on a seed")
    for rows, (mark, label) in zip(
        (is_finite & ~learns, ~is_finite), marks, strict=True
    ):
        ax.plot(*(own[rows] for own in columns), mark, c="0.5", mfc="none", label=label)
    ax.plot(*star, "*", ms=12, mec="#D55E00", mfc="none", label="chosen")
    if len(chosen) == 2 and learns.any():
        ax.figure.colorbar(dots, ax=ax, label=labels[2], extend="max", format="%g")
    for axis, column in zip("xy", columns[: len(chosen)], strict=False):
        if column.dtype.kind != "U" and column.min() > 0:
            ax.set(**{f"{axis}scale": "log"})
            own, tried = getattr(ax, f"{axis}axis"), np.unique(column)
            ticks = tried[:: _trees.ceil_div(len(tried), 3 if axis == "x" else 7)]
            own.set_ticks(ticks, list(map(statistics.number, ticks.astype(float))))
            own.set_ticks([], minor=True)
    heading = title(f"{where}: {outcome.title}")
    ax.set(xlabel=labels[0], ylabel=labels[1], title=heading)


def _trials(outcome: Outcome, losses: Sequence[float]) -> tuple[dict, dict, list]:
    """Return two values of the choice, each pair's least loss, and what else varied."""
    points: dict[tuple, float] = {}
    for trial, more, loss in zip(outcome.trials, outcome.tried, losses, strict=True):
        point = *trial.step_sizes, *(_plain(v) for k, v in more.items() if k != "seed")
        points[point] = loss if np.isinf(loss) else points.get(point, loss)
    names = [*STEPS[:2], *(name for name in outcome.tried[0] if name != "seed")]
    chosen = *outcome.step_sizes, *(_plain(outcome.keywords[n]) for n in names[2:])
    varied = [k for k in range(len(names)) if len({p[k] for p in points}) > 1]
    axes = varied[:2] or [1]
    ranked = sorted(points, key=points.__getitem__, reverse=True)
    best = {tuple(point[k] for k in axes): points[point] for point in ranked}
    return {names[k]: chosen[k] for k in axes}, best, [names[k] for k in varied[2:]]


def _plain(value: Any) -> float | str:
    return value if type(value) in (int, float) else for_figure(str(value))


def panels(results: Tables, name: str) -> list[Panel]:
    """Return the panels of the figure ``curves``, ``sweep`` or ``tuning``, if any."""
    comparisons = results.comparisons
    if name == "curves":
        costs = ["total_megabytes", "step"][: 1 + (len(comparisons) == 1)]
        if any(each._link for each in comparisons):
            costs = ["total_megabytes", ESTIMATE]
        drawn = functools.partial(draw, numbers=colors.of_results(comparisons))
        return [functools.partial(drawn, c, cost=k) for c in comparisons for k in costs]
    if name == "tuning":
        return [
            functools.partial(draw_tuning, ", ".join([group[0].heading, *swept]), row)
            for group in results.groups()
            for row, swept in choices.tuned(group)
        ]
    _check.that(
        name == "sweep",
        f"The figures are curves, sweep, systems and tuning; got {name!r}.",
    )
    return [panel for group in results.groups() for panel in _sweep_panels(group)]


def _sweep_panels(group: list[Comparison]) -> Iterator[Panel]:
    """Yield a panel over the last swept option for each value of the others."""
    for swept in list(group[0].swept)[-1:]:
        lines = [
            [*g]
            for _, g in itertools.groupby(group, lambda c: [*c.swept.values()][:-1])
        ]
        budgets = {each.experiment.budget or "" for each in group}
        is_fixed = len(budgets) == 1 and budgets.pop().startswith("megabytes")
        costs = [False, True][: 1 + (len(lines) == 1 and not is_fixed)]
        for line, cost in itertools.product(lines, costs):
            yield functools.partial(draw_sweep, line, swept=swept, cost=cost)


def sheet(
    panels: Sequence[Panel], columns: int = 0, size: tuple[float, float] = _PANEL
) -> Any:
    """Return a matplotlib figure with axes for each panel, and legends below them."""
    # With a link, each comparison fills a row: bytes, then seconds.
    paired = any(getattr(p, "keywords", {}).get("cost") == ESTIMATE for p in panels)
    columns = columns or (2 if paired or len(panels) == 4 else min(3, len(panels)))
    rows = _trees.ceil_div(len(panels), columns)
    module = _check.require("matplotlib.figure", "A figure", "bench")
    with _style():
        drawn = module.Figure(layout="constrained")
        axes = [drawn.add_subplot(rows, columns, k + 1) for k in range(len(panels))]
        for panel, ax in zip(panels, axes, strict=True):
            panel(ax)
            if ax.lines:
                ax.grid(alpha=0.25)
        height = rows * size[1] + _legends(drawn, axes, columns) * _LINE
        drawn.set_size_inches(columns * size[0], height)
    # Without pyplot, a notebook does not know how to show a figure.
    drawn._repr_png_ = functools.partial(rendered, drawn, "png", 130)
    return drawn


def files(drawn: Any, stem: str) -> dict[str, bytes]:
    """Return a matplotlib figure as a PNG and a PDF file, by their names."""
    png = rendered(drawn, "png", 200)
    drawn.set_layout_engine("none")  # the layout takes longer than the drawing
    return {f"{stem}.png": png, f"{stem}.pdf": rendered(drawn, "pdf", 200)}


def rendered(drawn: Any, kind: str, dpi: int) -> bytes:
    """Return a figure as the content of a file."""
    with _style():
        drawn.savefig(buffer := io.BytesIO(), format=kind, dpi=dpi, bbox_inches="tight")
    return buffer.getvalue()


def _legends(drawn: Any, axes: list[Any], columns: int) -> int:
    """Put the legends where they cover nothing; return the lines of text they add."""
    entries = [ax.get_legend_handles_labels() for ax in axes]
    options = {"frameon": False, "fontsize": 7, "handlelength": 3}
    handles, labels = entries[0]
    if labels and all(
        own == labels and not ax.get_legend()
        for (_, own), ax in zip(entries, axes, strict=True)
    ):
        across = max(1, min(len(labels), 48 * columns // (max(map(len, labels)) + 10)))
        drawn.legend(
            handles, labels, loc="outside lower center", ncols=across, **options
        )
        return _trees.ceil_div(len(labels), across) + 1
    counts = []
    for ax, (handles, labels) in zip(axes, entries, strict=True):
        wrapped = [textwrap.fill(label, 36) for label in labels]  # to the panel's width
        counts.append(sum(label.count("\n") + 1 for label in wrapped))
        if labels and not ax.get_legend():
            below = 0.42, -0.26 - 0.1 * ax.get_xlabel().count("\n")
            ax.legend(
                handles, wrapped, loc="upper center", bbox_to_anchor=below, **options
            )
    return sum(max(counts[k : k + columns]) for k in range(0, len(axes), columns))


def _style() -> Any:
    return _check.require("matplotlib", "A figure", "bench").rc_context(_STYLE)


def _styled(
    comparison: Comparison, numbers: Mapping[str, int] | None = None
) -> Iterator[tuple[Outcome, dict[str, Any]]]:
    """Yield each outcome with its line; a control is dotted, in its method's color."""
    numbers = numbers or colors.of_results([comparison])
    for outcome in comparison.outcomes:
        style = plots.line_style(numbers[outcome.title])
        yield outcome, style | ({"linestyle": ":"} if outcome.control else {})


def band(
    ax: Any, xs: Any, ys: np.ndarray, label: str, style: dict, is_joined: bool = True
) -> None:
    """Draw the median and the range of ``ys``, which has a column for each seed."""
    ys, draw = (
        np.where(np.isfinite(ys), ys, np.nan),
        plots.band if is_joined else points,
    )
    draw(ax, xs, np.median(ys, 1), ys.min(1), ys.max(1), for_figure(label), style)


def points(
    ax: Any, xs: Any, median: Any, low: Any, high: Any, label: str, style: dict
) -> None:
    """Draw what `plots.band` does for categories, between which nothing lies."""
    ax.plot(xs, median, label=label, **style | {"linestyle": "none", "markevery": 1})
    ax.vlines(xs, low, high, style["color"])


def title(text: str) -> str:
    """Return a text in the width of a panel."""
    return for_figure(textwrap.fill(_names.for_print(text), 42))


def score_label(comparison: Comparison) -> str:
    """Return the label of an axis with the main score."""
    seeds = len(comparison.outcomes[0].curves)
    return for_figure(tables.score_title(comparison.score)) + statistic(seeds)


def statistic(seeds: int) -> str:
    """Return the line of an axis's label that explains its lines and bands."""
    return f"\nmedian and range of {seeds} seeds" * (seeds > 1)


def _score_axis(ax: Any, comparison: Comparison) -> None:
    ax.set_ylabel(score_label(comparison))
    scale_by_range(ax, comparison.score)


def scale_by_range(ax: Any, score: str) -> None:
    """Make the axis of a score logarithmic if it spans a decade, apart from zeros.

    A band that rises far above all lines, as before a divergence, leaves the axes.
    """
    values = np.concatenate([[], *(line.get_ydata() for line in ax.lines)])
    values = values[np.isfinite(values) & (values != 0)]
    if len(values) and 0 < 10 * values.max() < ax.dataLim.y1:
        ax.set_ylim(values.min() - abs(values.min()) / 2, 2 * values.max())
    if (
        len(values)
        and not statistics.is_percent(score)
        and 0 < 10 * values.min() < values.max()
    ):
        logarithmic(ax, "y")


def logarithmic(ax: Any, name: str) -> None:
    """Make an axis logarithmic, with plain numbers where they are short."""
    ticker = _check.require("matplotlib.ticker", "A figure", "bench")
    axis = getattr(ax, f"{name}axis")
    costs = np.ma.concatenate([[], *(line.get_xdata() for line in ax.lines)]).filled(-1)
    if name == "x" and (costs == 0).any() and (costs > 0).any():
        # The axis is linear from the untrained model to the decade of the first cost.
        least = 10 ** np.floor(np.log10(costs[costs > 0].min()))
        ax.set_xscale("symlog", linthresh=least, linscale=0.5)
        ax.axvspan(0, least, color="0.92", linewidth=0, zorder=0)
        ax.set_xlabel(f"{ax.get_xlabel()}\n(linear where shaded, then logarithmic)")
        ax.set_xlim(left=0)
        if least >= 1e-3 and costs[costs > 0].max() < 1e5:
            axis.set_major_formatter("{x:g}")
        return
    getattr(ax, f"set_{name}scale")("log", nonpositive="mask")
    low, high = getattr(ax, f"get_{name}lim")()
    # A masked corner would tear a band, so one that reaches zero leaves the axes.
    for path in (p for c in ax.collections if name == "y" for p in c.get_paths()):
        path.vertices[path.vertices[:, 1] <= 0, 1] = low / 1e3
    if low > 1e-4 and high < 1e5:
        marks = (1,) if high > 100 * low else (1, 2, 5)
        is_narrow = high < 4 * low
        axis.set_major_locator(
            ticker.MaxNLocator(5) if is_narrow else ticker.LogLocator(subs=marks)
        )
        axis.set_major_formatter("{x:g}")
        axis.set_minor_formatter("")
