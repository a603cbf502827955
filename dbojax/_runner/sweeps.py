"""Run one method with many configurations in one program."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from dbojax import mixing
from dbojax._helpers import _check, _printing, _trees
from dbojax._helpers._lower_level import lower_level
from dbojax._helpers._traits import declare, declared, facts
from dbojax.base import Algorithm, State, Traffic, Tree, _VaryingTraffic


@_printing.as_call
def sweep(
    build: Callable[[Tree], Algorithm], settings: Tree, *, batch_axis: int | None = 0
) -> Algorithm:
    """Run one method with many configurations, or many seeds, at once.

    Args:
        build: returns the method for one row of ``settings``.
        settings: a tree of step sizes, mixing matrices, ..., with leaves
            ``(runs, ...)``. For several seeds, write ``sweep(lambda _: method,
            jnp.arange(runs))``.
        batch_axis: 0 if each run has a batch of its own. None: all runs get the same
            batch. A sampler is called once per run in both cases, each with its own
            key. For that, wrap the ``step`` that ``build`` returns, not the sweep's.

    Returns:
        A method whose variables, state, solution and metrics have the runs on axis 0.
        Given the ``key`` of a step, run ``i`` takes it with
        ``fold_in(dbo.nodes.threefry(key), i)``. Traffic and calls are those of one run.
        If the settings determine the graph, each run has its own traffic.

    Examples:
        >>> def build(rate):
        ...     def step(key, state, batch):
        ...         return state - rate * (state - batch), None
        ...     return dbo.Algorithm(lambda x, y: x, step)
        >>> both = dbo.sweep(build, jnp.array([0.0, 1.0]), batch_axis=None)
        >>> state, _ = both.step(jax.random.key(0), jnp.zeros(2), jnp.array(3.0))
        >>> state.tolist()
        [0.0, 3.0]
    """
    _check.function(build, "build", "a row of the settings")
    settings = jnp.asarray(settings) if isinstance(settings, list | range) else settings
    runs = _check.stacked(settings, "settings")

    def init(x, y):
        _check.stacked((x, y), "the start of a sweep", runs)

        def one(i, row, x, y):
            return _trees.reseed(build(row).init(x, y), i)

        return jax.vmap(one)(jnp.arange(runs), settings, x, y)

    step = SweepStep(build, settings, runs, batch_axis)
    declare(init, solution=step.solution, sweep=step)
    return Algorithm(init, step)


class Needs(NamedTuple):
    """The minibatches that one step of a method takes, and its number of steps."""

    local_steps: int | None
    rounds: int  # of its longest inner phase
    steps: int | None  # after which x no longer moves
    axis: int = 0  # of these in `InnerBatches.inner`; a sweep's runs may come first
    is_wrapped: bool = False  # only `init` states them, so `step` may expect one batch

    @property
    def fresh(self) -> int | None:
        """The number of inner batches that gives each step or round its own."""
        return self.local_steps or (self.rounds if self.rounds > 1 else None)

    def check_steps(self, total: int) -> None:
        """Check that the method can take so many steps from its ``init``."""
        _check.that(
            self.steps is None or total <= self.steps,
            f"The method was built with `steps={self.steps}`, after which x does not "
            f"move, but this run ends at step {total}. Build it with `steps={total}`, "
            "or restart a finished run from `method.init(*method.solution(state))`.",
        )
        _check.that(
            total * (self.fresh or 1) < 2**31,
            f"A run counts fewer than 2³¹ steps or inner rounds, got {total} steps.",
        )


def batches_of(method: Any) -> Needs:
    """Return the needs of a method, of a sweep, or of a step alone."""
    step, own = getattr(method, "step", method), facts(method)
    is_wrapped = not _states_needs(step)
    if not (runs := step if isinstance(step, SweepStep) else own.sweep):
        level = lower_level(method)
        return Needs(own.local_steps, level.rounds, level.steps, is_wrapped=is_wrapped)
    found, row = [], jax.tree.map(lambda a: jnp.asarray(a)[0], runs.settings)
    jax.eval_shape(lambda row: found.append(batches_of(runs.build(row))), row)
    is_wrapped |= found[0].is_wrapped
    return found[0]._replace(axis=int(runs.batch_axis == 0), is_wrapped=is_wrapped)


def _states_needs(step: Any) -> bool:
    """Return whether a step has the record of its batches, or names one that has."""
    own = declared(step)
    if own.local_steps or own.lower_level or own.sweep or isinstance(step, SweepStep):
        return True
    if isinstance(step, functools.partial):
        return _states_needs(step.func)
    return hasattr(step, "__wrapped__") and _states_needs(step.__wrapped__)


class SweepStep(NamedTuple):
    """A step of one method with many configurations."""

    build: Callable[[Tree], Algorithm]
    settings: Tree  # leaves (runs, ...)
    runs: int
    batch_axis: int | None

    def __call__(self, key: jax.Array, state: State, batch: Tree) -> tuple[State, Any]:
        """Take a step of each run, with a key of its own."""
        if self.batch_axis == 0:
            _check.stacked(batch, "batch` without `batch_axis=None", self.runs)

        def one(i, row, state, batch):
            key_of_run = jax.random.fold_in(_trees.threefry(key), i)
            return self.build(row).step(key_of_run, state, batch)

        axes = 0, 0, 0, self.batch_axis
        numbers = jnp.arange(self.runs)
        with mixing.traced_graphs() as graphs:
            new, metrics = jax.vmap(one, axes)(numbers, self.settings, state, batch)
        return new, self._recounted(metrics, key, state, batch) if graphs else metrics

    def _recounted(
        self,
        metrics: Tree,
        key: jax.Array,
        state: State,
        batch: Tree,
    ) -> Tree:
        """Give each run the traffic of its own graph; traced weights hide the links."""
        _check.that(
            not _trees.is_traced(self.settings),
            "A sweep over graphs counts the links of each, so `settings` cannot be "
            "traced. Call `dbo.sweep` outside of `jax.jit`.",
        )
        given = key, _trees.first(state)
        given += (_trees.first(batch) if self.batch_axis == 0 else batch,)

        def of_run(i: int) -> Tree:
            with jax.ensure_compile_time_eval():
                method = self.build(jax.tree.map(lambda a: a[i], self.settings))
            return jax.eval_shape(method.step, *given)[1]

        def is_traffic(metric: Any) -> bool:
            return isinstance(metric, Traffic)

        def counted(metric: Any, *each: Any) -> Any:
            is_own = tuple(jnp.eye(self.runs, dtype=int))
            return _VaryingTraffic(each, is_own, None) if is_traffic(metric) else metric

        runs = map(of_run, range(self.runs))
        return jax.tree.map(counted, metrics, *runs, is_leaf=is_traffic)

    def solution(self, state: State) -> tuple[Tree, Tree]:
        """Return x and the estimate of y*(x) of each run."""
        each = jax.vmap(lambda row, state: self.build(row).solution(state))
        return each(self.settings, state)

    def drawing(self, sampler: Callable) -> tuple[SweepStep, Callable]:
        """Return the step, and a sampler that draws a batch for each run."""
        if self.batch_axis is not None:
            return self, sampler

        def draw(key, t):
            key = _trees.threefry(key)
            keys = jax.vmap(jax.random.fold_in, (None, 0))(key, jnp.arange(self.runs))
            return jax.vmap(sampler, (0, None))(keys, t)

        return self._replace(batch_axis=0), draw
