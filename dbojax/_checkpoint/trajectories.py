"""How the variables move in the first steps of a run, and whether a step repeats that.

Rounding flips the codes of compressors, and Adam turns a gradient of pure rounding
errors into a full step. So no fixed tolerance fits all methods. Instead, the steps are
repeated from perturbed variables, which shows how far rounding can move the result.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._checkpoint import sketches
from dbojax._tracing.fingerprint import named
from dbojax.base import State

STEPS = 1, 2, 4, 8, 16, 32, 64  # after which a run records its variables
# The leaves of a state that the user gave. A method's own may be rounding errors.
GIVEN = re.compile(r"state(\.(x|y|params)\b|[^.]*$)")
_MARGIN = 10  # times the effect of a perturbation, which itself exceeds rounding
# What always counts as rounding: multiples of it, relative to the distance that a leaf
# has moved, and to its norm.
_OF_DISTANCE, _OF_SIZE = 100, 0.1
Trajectory = dict[str, list[sketches.Sketch]]  # by step, from "0" on


class Replay(NamedTuple):
    """The steps of a run, without any effect on it."""

    start: Callable[[], State]  # returns a copy
    advance: Callable[[State, int, int], State]  # from one step to a later one


def variables(state: State) -> dict[str, jax.Array]:
    """Return the floating-point leaves that the user gave; if unknown, all of them."""
    leaves = named(state).items()
    floats = {n: a for n, a in leaves if jnp.issubdtype(a.dtype, jnp.inexact)}
    return {n: a for n, a in floats.items() if GIVEN.match(n)} or floats or dict(leaves)


def point(state: State) -> list[sketches.Sketch]:
    """Return the entry of a trajectory for a state."""
    return sketches.of(variables(state))


def replayed(replay: Replay, steps: Iterable[int], noise: float = 0.0) -> Trajectory:
    """Return a trajectory, whose variables get relative ``noise`` between its points.

    The points omit the noise itself, and so show only its effect on the steps.
    """
    state, done = replay.start(), 0
    found, added = {"0": point(state)}, np.zeros(())
    for step in filter(None, steps):
        if noise:
            before = point(state)
            state = _perturbed(state, noise)
            added = added + np.subtract(point(state), before)
        state, done = replay.advance(state, done, step), step
        found[str(step)] = np.subtract(point(state), added).tolist()
    return found


@np.errstate(all="ignore")
def repeats(replay: Replay, saved: Trajectory, rounding: float) -> bool:
    """Return whether the steps give a saved trajectory, up to their ``rounding``."""

    def moves(trajectory: Trajectory) -> np.ndarray:
        points = np.array(list(trajectory.values()))
        return points[1:] - points[0]

    steps, sizes = list(map(int, saved)), sketches.length(list(saved.values()))[1:]
    ours = moves(replayed(replay, steps))
    distance = np.maximum.accumulate(sketches.length(ours))  # (steps, leaves)
    tolerance = rounding * (_OF_DISTANCE * distance + _OF_SIZE * sizes)
    error = sketches.length(ours - moves(saved)) - tolerance
    if not (error > 0).any():
        return True
    others = [moves(replayed(replay, steps, sign * rounding)) for sign in (1, -1)]
    effect = np.maximum.accumulate(sketches.length(others - ours).max(0))
    # A code that flips in one leaf soon moves all others, so these share their effects.
    shares = np.nan_to_num(effect / distance, posinf=0)
    usual = np.quantile(shares, 0.5, 1, method="lower", keepdims=True)
    return not (error > _MARGIN * np.maximum(effect, usual * distance)).any()


def _perturbed(state: State, noise: float) -> State:
    own = variables(state)
    moved = _with_noise(own, noise)
    leaves = [
        jax.device_put(moved[name], leaf.sharding) if name in own else leaf
        for name, leaf in named(state).items()
    ]
    return jax.tree.unflatten(jax.tree.structure(state), leaves)


@jax.jit
def _with_noise(leaves: dict[str, jax.Array], noise: float) -> dict[str, jax.Array]:
    def of_leaf(leaf: jax.Array) -> jax.Array:
        if not jnp.issubdtype(leaf.dtype, jnp.inexact):
            return leaf
        size = jnp.sign(noise) * jnp.maximum(
            abs(noise), float(jnp.finfo(leaf.dtype).eps)
        )
        # The pattern is equal in all rows, since replicas must stay equal.
        index = jnp.arange(leaf.shape[-1] if leaf.ndim else 1, dtype="float32")
        pattern = jnp.broadcast_to(
            jnp.squeeze(1 + jnp.cos(2.4 * index) / 2), leaf.shape
        )
        # Zeros move, too: at a start of zeros, gradients often cancel exactly.
        scale = jnp.where(leaf == 0, 1, jnp.where(jnp.isfinite(leaf), leaf, 0))
        return leaf + (size * pattern * scale).astype(leaf.dtype)

    return jax.tree.map(of_leaf, leaves)
