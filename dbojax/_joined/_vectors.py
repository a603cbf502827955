"""Memory-efficient flattening of a large pytree to one vector, and its inverse.

A TPU stores matrices in tiles, so it copies each leaf on the way to or from a vector.
Here it makes these copies one after the other. With ``ravel_pytree`` it holds them all.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import _joined
from dbojax._helpers import _trees
from dbojax.base import Tree


def vector_like(tree: Tree) -> jax.ShapeDtypeStruct:
    """Return shape and dtype of the vector of all leaves, which may be shapes."""
    dtype = jnp.result_type(*(leaf.dtype for leaf in jax.tree.leaves(tree)))
    return jax.ShapeDtypeStruct((_trees.size(tree),), dtype)


def join(tree: Tree) -> jax.Array:
    """Return all leaves as one vector, in the widest of their dtypes."""
    dtype = vector_like(tree).dtype
    leaves = [leaf.astype(dtype) for leaf in jax.tree.leaves(_joined.in_order(tree))]
    if len(leaves) == 1 or _trees.size(leaves) >= 2**32:  # offsets have 32 bits
        return _trees.ravel(leaves)
    return _join(leaves)


@jax.jit
def _join(leaves: list[jax.Array]) -> jax.Array:
    def in_turn(leaves):
        # `vmap` would map `lax.empty`, even if it maps none of the leaves.
        flat = jnp.zeros(_trees.size(leaves), leaves[0].dtype)
        for leaf, (start, _) in zip(leaves, _trees.spans(leaves), strict=True):
            flat, leaf = jax.lax.optimization_barrier((flat, leaf))
            part, own = leaf.ravel(), jax.typeof(flat).sharding
            if own.mesh.explicit_axes:  # of `jax.set_mesh`; both need the same type
                part = jax.sharding.reshard(part, own.spec)
            flat = jax.lax.dynamic_update_slice(flat, part, [np.uint32(start)])
        return flat

    def at_once(leaves):  # `jnp.concatenate` would copy many leaves twice
        return jax.lax.concatenate([leaf.ravel() for leaf in leaves], 0)

    return jax.lax.platform_dependent(leaves, tpu=in_turn, default=at_once)


def split(flat: jax.Array, like: Tree) -> Tree:
    """Undo :func:`join`; ``like`` gives shapes and dtypes, arrays or not."""
    leaves, structure = jax.tree.flatten(_joined.in_order(like))
    if len(leaves) == 1:
        return _trees.unravel(flat, like)
    shapes = tuple(jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in leaves)
    return _joined.like(like, structure.unflatten(_split(flat, shapes)))


@functools.partial(jax.jit, static_argnums=1)
def _split(flat: jax.Array, shapes: tuple[jax.ShapeDtypeStruct, ...]) -> tuple:
    def in_turn(flat):
        leaves = []
        for shape, (start, stop) in zip(shapes, _trees.spans(shapes), strict=True):
            # Otherwise the compiler turns the whole vector into a matrix first.
            part = jax.lax.optimization_barrier(flat[start:stop])
            flat, leaf = jax.lax.optimization_barrier(
                (flat, _trees.shaped([part], shape))
            )
            leaves.append(leaf)
        return tuple(leaves)

    def at_once(flat):
        sizes = tuple(shape.size for shape in shapes)
        return _trees.shaped(_joined.cut(flat, sizes), shapes)

    return jax.lax.platform_dependent(flat, tpu=in_turn, default=at_once)
