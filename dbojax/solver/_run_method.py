"""Run a method of `dbo.algorithms` from one x and y, and return one x and y."""

from __future__ import annotations

import functools
import inspect
import math
import os
from collections.abc import Callable

import jax
import numpy as np

from dbojax import _check, _joined, algorithms, runner
from dbojax._attached import attach
from dbojax.base import Algorithm, Problem, State, Traffic, Tree, Variables
from dbojax.data import samplers
from dbojax.hypergradients._bounds import Bounds
from dbojax.nodes import node_mean, replicate, start
from dbojax.runner import History, batches
from dbojax.runner.callbacks import Watcher, call
from dbojax.runner.loop import take_step
from dbojax.solver._questions import Nodes
from dbojax.solver._solution import End, Run

# These methods have a y for each node, or solve another problem.
_OTHERS = (
    algorithms.fg2u,
    algorithms.fg2u_plus,
    algorithms.personal,
    algorithms.single_level,
    algorithms.source_weighting,
)


def run_method(
    nodes: Nodes,
    build: Callable[..., Algorithm],
    steps: int,
    batch_size: int | None,
    key: jax.Array,
    *,
    callbacks: list[Callable],
    progress: bool,
    checkpoint: str | os.PathLike | None,
    earlier: Run | None,
) -> Run:
    """Take the steps that `dbo.run` would take with this key."""
    method = _built(build, nodes.node.problem, steps)
    sampler = _sampler(build, nodes.data, batch_size)
    state = _initial(method, nodes)
    if earlier:
        _check_resumes(earlier, state, steps)
        state = earlier.state
    record = _Record(method, state, History(earlier and earlier.history), callbacks)
    done = len(record.history)

    # The batch of `run` is the number of the step, so that a run can begin at any one.
    def step(_, state, t):
        return take_step(method.step, sampler, t, key, state, nodes.data)

    attach("joined_state", functools.partial(_joined.joined_state, method.step), step)
    end, advice = End.BUDGET, "Run it with more `steps`, or use Newton's method."
    try:
        if done < steps:
            watchers = [Watcher(record.keep)] + [runner.progress()] * progress
            given = step, key, state, lambda key, t: done + t, steps - done
            runner.run(*given, callbacks=watchers, checkpoint=checkpoint)
    except runner.DivergedError as error:
        record.extend(error.history)
        end, advice = End.DIVERGED, str(error)
    except KeyboardInterrupt:
        end = End.INTERRUPTED
    return record.run(End.STOPPED if record.stopped else end, advice)


class _Record:
    """The state after the latest chunk of steps, and the history of all calls."""

    def __init__(
        self, method: Algorithm, state: State, history: History, callbacks: list
    ):
        self.method, self.callbacks, self.stopped = method, callbacks, False
        self.state, self.history, self.done = state, history, len(history)
        self.before = len(history)  # steps of earlier calls

    def keep(self, state: State, history: History) -> None:
        """Copy the state, whose memory the next chunk reuses; call the callbacks."""
        self.extend(history)
        copy = batches.copied(state, batches.replicated_like(state))
        self.state, self.done = copy, len(self.history)
        if self.callbacks and call(self.callbacks, self.point(), self.history, set()):
            self.stopped = True
            raise runner.Stop

    def extend(self, history: History) -> None:
        """Take over the new rows of this call; running totals continue."""
        if not self.before:
            self.history = history  # so that a checkpoint has the callbacks' scores
            return
        rows = {}
        for name, column in history.items():
            is_total = column.dtype.kind == "i" or name == "seconds"
            offset = self.history[name][self.before - 1] if is_total else 0
            rows[name] = offset + column[len(self.history) - self.before :]
        self.history.append(rows)

    def point(self) -> Variables:
        """Return the means of x and y over the nodes."""
        return Variables(*node_mean(self.method.solution(self.state)))

    def run(self, end: End, advice: str) -> Run:
        """Return the run up to the kept state; the traffic counts later steps, too."""
        names = "message_bytes", "total_bytes", "rounds", "down_bytes"
        traffic = Traffic(*(int(np.max(self.history.get(name, 0))) for name in names))
        history = History({name: a[: self.done] for name, a in self.history.items()})
        losses = history.get("hyperobjective", history.get("upper"))
        loss = math.nan if losses is None or not self.done else float(losses[-1])
        x, y, _ = self.point()
        return Run(x, y, loss, history, traffic, end, self.state, advice)


def with_bounds(build: Callable, bounds: Bounds | None) -> Callable:
    """Pass the bounds on to a method. The check must know them, too."""
    bound = getattr(build, "keywords", {}).get("bounds")
    _check.that(bound is None, "Pass `bounds` to `minimize`, not to `method`.")
    if bounds is None or not callable(build):
        return build
    _check.that(
        "bounds" in inspect.signature(build).parameters,
        "`bounds` cannot be used with this `method`. Newton's method, `ef_soba_plus` "
        "and `c2dfb_plus` take them.",
    )
    return functools.partial(build, bounds=bounds)


def _function(build: Callable) -> Callable:
    return build.func if isinstance(build, functools.partial) else build


def _built(build: Callable, problem: Problem, steps: int) -> Algorithm:
    example = "functools.partial(dbo.algorithms.c2dfb_plus, graph=graph)"
    _check.that(
        callable(build),
        "`method` must be a function that builds an algorithm from the problem, got "
        f"{type(build).__name__}. Example: `{example}`.",
    )
    _check.that(
        _function(build) not in _OTHERS,
        "`method` must solve a bilevel problem with one y for all nodes. Run personal "
        "lower levels and other problems with `dbo.run`.",
    )
    twice = {"problem", "steps"} & getattr(build, "keywords", {}).keys()
    _check.that(not twice, f"Pass {sorted(twice)} to `minimize`, not to `method`.")
    signature = inspect.signature(build)
    planned = {"steps": steps} if "steps" in signature.parameters else {}
    try:
        signature.bind(problem, **planned)
    except TypeError as error:
        raise ValueError(f"`method`: {error}. Bind it as in `{example}`.") from None
    method = build(problem, **planned)
    _check.kind(method, Algorithm, "method(problem)", example)
    return method


def _sampler(build: Callable, data: Tree, batch_size: int | None) -> Callable | None:
    indexed = _function(build) is algorithms.saba
    if batch_size is None:
        _check.that(not indexed, "`saba` needs a `batch_size`.")
        return None
    return (samplers.indexed if indexed else samplers.minibatches)(data, batch_size)


def _initial(method: Algorithm, nodes: Nodes) -> State:
    x, y = nodes.node.x, nodes.node.y
    if placement := batches.replicated_like(nodes.data):
        return start(method, x, y, placement.mesh, nodes.count)  # type: ignore[arg-type]
    return method.init(*replicate((x, y), nodes.count))


def _check_resumes(earlier: Run, state: State, steps: int) -> None:
    same = jax.tree.structure(earlier.state) == jax.tree.structure(state)
    _check.that(same, "`resume` must be a result of the same `method`.")
    done = len(earlier.history)
    _check.that(done <= steps, f"`steps` must include the {done} steps of `resume`.")
