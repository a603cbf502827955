"""The optimizer of x under `AdaptiveSteps`."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax._compose.settings import StepSize
from dbojax._compose.step_sizes import size_at
from dbojax._helpers import _trees
from dbojax.base import Tree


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
        size = _rms(mean).astype(state.largest.dtype)
        largest, count = jnp.maximum(state.largest, size), state.step + 1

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


def _rms(tree: Tree) -> jax.Array:
    return _trees.norm(tree) / math.sqrt(max(1, _trees.size(tree)))
