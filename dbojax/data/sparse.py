"""Sparse rows that objectives multiply like a dense matrix."""

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True, eq=False)
class SparseRows:
    """A sparse matrix in coordinate format, as the ``inputs`` of :class:`Samples`.

    The entries are sorted by row. The arrays may have leading axes of nodes or rounds;
    the methods take the matrix of one node. Nodes with fewer entries are padded with
    entries in row ``m``, which is ignored.

    Examples:
        >>> import scipy.sparse
        >>> matrix = scipy.sparse.csr_array([[0.0, 2.0], [0.0, 0.0], [3.0, 4.0]])
        >>> stacked = SparseRows.stack([matrix, matrix[:1]])
        >>> stacked.shape
        (2, 3, 2)
        >>> jax.vmap(lambda rows: rows @ jnp.ones(2))(stacked).tolist()
        [[2.0, 0.0, 7.0], [2.0, 0.0, 0.0]]
    """

    rows: jax.Array  # (entries,), int32, ascending
    columns: jax.Array  # (entries,), int32
    values: jax.Array  # (entries,)
    m: int = dataclasses.field(metadata={"static": True})  # number of rows
    d: int = dataclasses.field(metadata={"static": True})  # number of columns
    longest: int = dataclasses.field(metadata={"static": True})  # entries of one row
    # Pairs (t, e): beyond the first t of each row, a node has at most e entries.
    excess: tuple[tuple[int, int], ...] = dataclasses.field(
        default=(), metadata={"static": True}
    )

    @classmethod
    def stack(cls, matrices: Sequence[Any]) -> SparseRows:
        """Stack one SciPy matrix per node; missing rows are zero."""
        matrices = [matrix.tocsr() for matrix in matrices]
        m = max(1, *(matrix.shape[0] for matrix in matrices))
        shape = len(matrices), max(1, *(matrix.nnz for matrix in matrices))
        rows, columns = np.full(shape, m, np.int32), np.zeros(shape, np.int32)
        values, longest = np.zeros(shape, jnp.result_type(float)), 1
        for node, matrix in enumerate(matrices):
            lengths = np.diff(matrix.indptr)
            rows[node, : matrix.nnz] = np.repeat(np.arange(len(lengths)), lengths)
            columns[node, : matrix.nnz] = matrix.indices
            values[node, : matrix.nnz] = matrix.data
            longest = int(lengths.max(initial=longest))
        rows, columns, values = map(jnp.asarray, (rows, columns, values))
        excess = tuple(
            (t, int(max((np.diff(a.indptr) - t).clip(0).sum() for a in matrices)))
            for t in np.unique(np.geomspace(1, longest, 24, dtype=int)).tolist()
        )
        return cls(rows, columns, values, m, matrices[0].shape[1], longest, excess)

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the dense matrix, with leading axes."""
        return (*self.values.shape[:-1], self.m, self.d)

    def __matmul__(self, y: jax.Array) -> jax.Array:
        """Multiply by ``y`` of shape ``(d, ...)``, in time linear in the nonzeros."""
        weights = jnp.expand_dims(self.values, range(1, y.ndim))
        terms = weights * jnp.asarray(y)[self.columns]
        return jax.ops.segment_sum(terms, self.rows, self.m, indices_are_sorted=True)

    def take(self, indices: jax.Array) -> SparseRows:
        """Return a minibatch of distinct rows, with room for as many of the longest."""
        [m] = indices.shape
        first, end = jnp.searchsorted(self.rows, jnp.stack([indices, indices + 1]))
        ends, bounds = jnp.cumsum(end - first), (m * t + e for t, e in self.excess)
        slots = jnp.arange(min(m * self.longest, len(self.values), *bounds))
        rows = jnp.zeros(len(slots), jnp.int32).at[ends].add(1, mode="drop")
        rows = jnp.cumsum(rows, dtype=jnp.int32)
        used = rows < m
        entries = jnp.where(used, slots + (end - ends)[jnp.minimum(rows, m - 1)], 0)
        values = jnp.where(used, self.values[entries], 0)
        return dataclasses.replace(
            self, rows=rows, columns=self.columns[entries], values=values, m=m
        )

    def todense(self) -> jax.Array:
        """Return the dense matrix ``(m, d)``."""
        zeros = jnp.zeros((self.m, self.d), self.values.dtype)
        return zeros.at[self.rows, self.columns].add(self.values, mode="drop")
