"""Any column of finished results over any other, in lines that differ without color."""

import functools
import itertools
import os
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from dbojax import plots
from dbojax._helpers import _check
from dbojax._helpers._text import for_figure
from dbojax.bench import _budget, _names, statistics
from dbojax.bench._outcomes import (
    COSTS,
    ESTIMATE,
    IN_LABELS,
    Outcome,
    Tables,
    in_title,
)
from dbojax.bench.report import colors, figures, stored, tables
from dbojax.bench.report.stored import Row

_CALLS, _KINDS = "oracle_calls", _budget.CALLS
_GAP = "_gap"  # after a score: its distance from the best value of the same seed
_ALIASES = {"steps": "step", "bytes": "total_megabytes"}
_TITLES = COSTS | {
    _CALLS: "oracle calls per node",
    "consensus_x": "consensus error of x",
    "consensus_y": "consensus error of y",
}
Line = tuple[str, list[list[Row]]]  # its label, and its rows at each swept x
_DASHES = "-", "--", "-.", ":", (0, (5, 1, 1, 1, 1, 1))


def plot(
    results: Tables | str | os.PathLike,
    y: str | Sequence[str],
    x: str | Sequence[str] = "steps",
    *,
    out: str | os.PathLike | None = None,
) -> Any:
    """Draw columns of finished results, without running any method.

    Each pair of an x and a y gets a panel for each experiment. It has a line for each
    method and each point of a sweep: the median over the seeds, and their range.
    It starts at the untrained model. As in the tables, a seed that diverged counts as
    that model. Where it has no such value, as in a true score, the line has a gap.

    Args:
        results: those of :func:`run`, or its directory ``out``. If the directory lacks
            ``untrained.csv``, the lines start at the first evaluation.
        y: one or several columns of ``results.csv``, e.g. ``"consensus_x"``. A name
            such as ``"true_loss_gap"`` is the distance of that column from the best
            value that any method reached from the same start, on the same seed.
        x: likewise, usually ``"steps"``, ``"rounds"``, ``"bytes"`` over all links,
            ``"seconds"``, or ``"oracle_calls"``, which adds up a node's gradients and
            products. For a swept name, the lines show the runs' last values.
        out: a file to write or replace, whose suffix is the format, e.g. ``.pdf``.

    Returns:
        The matplotlib figure.

    Raises:
        ValueError: if the results have no such column.
    """
    rows, swept = stored.rows_of(results)
    rows = [row | {_CALLS: sum(row.get(name, 0) for name in _KINDS)} for row in rows]

    def heading(row: Row) -> str:
        parts = row["experiment"].split(", ")
        values = (in_title(name, row[name]) for name in swept if name in row)
        return ", ".join(parts[: len(parts) - sum(v.count(", ") + 1 for v in values)])

    experiments = _grouped(rows, heading)
    for name in [y] if isinstance(y, str) else y:
        if name.endswith(_GAP) and not any(name in row for row in rows):
            for own in experiments:
                _add_gaps(own, name.removesuffix(_GAP))
    xs, ys = _columns("x", x, rows), _columns("y", y, rows)
    _check.that(not {*ys} & {*swept}, "`y` must not be swept. Pass that name as `x`.")
    drawable = [
        (_lines(own, swept, x), x, y, heading(own[0]))
        for own, y, x in itertools.product(experiments, ys, xs)
        if any(x in row and y in row for row in own)
    ]
    _check.that(drawable, f"No experiment has values of both {xs} and {ys}.")
    numbers = colors.numbered([label for label, _ in lines] for lines, *_ in drawable)
    panels = [functools.partial(_draw, *each, swept, numbers) for each in drawable]
    drawn = figures.sheet(panels, len(xs) * (1 < len(xs) < len(panels)))
    if out is not None:
        path = Path(out).expanduser()
        content = figures.rendered(drawn, path.suffix[1:].lower() or "png", 200)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    return drawn


def _columns(argument: str, given: str | Sequence[str], rows: list[Row]) -> list[str]:
    known = [*dict.fromkeys(name for row in rows for name in row)]
    known = [name for name in known if name not in stored.NAMES]
    names = [given] if isinstance(given, str) else given
    names = [name if name in known else _ALIASES.get(name, name) for name in names]
    for name in names:
        advice = " Run the experiment with `true_scores`." * name.startswith("true_")
        _check.that(
            name in known,
            f"`{argument}` must be one of {', '.join(known)}; got {name!r}.{advice}",
        )
    return names


def _add_gaps(rows: list[Row], score: str) -> None:
    """Add to the rows of one experiment their distance from the best of their seed.

    Runs with the same start solve the same problem, also across the points of a sweep.
    """
    problems: dict[Hashable, list[Row]] = {}
    is_gain = statistics.is_maximized(score)
    for run in _grouped((row for row in rows if score in row), stored.run_of):
        first = min(run, key=lambda row: row["step"])
        start = first["experiment"] if first["step"] else f"{first[score]:.5g}"
        problems.setdefault((first["seed"], start), []).extend(run)
        if not first["step"]:
            is_gain = score in first.get(stored.MAXIMIZED, "").split(",")
    for own in problems.values():
        losses = np.array([row[score] for row in own], float) * (-1 if is_gain else 1)
        gaps = losses - losses.min(where=np.isfinite(losses), initial=np.inf)
        for row, gap in zip(own, tables.scale_of(score) * gaps, strict=True):
            row[score + _GAP] = gap


def _grouped(rows: Iterable[Any], key: Callable[[Any], Hashable]) -> list[list[Any]]:
    groups: dict[Hashable, list] = {}
    for row in rows:
        groups.setdefault(key(row), []).append(row)
    return list(groups.values())


