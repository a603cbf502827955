"""Local steps of one client on its sub-model."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined
from dbojax._compose.settings import StepSize
from dbojax._compose.step_sizes import size_at
from dbojax._helpers import _trees
from dbojax._joined import _derivatives
from dbojax._systems.rabo.clients import Client
from dbojax.base import InnerBatches, Oracle, Problem, State, Tree, Variables, by_level
from dbojax.oracles import Estimated


class WithLowerStep(NamedTuple):
    """A maker of directions that depend on the round's step size of y."""

    make: Callable[[Problem, StepSize], Oracle]
    lower_step: StepSize

    def __call__(self, problem: Problem) -> Oracle:
        return self.make(problem, self.lower_step)


class LocalSettings(NamedTuple):
    """Options of the local steps."""

    oracle: Callable[[Problem], Oracle]
    step_sizes: Variables  # numbers, or schedules of the round
    local_steps: tuple[int, ...]  # number of steps of x, y and z, for each level
    scales: tuple[float, ...]  # factors of `LocalResult.moves`, for each level
    inner_steps: int  # number of steps of y alone, which come first
    project: Callable[[Tree], Tree]  # applied to z after each step
    holds_x: bool = False  # add up the moves of x, but do not take them
    draws: int = 1  # minibatches for the oracle's inner solver, in each local step

    def at(self, number: jax.Array | int) -> LocalSettings:
        """Return the options of one round, in which all step sizes are numbers."""
        sizes = Variables(*(size_at(size, number) for size in self.step_sizes))
        oracle = self.oracle
        if isinstance(oracle, WithLowerStep):
            oracle = oracle._replace(lower_step=sizes.y)
        return self._replace(oracle=oracle, step_sizes=sizes)


class Quality(NamedTuple):
    """Diagnostics of the hypergradient estimates in each local step."""

    ok: jax.Array
    error: jax.Array


class LocalResult(NamedTuple):
    """Results of a client's local steps, on its sub-model."""

    moves: Variables  # first values minus last values
    last: Variables  # last values
    upper: jax.Array  # f at x and the estimate of y*(x), on the last batch
    quality: Quality | None  # None for oracles without estimates


def take_local_steps(
    settings: LocalSettings, client: Client, first: Variables
) -> LocalResult:
    """Take the local steps of one client, from the initial values ``first``."""
    key_sample, key_oracle = jax.random.split(client.key)
    oracle = _joined.oracle(settings.oracle(client.problem))

    def batch_of(step):
        return client.batch(jax.random.fold_in(key_sample, step))

    def batches_of(step):
        if settings.draws == 1:
            return batch_of(step)
        own = step * (1 + settings.draws)
        inner = jax.vmap(batch_of)(own + 1 + jnp.arange(settings.draws))
        return InnerBatches(batch_of(own), inner)

    def descend(step, y):
        _, samples = by_level(batch_of(step))
        d_y = _derivatives.gradient_in_y(
            client.problem.lower, first.x, optax.tree.cast_like(y, first.y), samples
        )
        return moved(y, settings.step_sizes.y, client.restrict("y", d_y))

    def move(name, v, step_size, direction):
        return moved(v, step_size, client.restrict(name, direction))

    def point_of(now):
        now = now._replace(x=first.x) if settings.holds_x else now
        return optax.tree.cast_like(now, first)

    def take_step(carry, step):
        now, memory = carry
        batch = batches_of(settings.inner_steps + step)
        key = jax.random.fold_in(key_oracle, step)
        directions, memory = oracle.directions(key, *point_of(now), memory, batch)
        now = Variables(
            *map(
                move,
                Variables._fields,
                now,
                settings.step_sizes,
                directions,
                strict=True,
            )
        )
        now = now._replace(z=settings.project(now.z))
        return (now, memory), _quality(memory)

    # Steps add up in at least float32; in half precision small ones would vanish.
    wide = _trees.widened(first)
    if settings.holds_x:  # a small direction would vanish beside x
        wide = wide._replace(x=optax.tree.zeros_like(wide.x))
    y = jax.lax.fori_loop(0, settings.inner_steps, descend, wide.y)
    count = settings.local_steps[client.level]
    _, memory = oracle.init(first.x, optax.tree.cast_like(y, first.y))
    start = wide._replace(y=y), memory
    (end, _), quality = jax.lax.scan(take_step, start, jnp.arange(count))
    last = point_of(end)
    samples, _ = by_level(batch_of(settings.inner_steps + count - 1))
    point = _joined.split(last)
    upper = client.problem.upper(point.x, getattr(point, oracle.solution), samples)
    scale = settings.scales[client.level]
    moves = jax.tree.map(lambda a: _trees.times(scale, a), _trees.difference(wide, end))
    moves = _by_name(client.part, optax.tree.cast_like(moves, first))
    last = _by_name(client.part, last)
    return LocalResult(moves, last, upper, quality)


def _by_name(function: Callable, values: Variables) -> Variables:
    """Apply a function of a variable's name and value to x, y and z."""
    return Variables(*map(function, Variables._fields, values, strict=True))


def moved(v: Tree, step: float | jax.Array, direction: Tree) -> Tree:
    """Return ``v - step * direction``, in the dtypes of v."""
    direction = optax.tree.cast_like(direction, v)
    return jax.tree.map(lambda a, d: a - _trees.times(step, d), v, direction)


def _quality(memory: State) -> Quality | None:
    """Return the diagnostics of the last estimate in an oracle's state, if any."""
    estimated = Estimated.within(memory)
    return None if estimated is None else Quality(estimated.ok, estimated.error)
