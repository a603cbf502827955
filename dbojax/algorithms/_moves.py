"""The optax transforms of the rule for step sizes. No constant here has a unit."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _trees
from dbojax.algorithms.compose import size_at
from dbojax.algorithms.settings import StepSize
from dbojax.base import Tree

_SHORTEST = 300  # steps; shorter runs take the step size and the warm-up of this one
_COURSE = 0.01  # weight of the newest value in the slow averages of x
# The brake takes at most this share of the pace in a step. A harder one stops x at the
# far end of its first swing.
_BRAKE = 0.01
_GROWN, _FAR = 3.0, 4.0  # the guard's factor of the smoothness, and its distance


class _Adam(NamedTuple):
    """State of Adam with a lower bound for its denominator."""

    mean: Tree  # average of the directions
    square: Tree  # average of their squares
    largest: jax.Array  # largest root mean square of `mean` so far
    step: jax.Array  # int32, number of updates so far


def _scale_by_adam(decay: float | jax.Array) -> optax.GradientTransformation:
    """Return Adam's directions, with a lower bound for the denominator.

    The bound is 1 % of the largest mean direction so far. Without it, Adam would take
    full steps in entries whose derivative has vanished.
    """

    def init(params):
        zeros = jax.tree.map(jnp.zeros_like, params)
        return _Adam(zeros, zeros, jnp.zeros(()), jnp.zeros((), jnp.int32))

    def update(updates, state, params=None):
        del params
        mean = _trees.averaged(0.1, state.mean, updates)
        squares = jax.tree.map(jnp.square, updates)
        square = _trees.averaged(1 - decay, state.square, squares)
        largest, count = jnp.maximum(state.largest, _rms(mean)), state.step + 1

        def direction(m, s):
            m = m / (1 - 0.9 ** count.astype(float))
            s = s / (1 - decay ** count.astype(float))
            # Below this the squares underflow, and the quotient would be huge.
            least = 1e3 * float(jnp.finfo(_trees.wide_dtype(m)).tiny) ** 0.5
            return m / (jnp.sqrt(s) + 0.01 * largest + least)

        directions = optax.tree.cast_like(jax.tree.map(direction, mean, square), mean)
        return directions, _Adam(mean, square, largest, count)

    return optax.GradientTransformation(init, update)


def warm_up(done: Any, steps: Any) -> jax.Array:
    """Return a factor that rises linearly to 1 in the first tenth of a run."""
    return jnp.minimum(1, 10 * (done + 1) / steps)


def _cool_down(done: jax.Array, steps: Any) -> jax.Array:
    """Return a factor that falls linearly to 0 in the second half of a run."""
    return jnp.clip(2 * (steps - done.astype(float)) / steps, 0, 1)


def floored_adam(
    step_size: StepSize, steps: Any, decay: float | jax.Array
) -> optax.GradientTransformation:
    """Return Adam with a given step size, which decays in the second half."""
    adam = _scale_by_adam(decay)

    def update(updates, state, params=None):
        rate = size_at(step_size, state.step) * _cool_down(state.step, steps)
        directions, state = adam.update(updates, state, params)
        return _trees.scaled(-rate, directions), state

    return optax.GradientTransformation(adam.init, update)


class Speeds(NamedTuple):
    """The constants of :func:`upper_rule`, in units of x."""

    radius: float  # the step size, times the root of the number of steps
    steady: float  # per step; x may always move this fast in a steady direction
    easy: float  # or this fast, times `ease`


class Upper(NamedTuple):
    """State of :func:`upper_rule`. Whoever measures g sets its last two fields."""

    adam: Any
    course: Tree  # slow average of Adam's directions
    pace: jax.Array  # factor of the step size; it starts at 1 and never grows
    start: Tree
    bounds: jax.Array  # (2,), the farthest moves down and up before L had grown
    growth: jax.Array  # the smoothness L, divided by its first value
    ease: jax.Array  # the curvature along z, divided by L; y lags if it is small

    @property
    def weight(self) -> jax.Array:
        """The sum of the weights in the slow averages."""
        return 1 - (1 - _COURSE) ** jnp.maximum(1, self.adam.step).astype(float)

    def moved(self, x: Tree) -> Tree:
        """Return each entry's change since the start, in units."""
        change = _trees.difference(x, self.start)
        return jax.tree.map(jnp.divide, change, _units(x, self.start))

    def held(self, x: Tree, directions: Tree) -> Tree:
        """Return for each entry whether the guard stops it."""

        def is_held(direction, moved):
            is_far = jnp.where(
                direction > 0, moved <= self.bounds[0], moved >= self.bounds[1]
            )
            return is_far & (self.growth > _GROWN)

        return jax.tree.map(is_held, directions, self.moved(x))

    def signs(self, x: Tree, reach: Any) -> dict[str, jax.Array]:
        """Return the fields of a `Progress` that concern x."""
        _, square, largest, _ = self.adam
        free = _without(self.held(x, self.course), self.course)

        def slope(course):
            steady = jax.tree.map(lambda c, s: c * jnp.sqrt(s), course, square)
            return _rms(steady) / self.weight**1.5 / jnp.where(largest > 0, largest, 1)

        size = _rms(self.start)
        return {
            "pace": self.pace,
            "push": _rms(free) / self.weight,
            "slope": slope(free),
            "held": slope(optax.tree.sub(self.course, free)),
            "travel": _rms(self.moved(x)),
            "far": jnp.where(self.growth > 2, jnp.abs(self.bounds).max() / reach, 0),
            "grown": _rms(x) / jnp.where(size > 0, reach * size, jnp.inf),
        }


