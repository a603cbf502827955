"""Directions of y and z in units of the lower level's measured smoothness."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _check, _trees
from dbojax._derivatives import Curvature, measure, products, unmeasured
from dbojax.algorithms.compose import Phase, Shared, compose
from dbojax.base import Algorithm, Calls, Oracle, Problem, State, by_level


class Scaled(NamedTuple):
    """State of the oracle at one node."""

    oracle: State  # of the unscaled directions
    curvature: Curvature  # of the node's own lower loss
    smoothness: jax.Array  # L, equal at all nodes unless `guarded`
    first: jax.Array  # L in the first step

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
    noise: float = 0.0,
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
        noise: length of a random vector that joins the power iteration in each step.
            Without it, the iteration is blind to an eigenvalue that grows later.
    """
    _check.that(
        participants is None,
        "Adaptive step sizes need all nodes. Omit `participants`.",
    )
    shared = Shared(_largest(problem, noise), reduce, 0 if server else None)
    return compose(problem, _scaled(oracle, guarded), *phases, shared=shared)


def _largest(problem: Problem, noise: float) -> Callable:
    """Return a function that measures the largest eigenvalue of a lower Hessian."""

    def local(key, x, y, z, memory, batch):
        del z
        _, lower_batch = by_level(batch)

        def product(v):
            _, (_, hessian) = products(problem.lower, x, y, lower_batch, v)
            return hessian

        vector, largest = memory.curvature
        if noise:
            flat = _trees.ravel(vector)
            stir = jax.random.uniform(key, flat.shape, flat.dtype, -1)
            stir = _trees.unravel(noise * math.sqrt(3 / flat.size) * stir, vector)
            vector = optax.tree.add(vector, stir)
        curvature = measure(product, Curvature(vector, largest))
        return curvature.largest, memory._replace(curvature=curvature)

    return local


def _scaled(oracle: Oracle, guarded: bool) -> Oracle:
    def init(x, y):
        z, memory = oracle.init(x, y)
        return z, Scaled(memory, unmeasured(y), jnp.zeros(()), jnp.zeros(()))

    def directions(key, x, y, z, memory, batch, shared):
        raw, state = oracle.directions(key, x, y, z, memory.oracle, batch)
        smoothness = jnp.maximum(shared, 0.98 * memory.smoothness)
        if guarded:
            smoothness = jnp.maximum(smoothness, memory.curvature.largest)
        first = jnp.where(memory.first > 0, memory.first, smoothness)
        d_x, *others = raw
        d_y, d_z = jax.tree.map(lambda d: _trees.times(1 / smoothness, d), others)
        return (d_x, d_y, d_z), Scaled(state, memory.curvature, smoothness, first)

    calls_x, calls_y, calls_z = oracle.calls
    calls_x += Calls(products=1)  # for the smoothness: once per step, as x moves
    return Oracle(init, directions, (calls_x, calls_y, calls_z), oracle.solution)
