"""Upper-level samples that no method trains on, for early stopping."""

from __future__ import annotations

import numbers
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _check
from dbojax.base import Batch, Tree
from dbojax.data.samplers import _mask, _take, _with_mask

LOSS = "held_out_loss"  # its name among scores and in histories


def split(data: Tree, fraction: float) -> tuple[Batch, Tree]:
    """Return the data without a fraction of each node's upper samples, and those.

    The choice is random, and the same in every call. Each node keeps a sample.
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
    else:
        kept = jax.vmap(_take)(upper, jnp.sort(order[:, most:]))
    return data._replace(upper=kept), held


def loss(upper: Callable, x: Tree, y: Tree, held: Tree) -> jax.Array:
    """Return the mean loss of one model on the samples of all nodes.

    A node's own samples would favor models that have drifted toward its non-IID data.
    """
    return jax.vmap(upper, (None, None, 0))(x, y, held).mean()
