"""Apply a network to a whole test set, with the memory of one batch."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from dbojax._helpers._trees import ceil_div

BATCH = 1024  # examples


def in_batches(
    f: Callable[[Any], jax.Array], rows: Any, size: int = BATCH
) -> jax.Array:
    """Return ``f(rows)``, computed for at most ``size`` dense rows at a time."""
    if not hasattr(rows, "reshape") or len(rows) <= size:
        return f(rows)
    # Equal batches need one program; the last one is filled up with the first rows.
    count = ceil_div(len(rows), size)
    positions = jnp.arange(count * ceil_div(len(rows), count)) % len(rows)
    rows = jnp.asarray(rows)
    # Rows are dealt in turn, so that batch statistics also hold for a sorted set.
    results = jax.lax.map(lambda own: f(rows[own]), positions.reshape(-1, count).T)
    return results.swapaxes(0, 1).reshape(-1, *results.shape[2:])[: len(rows)]
