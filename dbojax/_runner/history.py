"""The metrics of a run, one row per step."""

import itertools
import os
import textwrap
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import numpy as np

from dbojax import plots
from dbojax._helpers import _check, _columns, _text
from dbojax._runner.diagnostics import problems_of
from dbojax.base import Calls, Traffic, Tree, _mean_traffic, _VaryingTraffic

EXTRA_BYTES = "extra_bytes"  # the metric of `single_level` for a warm-up
_COSTS = Traffic, _VaryingTraffic, Calls  # the metrics that become running totals
# Fields of `Progress` that are always 0.
_UNUSED = {f"progress_{name}" for name in ("push", "slope", "held", "far", "restarts")}
_SHOWN = 30  # metrics and scores that a history prints


class Stop(Exception):
    """Exception that ends a run when a callback raises it."""


class History(Mapping[str, np.ndarray]):
    """Columns of numbers, one row per step; ``len`` counts rows.

    ``step`` counts from 1. Metrics are named by their path: ``consensus_x`` is
    ``metrics.consensus.x``. ``Traffic`` and ``Calls`` become exact running totals:
    ``message_bytes`` (sent by one node over one link), ``total_bytes`` (over all
    directed links), ``down_bytes`` (sent by a server to one worker), ``rounds``,
    ``gradients``, ``products``, ``tangents`` and ``solves`` (of one node). ``seconds``
    is the time in the compiled program, without compiling, callbacks and checkpoints.
    Scores from callbacks are in the last row of each chunk; other rows are NaN. The
    totals include the ``extra_bytes`` of an uncompressed warm-up. Those of
    :meth:`Traffic.times` have a value for each seed, or each run of a sweep.

    Under partial participation, the SOBA family logs its losses over all nodes. With
    ``local_steps``, ``personal`` or ``dbo.federated``, the losses cover only the
    participants, so use ``evaluate`` to compare across these groups.

    Args:
        columns: arrays of one length, by name.
        num_steps: number of steps requested.

    Examples:
        >>> history = dbo.History({"step": [1, 2, 3], "loss": [3.0, 2.0, 1.0]})
        >>> len(history), list(history), float(history["loss"].min())
        (3, ['step', 'loss'], 1.0)
    """

    runs: int | None = None  # seeds, or runs of a sweep; old pickles lack it
    _drift = ""  # how the replicas of several processes differ at the end
    _mark: tuple[str, ...] = ()  # digests of the run's key and of its last state
    _suspects: tuple[str, ...] = ()  # sentences about nodes with broken data
    _outliers = ""  # the nodes whose first gradients are far above the others'
    _is_stopped = False  # whether a callback ended the run as an interrupt came
    _was_seen: object = False  # whether callbacks of this process saw the last row

    def __init__(self, columns: Mapping[str, Any] | None = None, num_steps: int = 0):
        self._columns: dict[str, np.ndarray] = {}  # longer than `_rows`, see `_room`
        self._rows = 0
        self.num_steps = num_steps
        self.measure = 1  # every how many steps metrics are recorded
        self.compile_seconds = 0.0
        self.append(columns or {})

    def __getitem__(self, name: str) -> np.ndarray:
        return self._columns[name][: self._rows]

    def __iter__(self) -> Iterator[str]:
        return iter(self._columns)

    def __len__(self) -> int:
        return self._rows

    def __array__(self, *_, **__):
        raise TypeError("For a table, write `history.to_frame()`.")

    def __repr__(self) -> str:
        """Show the last value of each column, the costs and the problems."""
        runs = f" of {self.runs} runs" if self.runs else ""
        lines = [f"History of {len(self)} rows{runs}"]
        names = [n for n in self if len(self) and n not in ("step", "evaluated")]
        costs = [n for n in names if self[n].dtype.kind == "i" or n == "seconds"]
        values = [n for n in names if n not in costs]
        # `problems` interprets the many columns of `Progress`.
        first = [n for n in values if not n.startswith("progress_")][:_SHOWN]
        width, more = max(map(len, first + costs), default=0), len(values) - len(first)
        diverged = self._diverged()
        for title, own in (
            (
                f"last values, without {more} columns:" if more else "last values:",
                first,
            ),
            ("costs:", [n for n in costs if self[n][-1].any()]),
        ):
            lines += [title] if own else []
            lines += [f"  {n:{width}}  {_last(self[n], n == diverged)}" for n in own]
        problems = self.problems() if len(self) and "step" in self else []
        lines.append("problems:" if problems else "problems: none found")
        for problem in problems:
            lines += textwrap.wrap(
                problem, 88, initial_indent="- ", subsequent_indent="  "
            )
        return "\n".join(map(_text.for_terminal, lines))

    def _ipython_key_completions_(self) -> list[str]:
        return list(self)

    def plot(self, x: str = "step", y: str | None = None, **options: Any) -> Any:
        """Plot one column against another, and return the matplotlib axes.

        Args:
            x: column of the x axis, e.g. ``"total_bytes"``.
            y: column of the y axis. By default it is the first that exists of
                ``hyperobjective``, ``upper``, ``lower`` and ``loss``, or else the
                first metric.
            options: of :func:`dbojax.plots.curves`. The y axis is logarithmic by
                default if all values are positive.
        """
        y = y or _columns.main_column(self)
        positive = not np.any(_columns.column(self, y) <= 0)
        return plots.curves(self, x, y, **{"logy": positive} | options)

    def append(self, columns: Mapping[str, Any]) -> None:
        """Append rows. Missing values are NaN, or 0 in integer columns."""
        before = self._rows
        self._rows += len(next(iter(columns.values()), ()))
        for name, column in columns.items():
            self._room(name, np.asarray(column))[before : self._rows] = column
        for name, column in list(self._columns.items()):
            self._room(name, column)

    def score(self, scores: Mapping[str, Any]) -> None:
        """Write scores into the last row, and mark it as evaluated."""
        if scores:
            self._room("evaluated", np.ones(1, bool))[self._rows - 1] = True
        for name, score in scores.items():
            self._room(name, np.asarray([score], float))[self._rows - 1] = score

    def _room(self, name: str, like: np.ndarray) -> np.ndarray:
        """Return a column with space for all rows; its length doubles when needed."""
        column = self._columns.get(name, like[:0])
        if name not in self._columns or len(column) < self._rows:
            blank = np.nan if column.dtype.kind == "f" else 0
            longer = np.full((2 * self._rows, *column.shape[1:]), blank, column.dtype)
            longer[: len(column)] = column
            self._columns[name] = column = longer
        return column

    def latest(self, name: str) -> tuple[int, np.ndarray]:
        """Return the step and the value that were recorded last in a column."""
        last, with_metrics = len(self) - 1, len(self) // self.measure * self.measure - 1
        recorded = with_metrics < 0 or np.isfinite(self[name][last]).any()
        row = last if recorded else with_metrics
        return int(self["step"][row]), self[name][row]

    def problems(self) -> list[str]:
        """Return reasons not to trust the result, in sentences; empty if it sees none.

        They concern a loss that ends not finite or well above its best (the column
        ``hyperobjective``, or else ``upper``, ``lower`` or ``loss``), hypergradients
        that were zero or had a large error, a lower variable that is far from its
        solution, and runs that are all alike. Nodes that were skipped come first, and
        those whose data and first gradients are far above the others' come last.

        C²DFB+ and EF-SOBA+ also report steps of x that were too large for f, a z that
        diverges, the residuals of y and z, the nodes' disagreement about x or y, an
        upper loss above its start, and steps beyond their ``steps``.

        Silence is no proof. A history cannot show whether x is optimal, or was only
        too slow: :func:`minimize` measures that. It sees neither overfitting, nor
        damage to a network whose loss still falls, nor the steps that ``measure``
        skips. With minibatches, it cannot tell a moderate residual of z from noise.
        With ``lower_step``, there are no residuals, so it sees a poor learning rate or
        ``penalty`` only if the loss rises.
        """
        # A broken node explains untrusted hypergradients better than their own advice.
        own = {n: self[n] for n in self if n != "ok" or not self._suspects}
        found = [*self._suspects, *problems_of(own, self.runs), self._drift]
        if name := self._diverged():
            found.append(f"The run diverged: the last `{name}` is not finite.")
        return list(filter(None, [*found, self._outliers]))

    def _diverged(self) -> str:
        """Return the name of the loss if a run's last value of it is not finite."""
        # Only the history of a run knows which NaNs stand for skipped steps.
        if not self.num_steps or len(self) < self.measure:
            return ""
        name = _columns.main_column(self)
        return (
            "" if name not in self or np.isfinite(self.latest(name)[1]).all() else name
        )

    def evaluated(self) -> History:
        """Return the rows with scores, the last one of each chunk."""
        rows = self.get("evaluated", np.zeros(len(self), bool))
        scored = History({name: column[rows] for name, column in self.items()})
        scored.runs = self.runs
        return scored

    def has_seeds(self, name: str) -> bool:
        """Return whether a column has a value for each seed, or each run of a sweep."""
        return self.runs is not None and self[name].shape[1:2] == (self.runs,)

    def over_seeds(self) -> History:
        """Return means over the seeds, and sample standard deviations as ``name_std``.

        Examples:
            >>> step = lambda key, state, _: (state, {"loss": jax.random.normal(key)})
            >>> _, history = dbo.run(step, jax.random.key(0), 0.0, None, 4, seeds=3)
            >>> list(history.over_seeds())
            ['step', 'loss', 'loss_std', 'seconds']
        """
        columns = {}
        for name, column in self.items():
            if self.has_seeds(name):
                columns[name], columns[f"{name}_std"] = mean_and_std(column, axis=1)
            else:
                columns[name] = column
        return History(columns)

    def to_frame(self) -> Any:
        """Return a pandas DataFrame in long form: one row for each seed and step.

        The column ``seed`` numbers the seeds, or the runs of a sweep; it is 0 for a
        single run. Other axes become columns, as in :meth:`to_dict`.

        Examples:
            >>> step = lambda key, state, _: (state, {"loss": jax.random.normal(key)})
            >>> _, history = dbo.run(step, jax.random.key(0), 0.0, None, 4, seeds=3)
            >>> frame = history.to_frame()
            >>> list(frame.columns), len(frame)
            (['seed', 'step', 'loss', 'seconds'], 12)
        """
        _check.that("seed" not in self, "Rename the metric `seed`; the frame needs it.")
        pandas = _check.require("pandas", "`to_frame`", "bench")
        runs = self.runs or 1
        columns = {"seed": np.repeat(np.arange(runs), len(self))}
        for name, column in self.items():
            by_seed = column.swapaxes(0, 1) if self.has_seeds(name) else [column] * runs
            columns[name] = np.concatenate(by_seed)
        return pandas.DataFrame(History(columns).to_dict())

    def to_dict(self) -> dict[str, np.ndarray]:
        """Return columns without further axes: an array becomes ``name[0]``, ..."""
        return {
            name + "".join(f"[{i}]" for i in index): column[(slice(None), *index)]
            for name, column in self.items()
            for index in np.ndindex(column.shape[1:])
        }

    def to_csv(self, path: str | os.PathLike, first: int = 0) -> None:
        """Write one line per step, without loss of precision.

        A column name that a spreadsheet would evaluate as a formula gets a leading
        apostrophe.

        Args:
            path: the file.
            first: 0 writes a new file; otherwise append the rows from this one on.
        """
        columns = self.to_dict()
        # `tolist` gives Python floats, which are written with all their digits.
        values = (column[first:].tolist() for column in columns.values())
        header = [] if first else [list(columns)]
        rows = itertools.chain(header, zip(*values, strict=True))
        _text.write_csv(path, rows, append=bool(first))


