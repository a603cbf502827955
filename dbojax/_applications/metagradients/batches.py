"""Batches and sample weights of a training run."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _check
from dbojax.base import Tree
from dbojax.data import tables


class Sampled(NamedTuple):
    """A batch with the indices of its samples, which :func:`weighted` needs."""

    index: Any  # (b,), integers: indices in the data set
    data: Any  # leaves (b, ...)


class _Epochs(NamedTuple):
    batch_at: Callable[[int], Sampled]
    steps: int


class Shuffled:
    """Batches of a data set in random order, as a function of the step."""

    def __init__(self, data: Tree, batch_size: int, seed: int):
        self.parts, self.structure = tables.read(data, "data")
        self.batch_size, self.seed = batch_size, seed
        shapes = ", ".join(str(part.values.shape) for part in self.parts[:5])
        _check.that(
            self.parts and all(p.values.shape[:1] >= (batch_size,) for p in self.parts),
            "All arrays in `data` need the same number of samples on axis 0, at least "
            f"{batch_size}; got shapes {shapes}. Write numbers as one `np.array(...)`.",
        )
        self.size = tables.count_rows(self.parts)
        self._order = functools.lru_cache(maxsize=2)(self._order_of)

    def _order_of(self, epoch: int) -> np.ndarray:
        order = np.random.default_rng([self.seed, epoch]).permutation(self.size)
        return order.astype(np.int32)

    def __call__(self, step: int) -> Sampled:
        """Return the batch of a step ``0, 1, ...``."""
        epoch, place = divmod(step, self.size // self.batch_size)
        start = place * self.batch_size
        index = self._order(epoch)[start : start + self.batch_size]
        arrays = [part.rows(index) for part in self.parts]
        return Sampled(index, self.structure.unflatten(arrays))


def epochs(data: Tree, batch_size: int, epochs: int, seed: int = 0) -> _Epochs:
    """Return shuffled minibatches for several epochs over a data set.

    Each epoch has its own order, which depends on ``seed`` and the epoch alone. The
    last incomplete batch of an epoch is dropped.

    Args:
        data: arrays (n, ...), in memory or memory-mapped; pandas data frames or series;
            lists of numbers; or SciPy sparse matrices, whose batches are dense.
        batch_size: samples per step.
        epochs: number of passes over the data.
        seed: random seed of the order.

    Returns:
        ``batch_at(step)``, which returns a :class:`Sampled`, and ``steps``, the number
        of steps in all epochs.

    Examples:
        >>> batches = dbo.epochs({"a": np.arange(10)}, batch_size=5, epochs=3)
        >>> first, second = batches.batch_at(0), batches.batch_at(1)
        >>> batches.steps, sorted([*first.index, *second.data["a"]]) == list(range(10))
        (6, True)
    """
    _check.count(batch_size, "batch_size", "samples")
    batch_at = Shuffled(data, batch_size, seed)
    return _Epochs(batch_at, batch_at.size // batch_size * epochs)


@dataclasses.dataclass(frozen=True, eq=False)
class Weighted:
    """The objective that :func:`weighted` returns."""

    loss: Callable[[Any, Tree, Sampled], jax.Array]
    groups: tables.Part | None

    def __call__(self, weights: Any, params: Tree, batch: Sampled) -> jax.Array:
        """Return the weighted loss of a batch."""
        return self.loss(weights, params, batch)

    def check_rows(self, weights: Any, data: Sequence[tables.Part]) -> None:
        """Check that each sample of the whole data set has its group and its weight."""
        if not hasattr(weights, "shape") or not weights.shape:
            return  # the loss says what it needs
        if self.groups is None:
            tables.count_rows([*data, tables.part_of(weights, "weights")])
            return
        tables.count_rows([*data, self.groups])
        low, high = int(self.groups.values.min()), int(self.groups.values.max())
        _check.that(
            low >= 0 and high < len(weights),
            f"`groups` must be numbers from 0 to {len(weights) - 1}, one for each of "
            f"the weights; got {low} to {high}.",
        )


def weighted(losses: Callable, groups: Any = None, parts: int = 1) -> Callable:
    r"""Return an objective with a weight per sample, or per group of samples.

    .. math:: \frac1b \sum_{i \in B} w_{g(i)}\, \ell_i

    The sum is divided by the batch size, not by the sum of the weights. The weight of
    one sample therefore does not rescale the others, and weight 0 removes a sample.

    Weights can also be per token. With losses (b, t) and weights (n, t), the loss of a
    sample is the weighted sum over its t tokens.

    Args:
        losses: ``(params, data) -> (b,)``, one loss per sample; or (b, t).
        groups: g, the index of each sample's group, (n,) integers from 0; by default
            each sample has its own weight.
        parts: number of microbatches, evaluated sequentially. They save memory and cost
            another forward pass. The loss of a sample must not depend on other samples,
            so batch norm is not supported.

    Returns:
        An objective ``(weights, params, batch) -> scalar`` for :func:`training`, and
        for ``Problem.lower``. The batch must be a :class:`Sampled`. The objective is
        NaN if a sample has no weight. With :func:`epochs`, :func:`training` rejects
        groups or weights whose number differs from that of the samples.

    Examples:
        >>> loss = dbo.weighted(lambda params, data: params * data)
        >>> batch = dbo.Sampled(np.array([2, 0]), np.array([10.0, 20.0]))
        >>> float(loss(jnp.array([1.0, 5.0, 3.0]), 1.0, batch))  # (3 * 10 + 20) / 2
        25.0
    """
    named = None
    if groups is not None:
        named, groups = tables.part_of(groups, "groups"), _group_numbers(groups)
        named = named._replace(values=groups)

    def read(table, index, missing):
        # Numbers out of range would otherwise read another sample's weight.
        options = {"mode": "fill", "wrap_negative_indices": False}
        return jnp.asarray(table).at[index].get(fill_value=missing, **options)

    def in_parts(params, data):
        rows = jax.tree.map(lambda a: jnp.reshape(a, (parts, -1, *a.shape[1:])), data)
        part = jax.checkpoint(functools.partial(losses, params))
        return jnp.concatenate(jax.lax.map(part, rows))

    def loss(weights, params, batch):
        _check.kind(batch, Sampled, "batch", "dbo.epochs(...).batch_at(step)")
        wanted = jnp.shape(batch.index)
        message = f"`parts` must divide the batch size; got {parts} and {wanted}."
        _check.that(wanted[0] % parts == 0, message)
        each = (losses if parts == 1 else in_parts)(params, batch.data)
        shapes = jnp.shape(each), (*wanted, *jnp.shape(weights)[1:])
        message = (
            f"`losses(params, data)` must return one loss per sample, shape {wanted}, "
            f"and `weights` have shape (n,); got {shapes[0]} and {jnp.shape(weights)}."
        )
        _check.that(shapes[0] == shapes[1] and jnp.ndim(weights), message)
        index = batch.index
        if groups is not None:
            index = read(groups, index, len(weights))
        return jnp.sum(read(weights, index, jnp.nan) * each) / wanted[0]

    return Weighted(loss, named)


def _group_numbers(groups: Any) -> Any:
    """Return the groups as an array of integers."""
    message = f"`groups` must have shape (n,); got {np.shape(groups)}. Flatten them."
    _check.that(np.ndim(groups) == 1, message)
    if isinstance(groups, jax.Array):
        return groups
    groups = tables.array(groups, "groups")
    if groups.dtype.kind != "f":
        return groups
    wrong = np.flatnonzero(groups % 1 != 0)  # also where there is no value
    if len(wrong):
        raise ValueError(
            f"`groups` must hold integers from 0; got {groups[wrong[0]]} in row "
            f"{wrong[0]}. Write `np.unique(groups, return_inverse=True)[1]`."
        )
    return groups.astype(np.int32)
