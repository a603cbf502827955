"""Directions of y and z in units of the lower level's measured smoothness."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _check, _trees
from dbojax._derivatives import Curvature, measure, products, unmeasured
from dbojax.algorithms.compose import Phase, Shared, compose
from dbojax.base import Algorithm, Calls, Oracle, Problem, State, Tree, by_level
from dbojax.compressors._kernels import uniform

_NOISE = 0.1  # its length, beside the unit vector of the power iteration


class Scaled(NamedTuple):
    """State of the oracle at one node."""

    oracle: State  # of the unscaled directions
    curvature: Curvature  # of the node's own lower loss
    smoothness: jax.Array  # L, equal at all nodes unless `guarded`
    first: jax.Array  # L in the first step
    along_z: Any = ()  # z·Hz of the node at the start of the step, if `watchful`

    @property
    def growth(self) -> jax.Array:
        """The smoothness, divided by that of the first step."""
        return self.smoothness / self.first


def normalized(
    problem: Problem,
    oracle: Oracle,
    *phases: Phase,
    participants: int | None = None,
    server: bool,
    guarded: bool = False,
    reduce: Callable[[jax.Array], jax.Array] = jnp.max,
    watchful: bool = False,
) -> Algorithm:
    """Compose a method whose directions of y and z are divided by the smoothness L.

    Args:
        problem: as in ``compose``.
        oracle: as in ``compose``.
        phases: as in ``compose``.
        participants: must be None.
        server: whether all nodes learn L at once. On a graph that takes n steps.
        guarded: a node uses its own current value where that is larger. The shared one
            is several steps old, and the smoothness can grow tenfold meanwhile.
        reduce: combines the largest eigenvalues of the nodes' Hessians.
        watchful: also measure z·Hz, and stir noise into the power iteration. Without
            that, it is blind to an eigenvalue that grows later.
    """
    _check.that(
        participants is None,
        "Adaptive step sizes need all nodes. Omit `participants`.",
    )
    shared = Shared(_largest(problem, watchful), reduce, 0 if server else None)
    return compose(problem, _scaled(oracle, guarded, watchful), *phases, shared=shared)


def _largest(problem: Problem, watchful: bool) -> Callable:
    """Return a function that measures the largest eigenvalue of a lower Hessian."""

    def local(key, x, y, z, memory, batch):
        _, lower_batch = by_level(batch)

        def product(v):
            _, (_, hessian) = products(problem.lower, x, y, lower_batch, v)
            return hessian

        vector, largest = memory.curvature
        if watchful:
            width = _NOISE * math.sqrt(3 / _trees.size(vector))
            vector = jax.tree.map(
                lambda a, own: a + width * (2 * uniform(own, a.shape, a.dtype) - 1),
                vector,
                optax.tree.split_key_like(key, vector),
            )
            memory = memory._replace(along_z=inner(z, product(z)))
        curvature = measure(product, Curvature(vector, largest))
        return curvature.largest, memory._replace(curvature=curvature)

    return local


def inner(a: Tree, b: Tree) -> jax.Array:
    """Return the inner product of two trees, in the default dtype."""
    return jnp.asarray(optax.tree.vdot(*_trees.widened((a, b))), float)


def _scaled(oracle: Oracle, guarded: bool, watchful: bool) -> Oracle:
    def init(x, y):
        z, memory = oracle.init(x, y)
        zero = jnp.zeros(())
        return z, Scaled(memory, unmeasured(y), zero, zero, zero if watchful else ())

    def directions(key, x, y, z, memory, batch, shared):
        raw, state = oracle.directions(key, x, y, z, memory.oracle, batch)
        smoothness = jnp.maximum(shared, 0.98 * memory.smoothness)
        if guarded:
            smoothness = jnp.maximum(smoothness, memory.curvature.largest)
        first = jnp.where(memory.first > 0, memory.first, smoothness)
        d_x, *others = raw
        d_y, d_z = jax.tree.map(lambda d: _trees.times(1 / smoothness, d), others)
        memory = memory._replace(oracle=state, smoothness=smoothness, first=first)
        return (d_x, d_y, d_z), memory

    calls_x, calls_y, calls_z = oracle.calls
    calls_x += Calls(products=1 + watchful)  # once per step, as x moves
    return Oracle(init, directions, (calls_x, calls_y, calls_z), oracle.solution)
