"""Buckets and barriers, which bound the temporary memory of a step."""

from __future__ import annotations

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.core import Tracer

from dbojax._helpers import _trees
from dbojax.base import Tree

# Entries of a bucket. On a CPU it fits into the cache; elsewhere it fills the device.
_CPU_BUCKET, _BUCKET = 2**15, 2**23
_FEW_BUCKETS = 4  # are not worth a loop
_LARGE = 2**25  # entries of a variable from which memory counts more than compile time


def is_large(tree: Tree) -> bool:
    """Return whether one node's variable is large enough to save its memory."""
    return _trees.size(tree) >= _LARGE


def needs_buckets(tree: Tree) -> bool:
    """Return whether `in_buckets` loops over so many entries, at least on a CPU."""
    return _trees.size(tree) > _FEW_BUCKETS * _CPU_BUCKET


def in_buckets(f: Callable[..., Tree], *rows: jax.Array) -> Tree:
    """Return ``f(*rows)`` for a function that treats each row by itself.

    The first array is a matrix. A result of its shape and dtype takes its memory.
    """
    if not needs_buckets(rows[0]):
        return f(*rows)
    cpu, other = (functools.partial(_in_turn, f, n) for n in (_CPU_BUCKET, _BUCKET))
    return jax.lax.platform_dependent(*rows, cpu=cpu, default=other)


def _in_turn(f: Callable, entries: int, first: jax.Array, *others: jax.Array) -> Tree:
    count = min(len(first), _trees.ceil_div(first.size, entries))
    if count <= _FEW_BUCKETS:
        return f(first, *others)
    f, length = jax.jit(f, inline=True), _trees.ceil_div(len(first), count)
    like = f.eval_shape(*(a[:length] for a in (first, *others)))
    in_place = isinstance(like, jax.ShapeDtypeStruct) and (
        (like.shape[1:], like.dtype) == (first.shape[1:], first.dtype)
    )
    read = functools.partial(jax.lax.dynamic_slice_in_dim, slice_size=length)
    write = functools.partial(jax.lax.dynamic_update_slice_in_dim, axis=0)

    def one(carry: tuple, start: jax.Array) -> tuple[tuple, None]:
        # Each bucket is read a turn ahead: fused with its reading, it would not be
        # vectorized. The last one may overlap the one before.
        results, bucket = carry
        new = f(bucket, *(read(a, start) for a in others))
        if in_place:
            is_new = jnp.arange(length, 0, -1, dtype=jnp.uint32) <= len(first) - start
            new = _trees.where(is_new, new, bucket)
        results = jax.tree.map(lambda a, b: write(a, b, start), results, new)
        return (results, read(results if in_place else first, start + length)), None

    def empty(a: jax.ShapeDtypeStruct) -> jax.Array:
        # A constant would take its memory from the start of the program.
        value = (first[0, 0] > 0).astype(a.dtype)
        return jnp.broadcast_to(value, (len(first), *a.shape[1:]))

    starts = jnp.arange(0, len(first), length, dtype=jnp.uint32)
    results = first if in_place else jax.tree.map(empty, like)
    return jax.lax.scan(one, (results, first[:length]), starts)[0][0]


def settled(variable: Tree, values: Tree) -> Tree:
    """Return ``values``, all of which are computed before any is read again.

    XLA may overwrite an array only if its other readers are known to come first.
    Otherwise it keeps a copy, on a CPU for most of the step. So pass the results of a
    stage together with the arrays that it has read and that the next one overwrites.
    Nothing happens unless ``variable``, that of one node, `is_large`.
    """
    if not is_large(variable):
        return values
    leaves, structure = jax.tree.flatten(values)
    traced = {
        i: leaf
        for i, leaf in enumerate(leaves)
        if isinstance(leaf, Tracer) and jnp.issubdtype(leaf.dtype, jnp.number)
    }
    traced = traced and _barrier(traced)
    return structure.unflatten(traced.get(i, leaf) for i, leaf in enumerate(leaves))


def unfused(f: Callable[[Tree], Tree], v: Tree, key: jax.Array | None = None) -> Tree:
    """Return `_trees.apart`, whose branch would copy a large result."""
    return settled(v, f(v)) if is_large(v) else _trees.apart(f, v, key)


@jax.custom_jvp
def _barrier(arrays: Tree) -> Tree:
    def idle_loop(arrays: Tree) -> Tree:  # the compiler for CPUs removes barriers
        rounds, _ = _trees.opaque([0, 1])
        negated = functools.partial(jax.tree.map, jax.lax.neg)
        return jax.lax.fori_loop(0, rounds, lambda _, a: negated(a), arrays)

    other = jax.lax.optimization_barrier
    return jax.lax.platform_dependent(arrays, cpu=idle_loop, default=other)


_barrier.defjvp(lambda primals, tangents: (_barrier(*primals), *tangents))
