"""The product of mixing weights and stacked values, on one device.

A table ``(n, K)`` lists each node, and then its neighbors. Its rows are as long as the
largest degree requires, and unused slots repeat the node. No sum depends on the order
in which an accelerator's threads finish.
"""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _trees

_FEW_NODES = 64  # up to here, a dense matrix product is cheap
_SEGMENT = 8  # slots of a hub that are added in one pass


def lengths(table: np.ndarray) -> np.ndarray:
    """Return the number of slots of each row, up to its last neighbor."""
    used = table != table[:, :1]
    used[:, 0] = True
    return table.shape[1] - used[:, ::-1].argmax(1)


def has_hubs(table: Any) -> bool:
    """Return whether most slots of a large table are unused."""
    if not isinstance(table, np.ndarray) or len(table) <= _FEW_NODES:
        return False
    used = lengths(table)
    return used.max() > 2 * math.ceil(used.mean())


def stored(weights: Any) -> Any:
    """Return computed weights so that a CPU does not recompute them for each entry."""
    is_cheap = isinstance(weights, np.ndarray) or len(weights) <= _FEW_NODES
    return weights if is_cheap else _trees.opaque(weights)


@jax.jit  # a step mixes many arrays of one shape, and `run` traces it in each call
def weighted_sum(v: jax.Array, table: jax.Array, weights: jax.Array) -> jax.Array:
    """Return the sum of ``weights[:, k] * v[table[:, k]]`` over all slots."""
    n, slots = table.shape
    flat = v.reshape(n, -1)
    if n <= _FEW_NODES and slots > max(3, n / 4):
        # On CPU a matrix product is faster for few nodes with many neighbors.
        w = jnp.zeros((n, n), v.dtype)
        w = w.at[np.arange(n)[:, None], table].add(weights)
        return jnp.dot(w, flat, precision="highest").reshape(v.shape)

    def add(k, total):
        return total + weights[:, k, None] * flat[table[:, k]]

    total = weights[:, :1] * flat  # slot 0 is the node itself
    if slots > 32:
        loop = functools.partial(jax.lax.fori_loop, 1, slots, add, total)
        # A GPU would read and write the total for each slot.
        fused = functools.partial(loop, unroll=min(slots - 1, 64))
        return jax.lax.platform_dependent(cuda=fused, default=loop).reshape(v.shape)
    for k in range(1, slots):
        total = add(k, total)
    return total.reshape(v.shape)


@jax.jit  # as above
def weighted_differences(
    v: jax.Array, table: jax.Array, weights: jax.Array, own: jax.Array
) -> jax.Array:
    """Return the sum of ``weights[:, k] * (v[table[:, k]] - own)``; v is ``(n, d)``."""
    terms = (
        weights[:, k, None] * _trees.difference(v[table[:, k]], own)
        for k in range(1, table.shape[1])
    )
    return functools.reduce(jnp.add, terms)


class Segments(NamedTuple):
    """A table and its weights without most of the unused slots."""

    heads: list  # the first slots of all rows, and their weights
    tails: list  # segments of the other slots; each begins with its node
    pairs: list[np.ndarray]  # for each pass, the segments that are added, (2, count)
    totals: np.ndarray  # (n,), the first segment of each node; out of range if none


def segmented(table: np.ndarray, weights_of: Callable[[Any], Any]) -> Segments:
    """Give all nodes the slots of a mean node, and cut longer rows into segments.

    ``weights_of`` returns the weights for an index of the table.
    """
    used = lengths(table)
    width = min(math.ceil(used.mean()), 2 * _SEGMENT)
    counts = -(-np.maximum(used - width, 0) // _SEGMENT)
    owners = np.repeat(np.arange(len(table)), counts)[:, None]
    starts = counts.cumsum() - counts
    ranks = np.arange(len(owners)) - starts[owners[:, 0]]
    slots = width + _SEGMENT * ranks[:, None] + np.arange(_SEGMENT)
    # Slot 0 is the node itself, whose difference is zero.
    slots = np.pad(np.where(slots < used[owners], slots, 0), ((0, 0), (1, 0)))
    rows = [np.arange(len(table)).repeat(width), owners.repeat(1 + _SEGMENT)]
    columns = [np.tile(np.arange(width), len(table)), slots.ravel()]
    index, end = (np.concatenate(rows), np.concatenate(columns)), len(table) * width
    both = table[index], stored(weights_of(index))
    heads = [a[:end].reshape(-1, width) for a in both]
    tails = [a[end:].reshape(slots.shape) for a in both]
    strides = (2**k for k in range(int(counts.max() - 1).bit_length()))
    pairs = [np.flatnonzero(ranks % (2 * s) == s) - np.c_[[s, 0]] for s in strides]
    return Segments(heads, tails, pairs, np.where(counts > 0, starts, len(owners)))


@jax.jit  # as above
def by_segments(v: jax.Array, segments: Segments) -> jax.Array:
    """Return `weighted_differences` of a whole table, for any shape of v."""
    flat = v.reshape(len(v), -1)

    def summed(part: list, own: jax.Array) -> jax.Array:
        table, weights = part
        return weighted_differences(flat, table, weights.astype(v.dtype), own)

    sums = summed(segments.tails, flat[segments.tails[0][:, 0]])
    for first, second in segments.pairs:
        sums = sums.at[first].add(sums[second], unique_indices=True)
    rest = sums.at[segments.totals].get(mode="fill", fill_value=0)
    return (summed(segments.heads, flat) + rest).reshape(v.shape)
