"""Compress and decompress in one operation, for nodes that share a device."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from dbojax import _joined
from dbojax._helpers import _check, _trees
from dbojax._helpers._traits import declare, declared
from dbojax.base import Compressor, Tree
from dbojax.compressors._chunking import Chunked, Cut, wrapping

# (key, v, like) -> decompress(compress(key, v), like)
Roundtrip = Callable[[jax.Array, Tree, Tree], Tree]


class _Direct(Compressor):
    """A compressor with attributes; `_replace` drops them, as it must."""


def with_roundtrip[C: Compressor](compressor: C, function: Roundtrip) -> C:
    """Give a compressor a faster way to its decoded result, without a payload.

    Channels call it when all nodes are on one device, where no message is sent. They
    still count the bytes of the payload that ``compress`` would make. The built-in
    sparsifiers and quantizers whose payloads are costly to pack have one.

    Args:
        compressor: is not modified.
        function: ``(key, v, like) -> tree``, which must equal
            ``decompress(compress(key, v), like)``.

    Examples:
        >>> half = dbo.Compressor(lambda key, v: v.astype(jnp.float16),
        ...                       lambda payload, like: payload.astype(like.dtype))
        >>> def rounded(key, v, like):
        ...     return jax.lax.reduce_precision(v, 5, 10).astype(like.dtype)
        >>> channel = dbo.channels.server(with_roundtrip(half, rounded))
        >>> v = jnp.ones((2, 3))
        >>> channel.send(jax.random.key(0), v, channel.init(v))[2].message
        6
    """
    _check.kind(compressor, Compressor, "compressor", "dbo.compressors.top_k(0.1)")
    _check.function(function, "function", "key", "v", "like")
    made: Any = (_Direct if type(compressor) is Compressor else type(compressor))(
        *compressor
    )
    vars(made).update(getattr(compressor, "__dict__", {}), roundtrip=function)
    return made


def is_direct(compressor: Compressor) -> bool:
    """Return whether a compressor has a roundtrip of its own."""
    return hasattr(compressor, "roundtrip")


def roundtrip(compressor: Compressor) -> Roundtrip:
    """Return the compressor's own roundtrip, or else the one through its payload."""

    def by_payload(key: jax.Array, v: Tree, like: Tree) -> Tree:
        return compressor.decompress(compressor.compress(key, v), like)

    return getattr(compressor, "roundtrip", _joined.marked(by_payload, compressor))


def without_payload(compressor: Compressor) -> Compressor:
    """Return a compressor with the same results, whose messages are already decoded."""
    compressor = for_joined(compressor)
    made = compressor._replace(
        compress=lambda key, v: roundtrip(compressor)(key, v, v),
        decompress=lambda decoded, like: decoded,
    )
    return _joined.marked(made)


def message_bytes(compressor: Compressor, like: Tree) -> int:
    """Return the size of the payload for one node's tree, which may be shapes."""
    key = jax.eval_shape(jax.random.key, 0)
    return _trees.nbytes(jax.eval_shape(compressor.compress, key, like))


def in_feedback(compressor: Compressor) -> Compressor:
    """Return the form of a compressor that error feedback uses; mostly itself."""
    first, second = (declared(function).in_feedback for function in compressor[:2])
    return first if first and first is second else compressor


def pass_feedback(inner: Compressor, made: Compressor, wrap: Callable) -> None:
    """Let error feedback replace a wrapper by ``wrap`` of the form of ``inner``."""
    if (own := in_feedback(inner)) is not inner:
        declare(made.compress, made.decompress, in_feedback=wrap(own))


def in_units(compressor: Compressor, units: Tree | None) -> Compressor:
    """Return a compressor of ``v / units``, for units that both ends of a link know."""
    compressor = for_joined(compressor)

    def compress(key: jax.Array, v: Tree) -> Tree:
        return compressor.compress(key, divided(v, units))

    def decompress(payload: Tree, like: Tree) -> Tree:
        return multiplied(compressor.decompress(payload, like), units)

    def direct(key: jax.Array, v: Tree, like: Tree) -> Tree:
        return multiplied(roundtrip(compressor)(key, divided(v, units), like), units)

    def chunked(inner: Any, cut: Cut) -> Chunked:
        def own(number: jax.Array) -> jax.Array:
            ones = jax.tree.map(jnp.ones_like, cut.like)
            chunk = cut.chunk(multiplied(ones, units), number)
            is_entry = jnp.arange(cut.length) < cut.size - number * cut.length
            return jnp.where(is_entry, chunk, 1)

        def compress(key: jax.Array, chunk: jax.Array, number: jax.Array) -> Tree:
            return inner.compress(key, divided(chunk, own(number)), number)

        return Chunked(
            in_units(inner.whole, units),
            lambda row, number: multiplied(inner.decompress(row, number), own(number)),
            inner.compress and compress,
        )

    made = Compressor(compress, decompress, compressor.delta, compressor.omega)
    declare(compress, decompress, has_scales=has_scales(compressor))
    pass_feedback(compressor, made, lambda own: in_units(own, units))
    return wrapping(compressor, derived(compressor, made, direct), chunked)


def for_joined(compressor: Compressor) -> Compressor:
    """Return a compressor that also takes joined variables, and shapes as ``like``."""

    def zeros(like: Tree) -> Tree:
        def array(a: Any) -> jax.Array:
            return jnp.zeros_like(a) if isinstance(a, jax.ShapeDtypeStruct) else a

        return jax.tree.map(array, _joined.split(like))

    def compress(key: jax.Array, v: Tree) -> Tree:
        return compressor.compress(key, _joined.split(v))

    def decompress(payload: Tree, like: Tree) -> Tree:
        return _joined.like(like, compressor.decompress(payload, zeros(like)))

    def direct(key: jax.Array, v: Tree, like: Tree) -> Tree:
        return _joined.like(
            like, roundtrip(compressor)(key, _joined.split(v), zeros(like))
        )

    if _joined.accepted(compressor):
        return compressor
    made = Compressor(compress, decompress, compressor.delta, compressor.omega)
    return _joined.marked(derived(compressor, made, direct))


def derived(inner: Compressor, made: Compressor, direct: Roundtrip) -> Compressor:
    """Give a wrapper a roundtrip and joined variables, as far as ``inner`` has them."""
    made = with_roundtrip(made, direct) if is_direct(inner) else made
    return _joined.marked(made, inner)


def has_scales(compressor: Compressor) -> bool:
    """Return whether a payload has floats, which are finite if its decoded value is."""
    return all(declared(function).has_scales for function in compressor[:2])


def divided(v: Tree, units: Tree | None) -> Tree:
    """Return ``v / units`` in the dtypes of v; None stands for 1."""
    if units is None:
        return v
    return jax.tree.map(lambda a, unit: a / unit.astype(a.dtype), v, units)


def multiplied(v: Tree, units: Tree | None) -> Tree:
    """Undo :func:`divided`."""
    if units is None:
        return v
    return jax.tree.map(lambda a, unit: a * unit.astype(a.dtype), v, units)
