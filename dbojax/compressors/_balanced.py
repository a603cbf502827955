"""Scaling of the rows and columns of each leaf before it is compressed."""

from __future__ import annotations

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import _trees
from dbojax.base import Compressor, Payload, Tree
from dbojax.compressors.direct import roundtrip, with_roundtrip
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

    def compress(key, v):
        leaves, exponents = _scaled(v)
        flat = [each.ravel() for own in exponents for each in own]
        joined = jnp.concatenate([jnp.zeros(0, jnp.uint8), *flat])
        return _Balanced(joined, compressor.compress(key, leaves))

    def decompress(payload, like):
        shapes = _trees.wide_shapes(jax.tree.leaves(like))
        exponents = jax.eval_shape(_scaled, shapes)[1]
        leaves = compressor.decompress(payload.inner, shapes)
        return _restored(leaves, _trees.unravel(payload.exponents, exponents), like)

    def direct(key, v, like):
        leaves, exponents = _scaled(v)
        return _restored(roundtrip(compressor)(key, leaves, leaves), exponents, like)

    return with_roundtrip(Compressor(compress, decompress), direct)


def _scaled(v: Tree) -> tuple[list[jax.Array], list[list[jax.Array]]]:
    """Return the scaled leaves, and for each the exponents of its factors."""
    pairs = [_scaled_leaf(leaf) for leaf in jax.tree.leaves(v)]
    return [leaf for leaf, _ in pairs], [exponents for _, exponents in pairs]


@jax.jit  # leaves of equal shapes are traced once
def _scaled_leaf(leaf: jax.Array) -> tuple[jax.Array, list[jax.Array]]:
    leaf, exponents = leaf.astype(_trees.wide_dtype(leaf)), []
    longest = sorted(np.argsort(leaf.shape, kind="stable")[-2:])
    axes = [a for a in longest if leaf.size >= _SHARED_BY * leaf.shape[a] > _SHARED_BY]
    # One axis after the other, so that no scaled entry is far above the others.
    for axis in axes or [None]:
        others = tuple(a for a in range(leaf.ndim) if a != axis)
        exponents.append(_exponent(jnp.mean(leaf * leaf, others, keepdims=True)))
        leaf = leaf * _power(254 - exponents[-1], leaf)
    return leaf, exponents


def _restored(leaves: list[jax.Array], exponents: list, like: Tree) -> Tree:
    def restored(leaf, own):
        return functools.reduce(lambda a, e: a * _power(e, a), own[::-1], leaf)

    return _trees.shaped(list(map(restored, leaves, exponents)), like)


def _exponent(square: jax.Array) -> jax.Array:
    """Return the biased exponent of the square root: 63 to 191, also for 0 and NaN."""
    bits = jax.lax.bitcast_convert_type(square.astype(jnp.float32), jnp.uint32)
    return ((((bits >> 23) & 255) + 127) >> 1).astype(jnp.uint8)


def _power(exponent: jax.Array, like: jax.Array) -> jax.Array:
    bits = exponent.astype(jnp.uint32) << 23
    return jax.lax.bitcast_convert_type(bits, jnp.float32).astype(like.dtype)
