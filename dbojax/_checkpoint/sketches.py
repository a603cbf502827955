"""Sketches of arrays: a few numbers whose distances estimate those of the arrays.

Unlike a digest, a sketch hardly changes with rounding, and not with the sharding.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np

from dbojax._helpers import _trees
from dbojax._tracing.fingerprint import named
from dbojax.base import Tree
from dbojax.nodes._sites import gather

_BLOCK, _PROJECTIONS = 2**15, 4  # part of the checkpoint format, like `_weights`
Sketch = list[float]  # random projections, and then the squared norm


def of(tree: Tree) -> list[Sketch]:
    """Return the sketch of each leaf. Processes that share a leaf all call this."""
    leaves = jax.tree.leaves(tree)
    sketches = list(map(_of_own_part, leaves))
    if shared := [i for i, leaf in enumerate(leaves) if _is_shared(leaf)]:
        totals = np.array(gather([sketches[i] for i in shared])).sum(0)
        for i, total in zip(shared, totals.tolist(), strict=True):
            sketches[i] = total
    return sketches


def by_name(tree: Tree) -> dict[str, Sketch]:
    """Return the sketches by the paths of their leaves."""
    return dict(zip(named(tree), of(tree), strict=True))


def length(sketch: Any) -> Any:
    """Estimate the norm of an array from its projections, which are linear in it."""
    return np.hypot.reduce(np.asarray(sketch)[..., :-1], -1) / _PROJECTIONS**0.5


@np.errstate(all="ignore")
def close(a: Any, b: Any, rtol: float) -> Any:
    """Return whether arrays agree within ``rtol`` of their norm; both broadcast."""
    a, b = np.asarray(a), np.asarray(b)
    return ~(length(a - b) > rtol * np.sqrt(a[..., -1]))


def all_close(a: Sequence[Sketch], b: Sequence[Sketch], rtol: float) -> bool:
    """Return whether two lists of arrays agree, in order."""
    return len(a) == len(b) and (not a or bool(close(a, b, rtol).all()))


def _is_shared(leaf: Any) -> bool:
    return not getattr(leaf, "is_fully_addressable", True)


@np.errstate(all="ignore")
def _of_own_part(leaf: Any) -> Sketch:
    total, memory = np.zeros(_PROJECTIONS + 1), np.empty(_BLOCK)
    for first, entries in _spans(leaf):
        for start in range(first - first % _BLOCK, first + entries.size, _BLOCK):
            own = entries[max(start - first, 0) : start + _BLOCK - first]
            block = memory[: own.size]  # allocating would take most of the time
            block[:] = own.real
            block[~np.isfinite(block)] = 0  # a missing cell must not hide the others
            weights = _weights()[:, max(first - start, 0) :][:, : block.size]
            signs = np.sign(_weights()[:, start // _BLOCK % _BLOCK])
            # Unlike `@`, these wait for no threads, which is slow on a busy host.
            total[:-1] += signs * np.einsum("ij,j", weights, block)
            total[-1] += np.einsum("j,j", block, block)
    return total.tolist()


def _spans(leaf: Any) -> Iterator[tuple[int, np.ndarray]]:
    """Yield this process's contiguous entries of an array, each with its flat index."""
    leaf = jax.random.key_data(leaf) if _trees.is_key(leaf) else leaf
    if not isinstance(leaf, jax.Array):
        yield 0, np.ravel(leaf)
        return
    for shard in leaf.addressable_shards:
        if shard.replica_id or not leaf.size:
            continue
        values = np.asarray(shard.data)  # on a CPU, this is no copy
        corner = np.array([part.start or 0 for part in shard.index], int)
        axis = max(np.flatnonzero(np.not_equal(values.shape, leaf.shape)), default=0)
        for row in np.ndindex(values.shape[:axis]):
            index = (*(corner[:axis] + row).astype(int), *corner[axis:])
            yield int(np.ravel_multi_index(index, leaf.shape)), values[row].ravel()


@functools.cache
def _weights() -> np.ndarray:
    # Only this generator draws the same numbers in every release of NumPy.
    return np.random.RandomState(0).standard_normal((_PROJECTIONS, _BLOCK))