def _last(column: np.ndarray, is_diverged: bool) -> str:
    """Describe the last row that has a value; an array by its range."""
    if column.dtype.kind not in "fiub" or not column.size:
        return str(column[-1])
    rows = np.flatnonzero(~np.isnan(column.reshape(len(column), -1)).all(1))
    row = rows[-1] if len(rows) and not is_diverged else len(column) - 1
    form = "{:.4g}" if column.dtype.kind == "f" else "{:,}"
    low, high = (form.format(f(column[row])) for f in (np.min, np.max))
    text = low if low == high else f"{low} to {high}"
    return text if row == len(column) - 1 else f"{text} (row {row + 1})"


def mean_and_std(values: np.ndarray, axis: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """Return the mean and the sample standard deviation, which is 0 for one value."""
    with np.errstate(invalid="ignore", over="ignore"):  # of runs that diverged
        return values.mean(axis), values.std(axis, ddof=min(1, values.shape[axis] - 1))


def columns_of(
    metrics: Tree, history: History, length: int, measure: int, seconds: float
):
    """Return the columns of a chunk, named by the paths of the metrics."""
    count = np.arange(1, length + 1)
    rows, per_step = {"step": len(history) + count}, {"seconds": seconds / length}
    skipped, seen = rows["step"] % measure != 0, ["seconds", "step"]
    leaves = jax.tree_util.tree_flatten_with_path(
        metrics, is_leaf=lambda leaf: isinstance(leaf, _COSTS)
    )[0]
    for path, leaf in leaves:
        if isinstance(leaf, _COSTS):
            names = [jax.tree_util.keystr((key,), simple=True) for key in path]
            names = names[: -1 if names[-1:] in (["traffic"], ["calls"]) else None]
            counts = {"_".join([*names, n]): each for n, each in _counts(leaf).items()}
            per_step, seen = per_step | counts, [*seen, *counts]
        elif name_of(path) not in _UNUSED:
            column = np.array(leaf, float)
            column[skipped] = np.nan
            rows[name_of(path) or "metrics"] = column
            seen.append(name_of(path))
    _check.that(
        len(set(seen)) == len(seen), f"Metrics need different names, got {seen}."
    )
    last = {name: history[name][-1] for name in per_step if name in history}
    rows |= {
        name: last.get(name, 0) + (np.cumsum(n, 0) if np.ndim(n) else count * n)
        for name, n in per_step.items()
    }
    if has_extra_bytes(metrics):
        for name, more in _extra_bytes(metrics).items():
            rows[name] = (rows[name].T + np.rint(more).astype(np.int64).cumsum()).T
    return rows


def has_extra_bytes(metrics: Tree) -> bool:
    """Return whether metrics hold bytes beyond their `Traffic`, which vary by step."""
    return (
        isinstance(metrics, dict)
        and isinstance(metrics.get("traffic"), Traffic | _VaryingTraffic)
        and np.shape(metrics.get(EXTRA_BYTES, ()))[-1:] == (2,)
    )


def _extra_bytes(metrics: dict[str, Any]) -> dict[str, np.ndarray]:
    """Return these bytes by column; of several runs, the largest."""
    extra = np.asarray(metrics[EXTRA_BYTES], float)
    usual = _mean_traffic(metrics["traffic"]) or sum(
        metrics["traffic"].parts, Traffic()
    )
    message, total = extra.reshape(len(extra), -1, 2).max(1).T
    more = {"message_bytes": message, "total_bytes": total}
    if usual.down and usual.total:  # each worker sends one message, and gets one
        workers = usual.total / (usual.message + usual.down)
        more["down_bytes"] = total / workers - message
    return more


def name_of(path: Any) -> str:
    """Return the name of a column from the path of its metric."""
    return jax.tree_util.keystr(path, simple=True, separator="_")


def _counts(leaf: Traffic | _VaryingTraffic | Calls) -> dict[str, Any]:
    """Return the costs of a step by column; those that vary have a row for each."""
    if isinstance(leaf, Calls):
        return leaf._asdict()
    sent = {"message_bytes": leaf.message, "down_bytes": leaf.down}
    return sent | {"total_bytes": leaf.total, "rounds": leaf.rounds}
