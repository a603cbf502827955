"""`dbo.solve`: step size search, main runs and diagnostics."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from dbojax import nodes, topology
from dbojax._helpers import _check, _graphs, _progress, _trees
from dbojax._legacy.solve.report import Result, history_of, report_of, warnings_of
from dbojax._legacy.solve.runs import (
    LATER,
    NEVER,
    End,
    Plan,
    Setting,
    channel_of,
    compiled,
)
from dbojax._legacy.solve.step_search import Found, search, short_length
from dbojax.base import Compressor, Problem, Tree
from dbojax.data.padding import check_padding
from dbojax.hypergradients.optimality import optimality


def solve(
    problem: Problem,
    x0: Tree,
    y0: Tree,
    data: Tree,
    *,
    graph: np.ndarray | None = None,
    message: Compressor | None = None,
    steps: int = 500,
    seeds: int = 1,
    batch_size: int | None = None,
    patience: int | None = None,
    upper_step: float | None = None,
    key: jax.Array | None = None,
    progress: bool = False,
) -> Result:
    r"""Solve a bilevel problem with automatic step sizes, and report diagnostics.

    .. math::
        \min_x \frac1n \sum_i f_i(x, y^*(x)), \quad
        y^*(x) = \operatorname*{arg\,min}_y \frac1n \sum_i g_i(x, y)

    This function is frozen. Prefer :func:`minimize`, which solves more problems in
    fewer rounds, takes bounds, and returns a measured status.

    Short runs of ``dbo.algorithms.adaptive`` search for the step size of x. Four main
    runs follow, each from the best result so far. A run that does not reduce the upper
    loss is discarded, and the step size is divided by 10. Finally, ``dbo.optimality``
    measures the local suboptimality of x.

    Args:
        problem: objectives of one node; the lower one is strongly convex in y.
        x0: initial upper variable, without a node axis.
        y0: initial lower variable, without a node axis.
        data: all data, from ``dbo.shards`` or stacked over the nodes.
        graph: adjacency or mixing matrix, (n, n). None: a server, or a single node.
        message: compressor of the messages; None for uncompressed communication.
        steps: step budget; each of the four main runs takes ``steps / 2``.
        seeds: number of vectorized runs, each with its own PRNG key.
        batch_size: minibatch size per node and level; None for full batches.
        patience: early stopping: shorten a main run after this many evaluations without
            improvement. A run has 50 evaluations.
        upper_step: step size of x, e.g. from an earlier result; None searches for it.
        key: PRNG key; by default ``jax.random.key(0)``.
        progress: show a progress bar.

    Returns:
        The solution, its history and a report. A later call with equal functions and
        shapes compiles nothing.

    Raises:
        ValueError: if an argument is invalid, if an objective depends on padding, or
            if no step size gives a finite loss.

    Examples:
        >>> def valid(x, y, batch):
        ...     return batch.mean((y - batch.data) ** 2)
        >>> def train(x, y, batch):
        ...     return batch.mean((y - batch.data) ** 2) + jnp.exp(x) * y**2
        >>> data = dbo.shards(upper=[np.array([1.0, 1.0])], lower=[np.array([2.0])])
        >>> result = dbo.solve(dbo.Problem(valid, train), 1.0, 0.0, data, steps=200)
        >>> result.ok, round(float(result.y), 2)  # 2 / (1 + exp(x)) with x = 0
        (True, 1.0)
    """
    _check_settings(problem, steps, seeds, patience, batch_size, message)
    x0, y0 = _trees.floating(x0, "x0"), _trees.floating(y0, "y0")
    n = _check.stacked(data, "data")
    data = _trees.arrays(data, "data")
    check_padding(problem, x0, y0, data)
    channel = channel_of(None if graph is None else weights_of(graph, n), message)
    program = compiled(problem, channel, batch_size)
    key = _trees.threefry(jax.random.key(0) if key is None else key)
    keys = jax.random.split(key, seeds)
    with _progress.bar(5 * steps // 2, progress) as bar:
        runs = _Runs(program, keys, data, bar, compressed=message is not None)
        begin = nodes.replicate((x0, y0), seeds)
        choice, trial = _choose_step(runs, begin, steps, upper_step)
        path = _descend(runs, begin, trial, choice.upper_step, steps, patience)
    return _assess(problem, runs, choice, path, steps, n)


@dataclasses.dataclass
class _Runs:
    """Runs of one executable, and what they cost."""

    program: Callable
    keys: jax.Array  # one for each seed
    data: Tree
    bar: Any
    compressed: bool
    passes: float = 0.0  # over the data, in all runs so far

    def __call__(self, setting: Setting, begin: Tree, length: int, **plan: Any) -> End:
        end = self.program(setting, Plan(length, **plan), self.keys, *begin, self.data)
        self.passes += float(end.passes.mean())
        shown = {
            "upper_step": setting.upper_step,
            "upper_loss": f"{end.loss.mean():.4g}",
        }
        self.bar.set_postfix(shown, refresh=False)
        self.bar.update(length)
        return end

    def setting(self, upper_step: float, first: bool = False) -> Setting:
        """Return the step rules of the first main run, or of any other."""
        if self.compressed:
            return Setting(upper_step, lower_step=0.3)
        return Setting(upper_step) if first else Setting(upper_step, **LATER)


def _choose_step(
    runs: _Runs, begin: Tree, steps: int, upper_step: float | None
) -> tuple[Found, End]:
    """Stage 1: return the step size of x, and the end of a short run with it."""
    trials: dict[float, End] = {}

    def loss(step: float, length: int) -> jax.Array:
        trials[step] = runs(runs.setting(step), begin, length)
        return trials[step].loss.mean()

    choice = search(loss, steps) if upper_step is None else Found(upper_step, {}, False)
    _check.positive(choice.upper_step, "upper_step")
    if choice.upper_step not in trials:
        loss(choice.upper_step, short_length(steps))
    return choice, trials[choice.upper_step]


class _Path(NamedTuple):
    """The runs that led to the best result."""

    start: End  # the initial x, with an accurate lower solution
    ends: list[End]
    final: End  # the last x, with an accurate lower solution
    gain: float  # by how much the last run lowered the loss


def _descend(
    runs: _Runs,
    begin: Tree,
    trial: End,
    upper_step: float,
    steps: int,
    patience: int | None,
) -> _Path:
    """Stage 2: four main runs, each from the best result so far.

    A run that does not reduce the loss is discarded, and divides the step size by 10.
    """
    accurate = functools.partial(
        runs, runs.setting(upper_step, first=True), length=0, accuracy=1e-3
    )
    start = accurate(begin)
    ends, gain = [min(start, trial, key=_mean_loss)], 0.0
    for number in range(4):
        setting, best = runs.setting(upper_step, first=number == 0), ends[-1]
        end = runs(setting, (best.x, best.y), steps // 2, patience=patience or NEVER)
        gain = _mean_loss(best) - _mean_loss(end)
        if gain > 1e-4 * abs(_mean_loss(end)):
            ends.append(end)
        else:
            upper_step /= 10
    return _Path(start, ends, accurate((ends[-1].x, ends[-1].y)), gain)


def _assess(
    problem: Problem, runs: _Runs, choice: Found, path: _Path, steps: int, n: int
) -> Result:
    """Stage 3: measure how far the best seed is from a solution, and report."""
    start, ends, final, gain = path
    x, y = jax.tree.map(lambda leaf: leaf[final.loss.argmin()], (final.x, final.y))
    before, loss = float(start.loss.mean()), float(final.loss.mean())
    left = optimality(problem, x, y, runs.data)
    history, warned = history_of(ends, n), warnings_of(choice, start, final, left)
    cost = runs.passes / (steps * sum(final.costs[1]))
    lines = report_of(choice, before, final.loss, gain, history, cost, steps)
    report = "\n".join(lines + warned)
    step, tried = choice.upper_step, choice.tried
    return Result(x, y, loss, history, step, tried, cost, not warned, report, left)


def _check_settings(problem, steps, seeds, patience, batch_size, message):
    _check.kind(problem, Problem, "problem", "dbo.Problem(upper=f, lower=g)")
    _check.minimization(problem, "`solve`")
    if message is not None:
        _check.kind(message, Compressor, "message", "dbo.compressors.top_k(0.2)")
    _check.that(steps >= 20, f"`steps` must be at least 20; got {steps}.")
    _check.count(seeds, "seeds", "runs")
    _check.count(1 if patience is None else patience, "patience", "rows")
    advice = "All `seeds` would give the same result. Set `batch_size`."
    _check.that(seeds == 1 or batch_size or message, advice)


def _mean_loss(end):
    """Return the mean loss over the seeds; infinite if y is far from a solution."""
    good = end.left.max() <= 0.1
    return np.nan_to_num(end.loss.mean(), nan=np.inf) if good else np.inf


def weights_of(graph: _graphs.Matrix, n: int) -> _graphs.Csr:
    """Return the mixing matrix; Metropolis weights for an adjacency matrix."""
    graph = _graphs.csr(graph, "solve(graph)")
    _check.that(
        graph.shape == (n, n),
        f"`graph` must be a matrix ({n}, {n}) for the {n} nodes in `data`, e.g. "
        f"`dbo.topology.ring({n})`; got shape {graph.shape}.",
    )
    weights = graph.dtype.kind == "f" and np.allclose(graph.sum(axis=1), 1)
    return graph if weights else topology.metropolis(graph)