def _runs(rows: list[Row]) -> list[list[Row]]:
    return _grouped(sorted(rows, key=lambda row: row["step"]), lambda row: row["seed"])


def _table(rows: list[Row], name: str) -> np.ndarray:
    """Return a column of one method's runs as ``(evaluations, seeds)``."""
    each = ([row.get(name, np.nan) for row in run] for run in _runs(rows))
    values = np.array(list(itertools.zip_longest(*each, fillvalue=np.nan)), float)
    return np.ma.masked_invalid(values * tables.scale_of(name))


def _scores(rows: list[Row], name: str) -> tuple[np.ndarray, int]:
    """Return `_table` as the tables count a score, and the number of diverged seeds."""
    runs, score = _runs(rows), name.removesuffix(_GAP)
    curves = [
        {"validation_loss": [run[-1].get("validation_loss", 0)]}
        | {score: [row.get(name, np.nan) for row in run]}
        for run in runs
    ]
    starts = [{score: np.nan if r[0]["step"] else r[0].get(name, np.nan)} for r in runs]
    outcome = Outcome("", "", False, (0, 0), [], curves, starts)
    diverged = statistics.diverged(outcome).sum()
    if name in (*COSTS, ESTIMATE, _CALLS):
        return _table(rows, name), diverged
    values = tables.scale_of(name) * statistics.over_time(outcome, score)
    # The other seeds alone would flatter a method.
    return np.ma.mask_rows(np.ma.masked_invalid(values)), diverged


def _lines(rows: list[Row], swept: list[str], x: str) -> list[Line]:
    others = [name for name in swept if name != x and name in rows[0]]
    # A swept compressor changes the label of a method, but not its place in a table.
    cells = [
        (place, own)
        for point in _grouped(rows, lambda row: row["experiment"])
        for place, own in enumerate(_grouped(point, lambda row: row["method"]))
    ]
    cells.sort(key=lambda cell: cell[0])
    each = _grouped(cells, lambda cell: (cell[0], *map(cell[1][0].get, others)))
    shown = [name for name in others if name not in IN_LABELS]
    unlike = "experiment", "seconds", ESTIMATE, *shown

    def runs(line: list[tuple[int, list[Row]]]) -> str:
        own = (row for _, point in line for row in point)
        return repr([[row[n] for n in row if n not in unlike] for row in own])

    def named(name: str, equal: list[Any]) -> str:
        values = dict.fromkeys(line[0][1][0][name] for line in equal)
        if 1 < len(values) == len({row[name] for row in rows}):
            return f"any {name.replace('_', ' ')}"
        return " or ".join(in_title(name, value) for value in values)

    lines = []
    # Equal runs share a line, e.g. those of a server on several graphs.
    for equal in _grouped(each, runs):
        points = [own for _, own in equal[0]]
        label = figures.common_title([own[0]["method"] for own in points])
        name, *options = label.split(", ")
        parts = [name, *map(_names.in_words, options)]
        parts += (named(n, equal) for n in shown)
        lines.append((", ".join(parts), points))
    return lines


def _draw(
    lines: list[Line],
    x: str,
    y: str,
    title: str,
    swept: list[str],
    numbers: Mapping[str, int],
    ax: Any,
) -> None:
    for label, points in lines:
        number = numbers[label]
        scores, diverged = zip(*(_scores(own, y) for own in points), strict=True)
        if x in swept:
            xs = figures.swept_axis(ax, [own[0][x] for own in points])
            ys = np.ma.stack([own[-1] for own in scores])[np.argsort(xs)]
            xs = np.sort(xs)
        else:
            xs, ys = np.ma.median(_table(points[0], x), 1), scores[0]
        if any(diverged):
            label += f" ({sum(diverged)} of {len(points) * ys.shape[1]} runs diverged)"
        if x in (_CALLS, *_KINDS) and np.ma.getmaskarray(xs)[-1]:
            label += " (calls not counted)"
        draw = figures.points if isinstance(points[0][0].get(x), str) else plots.band
        _line(functools.partial(draw, ax), number, xs, ys, _names.for_print(label))
    xlabel, ylabel = (for_figure(_TITLES.get(n) or _title(n)) for n in (x, y))
    ylabel += figures.statistic(len(_runs(lines[0][1][0])))
    ax.set(xlabel=xlabel, ylabel=ylabel, title=figures.title(title))
    figures.scale_by_range(ax, y)
    ends = [np.ma.filled(line.get_xdata(), 0).max() for line in ax.lines]
    ends = [end for end in ends if end > 0]
    if x not in swept and x != "step" and ends and 4 * min(ends) < max(ends):
        figures.logarithmic(ax, "x")


def _title(name: str) -> str:
    if not name.endswith(_GAP):
        return tables.score_title(name)
    return f"{tables.score_title(name.removesuffix(_GAP))},\ngap to the seed's best"


def _line(draw: Callable, number: int, xs: Any, ys: Any, label: str) -> None:
    if np.ma.getmaskarray(ys).any():
        label += " (values are missing)"
    elif not ys.any():
        label += " (always 0)"
    every, is_control = max(1, len(xs) // 5), ", x frozen" in label
    style = plots.line_style(number) | {
        "linestyle": ":" if is_control else _DASHES[number % len(_DASHES)],
        "marker": figures.MARKERS[number % len(figures.MARKERS)],
        "markevery": (number % every, every),
        "markerfacecolor": "0.7" if is_control else "white",
    }
    band = (
        np.ma.filled(f(ys, 1), np.nan) for f in (np.ma.median, np.ma.min, np.ma.max)
    )
    draw(xs, next(band), next(band), next(band), for_figure(label), style)
