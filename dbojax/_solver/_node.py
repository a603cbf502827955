"""What one node computes from its own data."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _trees
from dbojax._joined import _derivatives
from dbojax._tracing import detached
from dbojax.base import Problem, Tree, by_level, has_lower
from dbojax.hypergradients._local import row_norms

# A flat vector at the server: short ones in NumPy's float64, long ones on the devices.
Vector = Any

_ENTRIES = 2**19  # of the intermediate values of all columns that are computed at once


class Values(NamedTuple):
    """Both objectives, their gradients in y, and the curvature of g."""

    f: Any
    g: Any
    f_y: Vector
    g_y: Vector
    curvature: Vector  # upper triangle of the Hessian H, or estimates of its row norms


class Node(NamedTuple):
    """The answers of one node, as functions of its batch and of flat vectors."""

    problem: Problem
    x: Tree  # gives shapes and dtypes
    y: Tree

    @property
    def lower(self) -> Callable:
        """The lower level on flat vectors, for its derivatives."""
        return self.g

    def f(self, x: Vector, y: Vector, batch: Tree) -> jax.Array:
        """Return the upper objective."""
        x, y = _trees.unravel(x, self.x), _trees.unravel(y, self.y)
        return self.problem.upper(x, y, by_level(batch)[0])

    def g(self, x: Vector, y: Vector, batch: Tree) -> jax.Array:
        """Return the lower objective; 0 if a solver takes its place."""
        if not has_lower(self.problem):
            return jnp.zeros(())
        x, y = _trees.unravel(x, self.x), _trees.unravel(y, self.y)
        return self.problem.lower(x, y, by_level(batch)[1])

    def values(self, batch: Tree, x: Vector, y: Vector, scale: Vector = None) -> Values:
        """Return values with H; given a scale S, with the row norms of S H S."""
        f, f_y = jax.value_and_grad(self.f, 1)(x, y, batch)
        g, pull = jax.vjp(lambda y: self.g(x, y, batch), y)
        product = _derivatives.hessian_in_y(self.g, x, y, batch)
        if scale is None:
            curvature = matrix(product, y, pull)[np.triu_indices(y.size)]
        else:
            curvature = row_norms(product, scale)
        return Values(f, g, f_y, pull(jnp.ones_like(g))[0], curvature)

    def products(self, batch: Tree, x: Vector, y: Vector, *vectors: Vector) -> tuple:
        """Return the products of H with some vectors."""
        return tuple(map(_derivatives.hessian_in_y(self.lower, x, y, batch), vectors))

    def hypergradient(self, batch: Tree, x: Vector, y: Vector, z: Vector) -> Vector:
        """Return the gradient in x of f - z · ∇g."""
        _, (mixed, _) = _derivatives.products(self.lower, x, y, batch, z)
        return jax.grad(self.f)(x, y, batch) - mixed

    def detachment(self, batch: Tree, x: Vector, y: Vector) -> jax.Array:
        """Return the `detached.excess` of g."""
        return detached.excess(lambda y: self.g(x, y, batch), y)


def matrix(product: Callable, y: jax.Array, stored: Tree) -> jax.Array:
    """Return the products with all unit vectors; each needs memory like ``stored``."""
    entries = sum(map(np.size, jax.tree.leaves(stored)))
    blocks = _trees.ceil_div(y.size, max(_ENTRIES // max(entries, 1), 1))
    width = _trees.ceil_div(y.size, blocks)
    basis = jnp.eye(blocks * width, y.size, dtype=y.dtype).reshape(blocks, width, -1)
    rows = jax.lax.map(functools.partial(_trees.by_row, product), basis)
    return rows.reshape(-1, y.size)[: y.size]
