"""How the variables move in the first steps of a run, and whether a step repeats that.

Rounding flips the codes of compressors, and Adam turns a gradient of pure rounding
errors into a full step. So no fixed tolerance fits all methods. Instead, the steps are
repeated from perturbed variables, which shows how far rounding can move the result.
"""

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
# Multiples of the rounding error. One perturbation may miss a code that rounding flips.
_NOISES = 1, -1, 4, -4
_MARGIN = 10  # times the effect of a perturbation on a leaf
# Two moves have the same length within a fraction, plus a multiple of that effect.
_OF_LENGTH, _LENGTH_MARGIN = 0.2, 2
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


def position(state: State) -> list[np.ndarray]:
    """Return what `point` needs of the start, in less memory than a copy."""
    return sketches.binned(variables(state))


@np.errstate(all="ignore")
def point(state: State, start: list[np.ndarray]) -> list[sketches.Sketch]:
    """Return the entry of a trajectory for a state, given the `position` of the start.

    Each sketch ends with the squared distance from the start, in place of the norm.
    """
    moves = map(np.subtract, position(state), start, strict=True)
    pairs = zip(sketches.of(variables(state)), moves, strict=True)
    return [[*sketch[:-1], float(np.square(move).sum())] for sketch, move in pairs]


def replayed(replay: Replay, steps: Iterable[int], noise: float = 0.0) -> Trajectory:
    """Return a trajectory, whose variables get relative ``noise`` between its points.

    The points omit the noise itself, and so show only its effect on the steps.
    """
    state, done = replay.start(), 0
    start = position(state)
    found = {"0": point(state, start)}
    added = np.zeros(np.shape(found["0"]))
    for step in filter(None, steps):
        if noise:
            before, old = point(state, start), position(state)
            state = _perturbed(state, noise)
            start = jax.tree.map(lambda s, a, b: s + a - b, start, position(state), old)
            added += np.subtract(point(state, start), before)
        state, done = replay.advance(state, done, step), step
        found[str(step)] = np.subtract(point(state, start), added).tolist()
    return found


@np.errstate(all="ignore")
def repeats(replay: Replay, saved: Trajectory, rounding: float, eps: float) -> bool:
    """Return whether the steps give a saved trajectory, up to their ``rounding``.

    ``eps`` belongs to the coarsest floats in which a step computes.
    """

    def moves(trajectory: Trajectory) -> np.ndarray:
        points = np.array(list(trajectory.values()))
        return points[1:] - points[0]

    steps, sizes = list(map(int, saved)), sketches.length(list(saved.values()))[1:]
    ours, theirs = moves(replayed(replay, steps)), moves(saved)
    distance = np.maximum.accumulate(sketches.length(ours))  # (steps, leaves)
    tolerance = rounding * (_OF_DISTANCE * distance + _OF_SIZE * sizes)
    error = sketches.length(ours - theirs) - tolerance
    if not (error > 0).any():
        return True
    # Early notes end their sketches with norms, which say nothing about distances.
    has_distances = not np.array(saved["0"])[:, -1].any()
    others = []
    for factor in _NOISES:
        others.append(moves(replayed(replay, steps, factor * max(rounding, eps))))
        effect = np.maximum.accumulate(sketches.length(others - ours).max(0))
        # A flipped code in one leaf soon moves all others, so they share their effects.
        shares = np.nan_to_num(effect / distance, posinf=0)
        usual = np.quantile(shares, 0.5, 1, method="lower", keepdims=True)
        differs = (error > _MARGIN * np.maximum(effect, usual * distance)).any()
        gap = _gap_in_distance(ours, theirs, np.array(others))
        if not (differs or (has_distances and (gap > tolerance.sum(1)).any())):
            return True
    return False


def _gap_in_distance(
    ours: np.ndarray, saved: np.ndarray, perturbed: np.ndarray
) -> np.ndarray:
    """Return for each step how much farther one run has moved than rounding explains.

    Flipped codes can turn a move into any direction, but they hardly change its length.
    """
    a, b, others = (np.sqrt(abs(m[..., -1].sum(-1))) for m in (ours, saved, perturbed))
    allowed = _OF_LENGTH * np.minimum(a, b) + _LENGTH_MARGIN * abs(others - a).max(0)
    return abs(a - b) - np.maximum.accumulate(allowed)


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
