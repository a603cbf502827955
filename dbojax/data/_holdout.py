"""Upper-level samples that no method trains on, for early stopping."""

import numbers
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _check
from dbojax.base import Batch, Tree
from dbojax.data.samplers import _mask, _take, _with_mask

LOSS = "held_out_loss"  # its name among scores and in histories
ACCURACY = "held_out_accuracy"  # a further score of a benchmark's classifier


class _AtSome(NamedTuple):
    """A sample of each node, of which only some are held out."""

    samples: Tree
    is_held: jax.Array  # (n,)


def split(data: Tree, fraction: float) -> tuple[Batch, Tree]:
    """Return the data without a fraction of each node's upper samples, and those.

    The choice is random, and the same in every call. Each node keeps a sample. If the
    fraction rounds to no sample at every node, some of the nodes give one each.
    """
    _check.that(
        isinstance(fraction, numbers.Real) and 0 < float(fraction) < 1,
        f"`hold_out` must be a fraction in (0, 1), got {fraction!r}.",
    )
    _check.that(
        isinstance(data, Batch)
        and min(map(np.ndim, jax.tree.leaves(data.upper)), default=0) > 1,
        "`hold_out` needs the upper level's own samples, with leaves (nodes, samples, "
        "...). Use `dbo.shards` or `dbo.Batch(upper=validation, lower=training)`.",
    )
    upper, real = data.upper, jnp.asarray(_mask(data.upper, 1))
    draws = np.random.default_rng(0).random(real.shape, np.float32)
    order, sizes = jnp.where(real, draws, 2).argsort(1), real.sum(1, keepdims=True)
    counts = jnp.minimum(jnp.round(fraction * sizes), sizes - 1)
    if not counts.any():
        counts = _of_some_nodes(sizes, fraction)
    most = int(counts.max())
    _check.that(
        most > 0,
        f"`hold_out={fraction}` selects no sample, since no node has more than "
        f"{int(sizes.max())} at the upper level.",
    )
    held = jax.vmap(_take)(upper, order[:, :most])
    if hasattr(upper, "mask"):
        held = _with_mask(held, np.arange(most)[None] < counts)
        if ((counts == 0) & (sizes > 0)).any():  # the others take over their weight
            share = held.mask.max(1).sum() / upper.mask.max(1).sum()
            held = held._replace(mask=held.mask / share)
        kept = _with_mask(upper, order.argsort(1) >= counts)
    elif counts.all():
        kept = jax.vmap(_take)(upper, jnp.sort(order[:, most:]))
    else:  # without a mask, another sample of the node fills the gap
        rows = order.at[:, :1].set(jnp.where(counts, order[:, 1:2], order[:, :1]))
        kept = jax.vmap(_take)(upper, jnp.sort(rows))
        held = _AtSome(held, counts[:, 0] > 0)
    return data._replace(upper=kept), held


def _of_some_nodes(sizes: jax.Array, fraction: float) -> jax.Array:
    """Return 1 for as many random nodes as give this fraction of all samples."""
    draws = np.random.default_rng(1).random(sizes.shape, np.float32)
    ranks = jnp.where(sizes > 1, draws, 2).argsort(0).argsort(0)
    return 1 * ((sizes > 1) & (ranks < jnp.round(fraction * sizes.sum())))


def loss(
    upper: Callable, x: Tree, y: Tree, held: Tree, personal: bool = False
) -> jax.Array:
    """Return the mean loss on the samples of all nodes; a ``personal`` y has rows.

    A node's own samples would favor models that have drifted toward its non-IID data.
    """
    samples, counted = held if isinstance(held, _AtSome) else (held, None)
    losses = jax.vmap(upper, (None, 0 if personal else None, 0))(x, y, samples)
    return losses.mean(where=counted)
