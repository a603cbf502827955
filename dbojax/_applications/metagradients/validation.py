"""Check the data of a training run before it starts."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._applications.metagradients.batches import Sampled, Shuffled, Weighted
from dbojax._helpers import _trees
from dbojax._tracing.cache import jit
from dbojax.base import Tree
from dbojax.data import tables
from dbojax.data import validation as faults


class _Samples(NamedTuple):
    """Samples that a run trains on."""

    parts: list[tables.Part]  # the arrays, with a row for each sample
    structure: Any  # of the tree that holds the arrays
    positions: np.ndarray  # of the rows in the whole data set
    batch_size: int

    def batch(self, positions: Any, arrays: Sequence[Any]) -> Sampled:
        """Return a batch as the loss gets it."""
        return Sampled(positions, self.structure.unflatten(arrays))


class Data:
    """Data of a training run, with a check for text, dates and invalid labels.

    The check takes one pass over the data and a few evaluations of the loss. If the
    batches do not come from :func:`epochs`, only the first one is checked.
    """

    def __init__(
        self,
        loss: Callable[[Tree, Tree, Tree], jax.Array],
        batches: Callable[[int], Any],
    ):
        self.loss, self.batches = loss, batches
        self._is_checked = False

    def check(self, x: Tree, params: Tree) -> None:
        """Raise an error if the data would make the loss meaningless."""
        samples = None if self._is_checked else self._samples()
        if samples is not None:
            tables.check_numbers(samples.parts)
        if isinstance(self.loss, Weighted) and isinstance(self.batches, Shuffled):
            self.loss.check_rows(x, self.batches.parts)
        if samples is None:
            return
        # Inside `jax.grad` the arguments are tracers. This returns their values.
        x, params = jax.lax.stop_gradient((x, params))
        if _trees.is_traced((x, params)):
            return
        self._check_values(samples, x, params)
        self._is_checked = True

    def _check_values(self, samples: _Samples, x: Tree, params: Tree) -> None:
        """Check that the loss is finite and meaningful for all rows."""
        params = jax.tree.map(_moved, params)
        compiled = jit(self.loss)

        def loss(rows, arrays):
            batch = samples.batch(samples.positions[rows], arrays)
            return float(compiled(x, params, jax.tree.map(jnp.asarray, batch)))

        faults.check_values(samples.parts, samples.batch_size, loss)

    def large_column(self) -> str | None:
        """Name the largest column of the data, if it needs to be scaled."""
        samples = self._samples()
        return None if samples is None else tables.largest(samples.parts)

    def _samples(self) -> _Samples | None:
        """Return the samples to check: all from :func:`epochs`, or the first batch.

        Return None if the first batch has other leaves than arrays with a row for each
        sample.
        """
        batches = self.batches
        if isinstance(batches, Shuffled):
            every = np.arange(batches.size, dtype=np.int32)
            return _Samples(batches.parts, batches.structure, every, batches.batch_size)
        batch = batches(0)
        if not isinstance(batch, Sampled) or _trees.is_traced(batch):
            return None
        size = len(batch.index)
        leaves = jax.tree.leaves(batch.data, is_leaf=_is_sparse)
        if not all(_has_rows(leaf, size) for leaf in leaves):
            return None
        parts, structure = tables.read(batch.data, "batches(0).data")
        return _Samples(parts, structure, np.asarray(batch.index), size)


def _is_sparse(node: Any) -> bool:
    return hasattr(node, "todense")


def _has_rows(leaf: Any, size: int) -> bool:
    """Return whether a leaf is a dense array with a row for each sample.

    All of it must be on the devices of this process.
    """
    if not isinstance(leaf, np.ndarray | jax.Array) or _is_sparse(leaf):
        return False
    return leaf.shape[:1] == (size,) and getattr(leaf, "is_fully_addressable", True)


def _moved(leaf: Any) -> jax.Array:
    """Move parameters slightly: at zeros, all labels may have the same loss."""
    leaf = jnp.asarray(leaf)
    shift = np.linspace(-0.01, 0.01, leaf.size).reshape(leaf.shape)
    return leaf + shift.astype(leaf.dtype)