def upper_rule(speeds: Speeds, steps: Any, reach: Any) -> optax.GradientTransformation:
    """Return Adam in units of each leaf's size, which ``reach`` multiplies.

    If x outruns y and z, it overshoots and circles the solution. So steady moves have a
    speed limit, and a brake lowers the pace for good as far as entries move against
    their slow average. A guard stops entries that are far from their start while the
    smoothness has grown; otherwise ``exp(x) y²`` would run away.
    """
    adam, horizon = _scale_by_adam(1 - _COURSE), jnp.maximum(steps, _SHORTEST)

    def init(params) -> Any:
        start, one = _trees.wide(params), jnp.ones(())
        course = optax.tree.zeros_like(start)
        bounds = _FAR * reach * jnp.array([-1.0, 1.0])
        return Upper(adam.init(start), course, one, start, bounds, one, jnp.zeros(()))

    def update(updates, state, params=None) -> Any:
        x, done = params, state.adam.step
        directions, moments = adam.update(_trees.widened(updates), state.adam)
        against = jax.tree.map(
            lambda d, c: jnp.maximum(0, -d * c).sum(), directions, state.course
        )
        against = sum(jax.tree.leaves(against)) / max(1, _trees.size(x))
        ends = [state.bounds]
        for leaf in jax.tree.leaves(state.moved(x)):
            ends += [jnp.array([leaf.min(initial=0), leaf.max(initial=0)], float)]
        ends = jnp.concatenate(ends)
        widest = jnp.array([ends.min(), ends.max()])
        state = state._replace(
            bounds=jnp.where(state.growth > _GROWN, state.bounds, widest),
            adam=moments,
            course=_trees.averaged(_COURSE, state.course, directions),
            pace=state.pace * jnp.exp(-jnp.minimum(against, _BRAKE)),
        )
        rate = state.pace * speeds.radius / jnp.sqrt(horizon)
        rate *= warm_up(done, horizon) * _cool_down(done, steps)
        limit = jnp.maximum(speeds.steady, speeds.easy * state.ease)
        rate = jnp.minimum(rate, limit / (_rms(state.course) / state.weight) ** 2)
        free = _without(state.held(x, directions), directions)
        sizes = _trees.scaled(-reach * rate, _units(x, state.start))
        return jax.tree.map(_trees.times, sizes, free), state

    return optax.GradientTransformation(init, update)


def _without(masks: Tree, tree: Tree) -> Tree:
    return jax.tree.map(lambda mask, leaf: jnp.where(mask, 0, leaf), masks, tree)


def _units(x: Tree, start: Tree) -> Tree:
    """Return each leaf's size, at most 1. A start at zero means logits, of unit 1."""
    least = jnp.where((size := _rms(start)) > 0, 0.1 * size, 1)
    return jax.tree.map(lambda a: jnp.minimum(jnp.maximum(_rms(a), least), 1), x)


def _rms(tree: Tree) -> jax.Array:
    return _trees.norm(tree) / math.sqrt(max(1, _trees.size(tree)))


class Momentum(NamedTuple):
    """The constants of :func:`lower_rule`."""

    step: float  # in units of 1 / L
    boost: float  # weight of the average direction, beside the newest one
    newest: float  # weight of the newest direction in that average
    cautious: bool  # multiply the boost by how well the directions agree


class Lower(NamedTuple):
    """State of :func:`lower_rule`."""

    mean: Tree  # average of the directions
    square: jax.Array  # average of their squared lengths
    recent: Tree  # average of the variable itself, over a tenth of the run

    def drift(self, v: Tree) -> jax.Array:
        """Return how much the variable has changed of late, relative to its length."""
        length = jnp.maximum(_trees.norm(v), _trees.norm(self.recent))
        change = _trees.norm(_trees.difference(v, self.recent))
        return change / jnp.where(length > 0, length, 1)


def lower_rule(momentum: Momentum, rounds: Any) -> optax.GradientTransformation:
    """Return quasi-hyperbolic momentum for a run of so many updates of y or z."""
    step, boost, newest, cautious = momentum

    def init(params) -> Any:
        recent = _trees.wide(params)
        return Lower(optax.tree.zeros_like(recent), jnp.zeros(()), recent)

    def update(updates, state, params=None) -> Any:
        mean = _trees.averaged(newest, state.mean, updates)
        square, weight = state.square, boost
        if cautious:  # the quotient is 0 for noise, and 1 for a steady drift
            square = _trees.averaged(newest, square, _trees.norm(updates) ** 2)
            weight *= _trees.norm(mean) ** 2 / jnp.where(square > 0, square, 1)
        moves = optax.tree.add(updates, _trees.scaled(weight, mean))
        recent = _trees.averaged(jnp.minimum(1, 10 / rounds), state.recent, params)
        return _trees.scaled(-step, moves), Lower(mean, square, recent)

    return optax.GradientTransformation(init, update)
