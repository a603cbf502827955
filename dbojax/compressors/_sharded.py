"""Messages of a model whose leaves are sharded along further axes of the mesh."""

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp

from dbojax._helpers import _trees
from dbojax._helpers._memory import needs_buckets
from dbojax.base import Compressor, Tree
from dbojax.compressors._chunking import Cut, chunking_of
from dbojax.nodes import axis


def on_shards(compressor: Compressor, stacked: Tree) -> Compressor:
    """Return a compressor with the same decoded values, for the mesh of these values.

    If the mesh has further axes, each device along them then encodes and decodes only
    its share of the blocks. One vector of all entries would lie on each of them.
    """
    like, chunking = _trees.wide_shapes(axis.one(stacked)), chunking_of(compressor)
    if not (chunking and needs_buckets(like) and (names := axis.other_axes(stacked))):
        return compressor
    size = _trees.size(like)
    if (block := chunking.block(size)) == 1:
        return compressor
    mesh: Any = axis.mesh_of(stacked)
    n = math.prod(mesh.shape[name] for name in names)
    length = block * _trees.ceil_div(size, n * block)
    return chunking.at(_Shards(like, n, length, block, mesh, names)).whole


@dataclasses.dataclass(frozen=True)
class _Shards(Cut):
    """A cut that gives each chunk an equal share of the blocks within each leaf.

    The remaining entries form whole blocks, too, and come last.
    """

    block: int
    mesh: Any
    names: tuple[str, ...]

    def _within(self) -> list[tuple[int, int]]:
        """Return for each leaf its first shared entry, and the length of a share."""
        found = []
        for start, stop in _trees.spans(self.like):
            first = min(-start % self.block, stop - start)
            blocks = (stop - start - first) // (self.n * self.block)
            found.append((first, blocks * self.block))
        return found

    def _placed(self, array: jax.Array, sharded: bool = True) -> jax.Array:
        mesh = jax.sharding.get_abstract_mesh() if axis.is_mapped() else self.mesh
        spec = jax.P(self.names) if sharded else jax.P()
        return jax.lax.with_sharding_constraint(array, jax.NamedSharding(mesh, spec))

    def used(self, number: jax.Array, size: int) -> jax.Array:
        shared = sum(length for _, length in self._within())
        return shared + jnp.maximum(
            size - self.n * shared - number * (self.length - shared), 0
        )

    def chunks(self, tree: Tree) -> jax.Array:
        shares, others = [], []
        for leaf, (first, length) in zip(
            jax.tree.leaves(tree), self._within(), strict=True
        ):
            flat = self._placed(leaf, bool(length)).ravel()
            head, share, tail = jnp.split(flat, [first, first + self.n * length])
            shares.append(self._placed(share.reshape(self.n, length)))
            others += [self._placed(head, False), self._placed(tail, False)]
        rest = jnp.pad(jnp.concatenate(others), (0, self.n * self.length - self.size))
        rest = rest.reshape(self.n, rest.size // self.n)
        return self._placed(jnp.concatenate([*shares, rest], 1))

    def tree(self, chunks: jax.Array) -> Tree:
        firsts, lengths = zip(*self._within(), strict=True)
        sizes = *lengths, self.length - sum(lengths)
        *shares, rest = jax.lax.split(self._placed(chunks), sizes, 1)
        rest, leaves, done = self._placed(rest, False).ravel(), [], 0
        for like, first, share in zip(
            jax.tree.leaves(self.like), firsts, shares, strict=True
        ):
            others = rest[done : (done := done + like.size - share.size)]
            flat = others
            if share.size:
                flat = jnp.pad(share.ravel(), (first, others.size - first))
                places = jnp.arange(others.size)
                places += share.size * (places >= first)
                flat = self._placed(flat).at[places].set(others, unique_indices=True)
            leaves.append(self._placed(flat.reshape(like.shape), bool(share.size)))
        return _trees.shaped(leaves, self.like)
