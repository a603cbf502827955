"""Directions of y and z in units of the lower level's measured smoothness."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from dbojax._compose.compose import Phase, Shared, compose
from dbojax._helpers import _check, _trees
from dbojax._joined._derivatives import Curvature, measure, products, unmeasured
from dbojax.base import Algorithm, Calls, Oracle, Problem, State, by_level


class Scaled(NamedTuple):
    """State of the oracle at one node."""

    oracle: State  # of the unscaled directions
    curvature: Curvature  # of the node's own lower loss
    smoothness: jax.Array  # L
    first: jax.Array  # L in the first step
    along_z: Any = ()  # only in pickled states of 0.4.0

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
) -> Algorithm:
    """Compose a method whose directions of y and z are divided by the smoothness L.

    Args:
        problem: as in ``compose``.
        oracle: as in ``compose``.
        phases: as in ``compose``.
        participants: must be None.
        server: whether all nodes learn L at once. On a graph that takes n steps.
    """
    _check.minimization(problem, "A step size from the smoothness")
    _check.that(
        participants is None,
        "Adaptive step sizes need all nodes. Omit `participants`.",
    )
    shared = Shared(_largest(problem), jnp.max, 0 if server else None)
    return compose(problem, _scaled(oracle), *phases, shared=shared)


def _largest(problem: Problem) -> Callable:
    """Return a function that measures the largest eigenvalue of a lower Hessian."""

    def local(key, x, y, z, memory, batch):
        _, lower_batch = by_level(batch)

        def product(v):
            _, (_, hessian) = products(problem.lower, x, y, lower_batch, v)
            return hessian

        curvature = measure(product, memory.curvature)
        return curvature.largest, memory._replace(curvature=curvature)

    return local


def _scaled(oracle: Oracle) -> Oracle:
    def init(x, y):
        z, memory = oracle.init(x, y)
        zero = jnp.zeros(())
        return z, Scaled(memory, unmeasured(y), zero, zero)

    def directions(key, x, y, z, memory, batch, shared):
        raw, state = oracle.directions(key, x, y, z, memory.oracle, batch)
        smoothness = jnp.maximum(shared, 0.98 * memory.smoothness)
        # The shared value is several steps old, and L can grow tenfold meanwhile.
        smoothness = jnp.maximum(smoothness, memory.curvature.largest)
        first = jnp.where(memory.first > 0, memory.first, smoothness)
        d_x, *others = raw
        d_y, d_z = jax.tree.map(lambda d: _trees.times(1 / smoothness, d), others)
        memory = memory._replace(oracle=state, smoothness=smoothness, first=first)
        return (d_x, d_y, d_z), memory

    calls_x, calls_y, calls_z = oracle.calls
    calls_x += Calls(products=1)  # once per step, as x moves
    return Oracle(init, directions, (calls_x, calls_y, calls_z), oracle.solution)
