"""A few numbers in place of whole variables, for nodes in different processes.

Within one process, they leave the computation as it is, except for large replicas.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _trees
from dbojax._helpers._hashing import hashed
from dbojax.base import Tree
from dbojax.nodes import axis, routes

# A prime, so that the column of a matrix is spread over all numbers. A norm then has
# a standard deviation of about 1 / sqrt(2 * 127), or 6 %.
_SKETCH = 127
_LARGE = 2**20  # entries of a replica whose mean over a mesh would cost much memory
_FEW_DEVICES = 8  # with more, sums around a ring send less than all to all


def is_remote(tree: Tree) -> bool:
    """Return whether the nodes of a stacked tree lie in several processes."""
    mesh = axis.mesh_of(tree)
    return mesh is not None and routes.spans_processes(mesh)


def sketch(tree: Tree, equal: bool = False) -> Tree:
    """Map each node's value linearly to a short vector of about the same norm.

    This is the count sketch of Charikar, Chen and Farach-Colton (2002), with fixed
    signs. Only metrics may depend on it. If the rows are ``equal`` by construction,
    one number confirms that.
    """
    length = 1 if equal else _SKETCH

    def of_leaf(number: int, leaf: jax.Array) -> jax.Array:
        flat = _trees.widened(jnp.where(jnp.isinf(leaf), 0, leaf)).ravel()
        signed = jnp.where(_words(number, flat.size) >> 31, flat, -flat)
        rows, rest = jnp.split(signed, [flat.size - flat.size % length])
        rows, rest = rows.reshape(-1, length), jnp.pad(rest, (0, length - rest.size))
        sums = jnp.dot(jnp.ones(len(rows), rows.dtype), rows, precision="highest")
        return jnp.roll(sums + rest, number)  # or small leaves would share numbers

    def of_node(v: Tree) -> Tree:
        return sum(of_leaf(*pair) for pair in enumerate(jax.tree.leaves(v)))

    def along_ones(v: Tree) -> Tree:  # a reshape would gather a sharded leaf
        leaves = jax.tree.leaves(_trees.widened(v))
        return sum(jnp.where(jnp.isinf(a), 0, a).sum() for a in leaves) / size**0.5

    size = _trees.size(axis.one(tree))
    if equal and size > _LARGE and axis.mesh_of(tree) is not None:
        return axis.vmap(along_ones)(tree)
    if not is_remote(tree) or size <= length:
        return tree
    return axis.vmap(of_node)(tree)


def pooled(tree: Tree) -> Tree:
    """Send small stacked values in one collective, so that their means need none."""
    if not is_remote(tree) or axis.is_mapped() or axis.devices(tree) > _FEW_DEVICES:
        return tree
    return axis.gather(tree)


def counted_mean(rows: Tree, present: Any) -> Tree:
    """Return the mean of a metric, without the absent nodes where it is not finite."""
    if present is None or not jax.tree.leaves(rows):
        return axis.node_mean(rows)
    counts = present | jax.vmap(_trees.finite)(rows)
    kept = _trees.where(counts, rows, jax.tree.map(jnp.zeros_like, rows))
    mean, share = axis.node_mean((kept, counts.astype(float)))
    return _trees.scaled(1 / share, mean)


def unless_equal(send: Callable, keep: Callable, tree: Tree) -> Tree:
    """Return ``send(tree)``, or ``keep(tree)`` if all nodes have the same checksums.

    Initial values are usually equal, and need not cross a slow link.
    """

    def checksums(v: Tree) -> jax.Array:
        sums = jnp.zeros(2, jnp.uint32)
        for number, leaf in enumerate(jax.tree.leaves(v)):
            bits = _trees.widened(leaf).ravel().view(jnp.uint32)
            seed = jnp.stack([_words(2 * number + k, bits.size) for k in range(2)])
            words = jnp.stack([hashed(seed, bits), hashed(seed[::-1], bits)])
            sums += words.sum(1, dtype=jnp.uint32)
        return sums

    def chosen(tree: Tree) -> Tree:
        sums = axis.gather(axis.vmap(checksums)(tree))
        return jax.lax.cond((sums == sums[:1]).all(), keep, send, tree)

    if not is_remote(tree) or _trees.size(axis.one(tree)) <= _SKETCH:
        return send(tree)
    return jax.jit(chosen)(tree)


def common_mean(rows: Tree) -> Tree:
    """Return the mean of rows that are often equal, or of the one row of a server."""
    if not is_remote(rows) or axis.count(rows) % axis.devices(rows):
        return axis.node_mean(rows)
    return _mean_unless_equal(rows)


@jax.jit
def _mean_unless_equal(rows: Tree) -> Tree:
    return unless_equal(axis.node_mean, axis.first, rows)


def _words(number: int, size: int) -> jax.Array:
    """Return fixed random words for the entries of a leaf."""
    seed = np.random.SeedSequence(number).generate_state(2)
    return hashed(jnp.asarray(seed), jax.lax.iota(jnp.uint32, size))
