"""What a node measures for the step sizes of EF-SOBA+ and C²DFB+.

H is the Hessian of g in y, and S a diagonal preconditioner that equilibrates it: the
rows of S H S have equal norms (Bradley and Murray, 2011, arXiv:1110.2805).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _trees
from dbojax._derivatives import products
from dbojax.base import Calls, Compressor, Problem, Tree, by_level
from dbojax.compressors import direct
from dbojax.compressors._kernels import uniform

CALLS = Calls(products=3)
_WIDEST = 48.0  # logarithm of the largest ratio between entries of S²


class Curvatures(NamedTuple):
    """Rayleigh quotients of S H S."""

    largest: jax.Array  # L, by power iteration
    y: jax.Array  # along the velocity of y; 0 in odd steps
    z: jax.Array  # the same for z; 0 in even steps


class Values(NamedTuple):
    """The upper loss, and the residuals of y and z as inner products with z."""

    upper: jax.Array  # f
    y: jax.Array  # z·∇g, which is f(x, y) - F(x) to first order
    z: jax.Array  # z·(Hz - ∇f)
    slope: jax.Array  # z·∇f


def inner(a: Tree, b: Tree) -> jax.Array:
    """Return the inner product of two trees, in the default dtype."""
    return jnp.asarray(optax.tree.vdot(*_trees.widened((a, b))), float)


def direction_of(v: Tree) -> Tree:
    """Return v with norm 1, or zero. No square overflows."""
    largest = jnp.stack([_trees.magnitude(a) for a in jax.tree.leaves(v)]).max()
    v = _trees.scaled(1 / largest, v)
    return _trees.scaled(1 / jnp.maximum(_trees.norm(v), 1), v)


def preconditioner(log_norms: Tree) -> Tree:
    """Return S from the logarithms of its inverse square."""
    return jax.tree.map(lambda a: jnp.exp(-a / 2), log_norms)


def equilibrated(log_norms: Tree, change: Tree) -> Tree:
    """Add a change to the logarithms of 1 / S², and keep the mean of 1 / S² at 1."""
    new = optax.tree.add(log_norms, change)
    mean = optax.tree.sum(jax.tree.map(jnp.exp, new)) / _trees.size(new)
    new = jax.tree.map(lambda a: jnp.maximum(a - jnp.log(mean), -_WIDEST), new)
    return optax.tree.cast_like(new, log_norms)


def values(problem: Problem, x: Tree, y: Tree, z: Tree, d: Any, batch: Tree) -> Values:
    """Return the values at a point, given its directions ``d`` of y and z."""
    f, f_y = jax.value_and_grad(problem.upper, 1)(x, y, by_level(batch)[0])
    return Values(jnp.asarray(f, float), inner(z, d[0]), inner(z, d[1]), inner(z, f_y))


def curvatures(
    problem: Problem,
    key: jax.Array,
    x: Tree,
    y: Tree,
    batch: Tree,
    log_norms: Tree,
    power: Tree,
    velocities: Sequence[Tree],
    weight: jax.Array,
    step: jax.Array,
) -> tuple[Curvatures, Tree, Tree]:
    """Multiply S H S with a random probe, the power iteration's vector and velocities.

    Returns:
        The curvatures; the change of ``log_norms`` for a probe of this ``weight``;
        and the next vector of the power iteration.
    """
    scales = preconditioner(log_norms)

    def product(v: Tree) -> Tree:
        v = optax.tree.mul(scales, v)
        length = _trees.norm(v) if _trees.eps(y) > 1e-4 else 1  # for half precision
        tangent = _trees.scaled(1 / jnp.where(length > 0, length, 1), v)
        at = x, y, by_level(batch)[1], optax.tree.cast_like(tangent, y)
        _, (_, image) = products(problem.lower, *at)
        return _trees.scaled(length, optax.tree.mul(scales, image))

    def signs(key: jax.Array, like: jax.Array) -> jax.Array:
        return jnp.where(uniform(key, like.shape, like.dtype) < 0.5, -1, 1 + 0 * like)

    keys = optax.tree.split_key_like(key, scales)
    probed = direction_of(product(jax.tree.map(signs, keys, scales)))
    # Without the probe, the iteration is blind to an eigenvalue that grows later.
    mixed = _trees.scaled(jnp.copysign(0.5, inner(probed, power)), probed)
    start = optax.tree.add(power, mixed)
    image = product(start)
    power, even = direction_of(image), step % 2 == 0
    largest = inner(power, image) / jnp.maximum(_trees.norm(start), 0.5)
    v = direction_of(optax.tree.div(optax.tree.where(even, *velocities), scales))
    along = inner(v, product(v))
    found = Curvatures(largest.astype(float), along * even, along * ~even)

    def change(a: jax.Array) -> jax.Array:
        excess = jnp.square(math.sqrt(_trees.size(y)) * a) - 1
        return jnp.log1p(_trees.times(weight, excess))

    return found, jax.tree.map(change, probed), power


def contraction(compressor: Compressor | None, like: Tree) -> jax.Array:
    """Measure the share of a flat or a heavy-tailed vector that a message delivers.

    A declared ``delta`` is a worst case, and often a hundred times smaller.
    """
    if compressor is None or not _trees.size(like):
        return jnp.ones(())
    key, like = jax.random.key(0), _trees.wide_shapes(like)

    def delivered(v: jax.Array) -> jax.Array:
        sent = direct.roundtrip(compressor)(key, _trees.unravel(v, like), like)
        return 1 - jnp.sum((_trees.ravel(sent) - v) ** 2) / jnp.sum(v**2)

    noise = 2 * uniform(key, (_trees.size(like),), jnp.float32) - 1
    signs = jnp.where(noise < 0, -1, 1 + 0 * noise)
    heavy = signs * jnp.log(jnp.maximum(jnp.abs(noise), 1e-9) / 2) ** 2
    least = jax.vmap(delivered)(jnp.stack([signs, heavy])).min()
    return jnp.clip(least, 1 / _trees.size(like), 1).astype(float)
