"""The problem of `check_method`, and its solution in NumPy.

Nodes differ in every term, their Hessians do not commute, and g is not quadratic. So a
part that takes a local quantity for a mean, or a derivative at the wrong point, fails.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax.base import Batch, Problem

X, Y = 6, 10  # entries


class Data(NamedTuple):
    """The coefficients of the objectives, stacked."""

    hessian: np.ndarray  # (n, Y, Y), with eigenvalues from 0.5 to 1.75
    coupling: np.ndarray  # (n, Y, X)
    shift: np.ndarray  # (n, Y)
    target: np.ndarray  # (n, Y)
    center: np.ndarray  # (n, X)


def _upper(x: jax.Array, y: jax.Array, own: Data) -> jax.Array:
    return jnp.sum((y - own.target) ** 2) / 2 + jnp.sum((x - own.center) ** 2) / 4


def _lower(x: jax.Array, y: jax.Array, own: Data) -> jax.Array:
    force = own.hessian @ y / 2 - own.coupling @ x - own.shift
    return y @ force + jnp.sum(jnp.sqrt(1 + y**2)) / 4


PROBLEM = Problem(_upper, _lower)


def drawn(n: int, seed: int) -> Data:
    """Draw skewed data, whose median is not their mean."""
    rng = np.random.default_rng(seed)
    axes = np.linalg.qr(rng.normal(size=(n, Y, Y)))[0]
    hessian = axes * rng.uniform(0.5, 1.75, (n, 1, Y)) @ axes.swapaxes(1, 2)
    common = np.linalg.qr(rng.normal(size=(Y, X)))[0]
    coupling = common + 0.1 * rng.normal(size=(n, Y, X))
    vectors = (
        rng.normal(size=size) + rng.exponential(size=(n, size)) - 1
        for size in (Y, Y, X)
    )
    return Data(hessian, coupling, *vectors)


def batch_of(data: Data) -> Batch:
    """Return a batch whose objectives are others if a method confuses its levels."""
    upper = data._replace(hessian=data.hessian / 2, coupling=-data.coupling)
    return Batch(upper, data._replace(target=-data.target, center=-data.center))


def pooled(data: Data) -> Data:
    """Return the one node whose gradients are the means of all."""
    return Data(*(field.mean(0, keepdims=True) for field in data))


def _solved(data: Data, y: np.ndarray, v: np.ndarray) -> np.ndarray:
    """Apply the inverse of each node's Hessian at y."""
    hessian = data.hessian + np.eye(Y) * (1 + y[:, None] ** 2) ** -1.5 / 4
    return np.linalg.solve(hessian, v[..., None])[..., 0]


def lower_solution(data: Data, x: np.ndarray) -> np.ndarray:
    """Return the minimizer of each node's g, by Newton's method."""
    y = np.zeros_like(data.shift)
    for _ in range(8):
        own = np.einsum("nij,nj->ni", data.hessian, y) + y / np.sqrt(1 + y**2) / 4
        y = y - _solved(data, y, own - data.coupling @ x - data.shift)
    return y


def upper_solution(data: Data) -> np.ndarray:
    """Return the best x if each node has its own y, by gradient descent."""
    x = np.zeros(X)
    for _ in range(150):
        y = lower_solution(data, x)
        z = _solved(data, y, y - data.target)
        each = (x - data.center) / 2 + np.einsum("nij,ni->nj", data.coupling, z)
        x = x - 0.3 * each.mean(0)
    return x
