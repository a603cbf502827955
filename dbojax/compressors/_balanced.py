"""Scaling of the rows and columns of each leaf before it is compressed."""

from __future__ import annotations

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import _joined, _trees, _vectors
from dbojax.base import Compressor, Payload, Tree
from dbojax.compressors.direct import for_joined, roundtrip, with_roundtrip
from dbojax.compressors.sparse import cached

_SHARED_BY = 16  # entries at least, so that an axis costs at most half a bit per entry


class _Balanced(NamedTuple):
    exponents: jax.Array  # uint8, of all factors, with the bias of float32
    inner: Payload


@cached
def balanced(compressor: Compressor) -> Compressor:
    """Divide each leaf by factors for its rows and columns, and compress the result.

    The factors are powers of two near the root mean squares, and take a byte each. The
    error of an entry is then proportional to the size of its row and column. Adam needs
    that: it divides by the size of each entry, including the noise from larger ones.
    Rows and columns are the two longest axes; a vector has one factor. The bounds of
    ``compressor`` hold for the scaled leaves only, so none is declared.
    """
    compressor = for_joined(compressor)

    def compress(key, v):
        leaves, exponents = _scaled(v)
        joined = _vectors.join([jnp.zeros(0, jnp.uint8), exponents])
        return _Balanced(joined, compressor.compress(key, leaves))

    def decompress(payload, like):
        shapes, exponents = jax.eval_shape(_scaled, _trees.wide_shapes(like))
        leaves = compressor.decompress(payload.inner, shapes)
        return _restored(leaves, _vectors.split(payload.exponents, exponents), like)

    def direct(key, v, like):
        leaves, exponents = _scaled(v)
        return _restored(roundtrip(compressor)(key, leaves, leaves), exponents, like)

    return _joined.marked(with_roundtrip(Compressor(compress, decompress), direct))


@jax.jit  # a step is traced several times
def _scaled(v: Tree) -> tuple[Tree, Tree]:
    """Return the scaled leaves, and for each the exponents of its factors."""
    leaves = v if _joined.is_joined(v) else jax.tree.leaves(v)
    return _joined.map_leaves(_scaled_leaf, leaves) if leaves else ([], [])


def _factor_shapes(leaf: jax.Array) -> list[tuple[int, ...]]:
    """Return the shapes of a leaf's factors, which broadcast against it."""
    longest = sorted(np.argsort(leaf.shape, kind="stable")[-2:])
    axes = [a for a in longest if leaf.size >= _SHARED_BY * leaf.shape[a] > _SHARED_BY]
    return [
        tuple(length if a == axis else 1 for a, length in enumerate(leaf.shape))
        for axis in axes or [None]
    ]


@jax.jit  # leaves of equal shapes are traced once
def _scaled_leaf(leaf: jax.Array) -> tuple[jax.Array, jax.Array]:
    leaf, exponents = leaf.astype(_trees.wide_dtype(leaf)), []
    # One axis after the other, so that no scaled entry is far above the others.
    for shape in _factor_shapes(leaf):
        others = tuple(a for a, length in enumerate(shape) if length == 1)
        exponents.append(_exponent(jnp.mean(leaf * leaf, others, keepdims=True)))
        leaf = leaf * _power(254 - exponents[-1], leaf)
    return leaf, _trees.ravel(exponents)


@jax.jit
def _restored_leaf(leaf: jax.Array, exponents: jax.Array) -> jax.Array:
    shapes = [jax.ShapeDtypeStruct(shape, np.uint8) for shape in _factor_shapes(leaf)]
    own = _trees.unravel(exponents, shapes)
    return functools.reduce(lambda a, e: a * _power(e, a), own[::-1], leaf)


def _restored(leaves: Tree, exponents: Tree, like: Tree) -> Tree:
    restored = _joined.map_leaves(_restored_leaf, leaves, exponents)
    return _trees.shaped(jax.tree.leaves(restored), like)


def _exponent(square: jax.Array) -> jax.Array:
    """Return the biased exponent of the square root: 63 to 191, also for 0 and NaN."""
    bits = jax.lax.bitcast_convert_type(square.astype(jnp.float32), jnp.uint32)
    return ((((bits >> 23) & 255) + 127) >> 1).astype(jnp.uint8)


def _power(exponent: jax.Array, like: jax.Array) -> jax.Array:
    bits = exponent.astype(jnp.uint32) << 23
    return jax.lax.bitcast_convert_type(bits, jnp.float32).astype(like.dtype)
