"""Sketches of arrays: a few numbers whose distances estimate those of the arrays.

Unlike a digest, a sketch hardly changes with rounding, and not with the sharding.
"""

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import numpy as np

from dbojax._helpers import _trees
from dbojax._tracing.fingerprint import named
from dbojax.base import Tree
from dbojax.nodes._sites import gather

# Part of the checkpoint format, like `_weights`.
_BLOCK, _PROJECTIONS, _BINS = 2**15, 4, 2**12
Sketch = list[float]  # random projections, and then the squared norm


def of(tree: Tree) -> list[Sketch]:
    """Return the sketch of each leaf. Processes that share a leaf all call this."""
    return [sketch.tolist() for sketch in _summed(_projected, tree)]


def binned(tree: Tree) -> list[np.ndarray]:
    """Return a count sketch of each leaf, which is too long to store.

    It keeps distances exactly up to 4096 entries, and beyond within about 1 %.
    """
    return _summed(_binned, tree)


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
def _summed(of_own_part: Callable[[Any], np.ndarray], tree: Tree) -> list[np.ndarray]:
    """Return a result for each leaf, summed over the processes that share it."""
    leaves = jax.tree.leaves(tree)
    results = list(map(of_own_part, leaves))
    if shared := [i for i, leaf in enumerate(leaves) if _is_shared(leaf)]:
        parts = zip(*gather([results[i].tolist() for i in shared]), strict=True)
        for i, of_all in zip(shared, parts, strict=True):
            results[i] = np.array(of_all).sum(0)
    return results


def _projected(leaf: Any) -> np.ndarray:
    total = np.zeros(_PROJECTIONS + 1)
    for _, block, weights, signs in _blocks(leaf):
        # Unlike `@`, these wait for no threads, which is slow on a busy host.
        total[:-1] += signs * np.einsum("ij,j", weights, block)
        total[-1] += np.einsum("j,j", block, block)
    return total


def _binned(leaf: Any) -> np.ndarray:
    total = np.zeros(min(_BINS, np.size(leaf)))
    for first, block, weights, signs in _blocks(leaf):
        bins = np.arange(first, first + block.size) % max(total.size, 1)
        total += signs[0] * np.bincount(bins, np.sign(weights[0]) * block, total.size)
    return total


def _blocks(leaf: Any) -> Iterator[tuple[int, np.ndarray, np.ndarray, np.ndarray]]:
    """Yield the flat index, entries, random weights and signs of our blocks."""
    memory = np.empty(_BLOCK)
    for first, entries in _spans(leaf):
        for start in range(first - first % _BLOCK, first + entries.size, _BLOCK):
            own = entries[max(start - first, 0) : start + _BLOCK - first]
            block = memory[: own.size]  # allocating would take most of the time
            block[:] = own.real
            block[~np.isfinite(block)] = 0  # a missing cell must not hide the others
            weights = _weights()[:, max(first - start, 0) :][:, : block.size]
            signs = np.sign(_weights()[:, start // _BLOCK % _BLOCK])
            yield max(first, start), block, weights, signs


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
