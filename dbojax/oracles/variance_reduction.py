"""Oracles with variance reduction: SABA and recursive momentum."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from dbojax._helpers import _check, _precision, _printing, _trees
from dbojax.base import (
    Batch,
    IndexedBatch,
    Oracle,
    Problem,
    State,
    Tree,
)
from dbojax.oracles._terms import (
    SOBA_CALLS,
    LowerTerms,
    UpperTerms,
    assemble,
    lower_terms,
    upper_terms,
)


class _Table(NamedTuple):
    """Terms of the directions for each sample of one level."""

    last: Tree  # (num, ...), from the sample's last draw; zero if it was never drawn
    mean: Tree  # of `last` over the node's samples, without padding
    rest: Tree  # rounding error of `mean`


class _SabaState(NamedTuple):
    """State of SABA at one node."""

    upper: _Table  # of UpperTerms
    lower: _Table  # of LowerTerms


@_printing.as_call
def saba(problem: Problem, num_upper: int, num_lower: int) -> Oracle:
    r"""Return the directions of :func:`soba` with variance reduction (SABA).

    For each sample j, let :math:`\phi_j` be its terms of the directions at the current
    point. A table stores their values :math:`T_j` from the last step that drew j, and
    the mean :math:`\bar T`. With S the distinct indices of a batch, the directions use

    .. math::
        \hat\phi = \frac1{|S|} \sum_{j \in S} (\phi_j - T_j) + \bar T, \qquad
        T_j \leftarrow \phi_j \ \text{for } j \in S.

    The directions are always unbiased, and their variance vanishes at the solution. On
    strongly convex problems, small constant steps converge linearly.

    Update x, y and z in one phase, and draw a new batch for every step. Each call
    updates both tables, so a batch that is used twice gives a biased estimate.

    Args:
        problem: the two objectives of one node. They must be means over the samples,
            which are axis 0 of every leaf of the data. They are called with one sample
            at a time.
        num_upper: number of samples for f at each node, padding included.
        num_lower: number of samples for g at each node, padding included.

    Returns:
        An oracle for batches of type ``dbo.IndexedBatch``, or a ``dbo.Batch`` of two of
        them. Its memory is as large as ``num_upper`` copies of (x, y) and ``num_lower``
        copies of (x, y, y).

    Examples:
        >>> near = lambda x, y, b: jnp.mean((y - b) ** 2) / 2
        >>> oracle, data = saba(dbo.Problem(near, near), 4, 4), jnp.arange(4.0)
        >>> x = y = jnp.asarray(1.0)
        >>> z, memory = oracle.init(x, y)
        >>> for j in (0, 1, 2, 3, 0):
        ...     one = dbo.IndexedBatch(jnp.array([j]), data[j : j + 1], jnp.array(4))
        ...     (_, d_y, _), memory = oracle.directions(None, x, y, z, memory, one)
        >>> float(d_y) == float(y - data.mean())  # exact once all samples are known
        True

    References:
        Dagréou, Ablin, Vaiter and Moreau (2022), arXiv:2201.13409, SABA. There z has
        the opposite sign, and the tables start with a pass over the data.
    """

    def init(x, y):
        upper = _empty(UpperTerms(x=x, y=y), num_upper)
        lower = _empty(LowerTerms(y, hessian=y, cross=x), num_lower)
        return jax.tree.map(jnp.zeros_like, y), _SabaState(upper, lower)

    def directions(key, x, y, z, memory, batch):
        del key
        upper, lower = batch if isinstance(batch, Batch) else (batch, batch)
        example = "samplers.indexed(samples, 1)(key, t)"
        _check.kind(upper, IndexedBatch, "batch.upper", example)
        _check.kind(lower, IndexedBatch, "batch.lower", example)

        def of_upper(sample):
            return upper_terms(problem, x, y, sample)

        def of_lower(sample):
            return lower_terms(problem, x, y, z, sample)

        now = _per_sample(of_upper, upper.data)
        f, upper_table = _refresh(memory.upper, upper, now)
        now = _per_sample(of_lower, lower.data)
        g, lower_table = _refresh(memory.lower, lower, now)
        return assemble(f, g), _SabaState(upper_table, lower_table)

    return Oracle(init, directions, SOBA_CALLS)


def _empty(terms: Tree, num: int) -> _Table:
    """Return a table of ``num`` samples that were never drawn."""
    zeros = jax.tree.map(jnp.zeros_like, terms)
    last = jax.tree.map(lambda a: jnp.zeros((num, *a.shape), a.dtype), zeros)
    return _Table(last, mean=zeros, rest=zeros)


def _per_sample(terms: Callable, data: Tree) -> Tree:
    """Compute the terms of each sample, with batches that hold a single sample."""
    if all(leaf.shape[0] == 1 for leaf in jax.tree.leaves(data)):
        # `vmap` would copy a large sample into another memory layout.
        return _trees.as_row(terms(data))
    return jax.vmap(lambda sample: terms(_trees.as_row(sample)))(data)


def _refresh(table: _Table, drawn: IndexedBatch, now: Tree) -> tuple[Tree, _Table]:
    """Return the estimated mean of each term, and the updated table."""

    def read(last):
        # JAX would clamp an index out of range and give the terms of another sample.
        return last.at[drawn.indices].get(mode="fill", fill_value=jnp.nan)

    def write(last, new, old):
        return last.at[drawn.indices].add(new - old)

    def change_of_mean(change, rest):
        fraction = len(drawn.indices) / jnp.asarray(drawn.size, change.dtype)
        return fraction * change + rest

    # A loop on CPU updates the table in place only if the old rows are read before the
    # write, and the write is an `add`. With `set` it copies the table in every step.
    old = jax.tree.map(read, table.last)
    last = jax.tree.map(write, table.last, now, old)
    # XLA may compute `now` twice, with different rounding, so the change is taken from
    # the stored rows.
    changes = jax.tree.map(lambda last, old: read(last) - old, last, old)
    change = _trees.node_mean(changes)  # axis 0 holds samples here, not nodes
    estimate = jax.tree.map(jnp.add, table.mean, change)
    # Compensated summation keeps `mean` equal to the mean of the table. Rounding errors
    # of a plain sum would add up over the steps.
    steps = jax.tree.map(change_of_mean, change, table.rest)
    mean = jax.tree.map(jnp.add, table.mean, steps)
    rest = jax.tree.map(lambda s, new, old: s - (new - old), steps, mean, table.mean)
    return estimate, _Table(last, mean, rest)


class _StormState(NamedTuple):
    """State of recursive momentum."""

    point: tuple[Tree, Tree, Tree]  # (x, y, z) of the last call
    estimate: tuple[Tree, Tree, Tree]  # directions that the last call returned
    started: jax.Array  # scalar bool, False before the first call
    memory: State  # of the wrapped oracle


def keeps_all(memory: State) -> bool:
    """Return whether each call computes all three directions, to store them."""

    def is_ours(part: State) -> bool:
        return isinstance(part, _SabaState | _StormState)

    return any(map(is_ours, jax.tree.leaves(memory, is_ours)))


@_printing.as_call
def storm(oracle: Oracle, rate: float | jax.Array, together: bool = False) -> Oracle:
    r"""Reduce the variance of any oracle by recursive momentum.

    With :math:`d(v; \xi)` the directions of ``oracle`` at v = (x, y, z) on the batch
    :math:`\xi`, step t uses

    .. math::
        h_t = d(v_t; \xi_t) + (1 - \rho)\, (h_{t-1} - d(v_{t-1}; \xi_t)), \qquad
        h_0 = d(v_0; \xi_0)

    If the noise does not depend on v, the variance of :math:`h_t` decreases to
    :math:`\rho / (2 - \rho)` times that of d. If it does, steps must be small.

    Args:
        oracle: any oracle. Each call evaluates it at the new and at the previous v,
            with the same key, batch and memory. The evaluation at the new v updates
            the memory.
        rate: rho in (0, 1]; 1 gives the directions of ``oracle``.
        together: evaluate both points in one ``vmap``. This is faster for oracles that
            are limited by memory bandwidth, and slower for neural networks.

    Returns:
        An oracle that costs twice as much. Update x, y and z in one phase, since every
        phase computes all three directions.

    Examples:
        >>> p = dbo.Problem(lambda x, y, b: x * b + y, lambda x, y, b: (y - x) ** 2)
        >>> oracle, x = storm(dbo.oracles.soba(p), 0.25), jnp.array(0.0)
        >>> z, memory = oracle.init(x, x)
        >>> for b in (8.0, 0.0, 0.0):
        ...     (d_x, _, _), memory = oracle.directions(None, x, x, z, memory, b)
        >>> float(d_x)  # 8 * 0.75**2
        4.5

    References:
        Cutkosky and Orabona (2019), arXiv:1905.10018, STORM; arXiv:2312.03807, FdeHBO.
    """
    _check.positive(rate, "rate")

    def init(x, y):
        z, memory = oracle.init(x, y)
        point = x, y, z
        estimate = jax.tree.map(jnp.zeros_like, point)
        return z, _StormState(point, estimate, jnp.array(False), memory)

    @functools.wraps(oracle.directions)
    def directions(key, x, y, z, memory, batch):
        point = (x, y, z)

        @_precision.highest
        def at(point):
            return oracle.directions(key, *point, memory.memory, batch)

        if together:
            both = jax.tree.map(lambda *leaves: jnp.stack(leaves), point, memory.point)
            results = jax.vmap(at)(both)
            now, inner = jax.tree.map(lambda leaf: leaf[0], results)
            before, _ = jax.tree.map(lambda leaf: leaf[1], results)
        else:
            now, inner = at(point)
            before, _ = at(memory.point)

        def corrected(now, estimate, before):
            new = now + _trees.times(1 - rate, estimate - before)
            return jnp.where(memory.started, new, now).astype(estimate.dtype)

        estimate = jax.tree.map(corrected, now, memory.estimate, before)
        return estimate, _StormState(point, estimate, jnp.array(True), inner)

    calls_x, calls_y, calls_z = oracle.calls
    calls = calls_x * 2, calls_y * 2, calls_z * 2
    return Oracle(init, directions, calls, oracle.solution)
