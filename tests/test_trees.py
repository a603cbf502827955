"""Checks of whole trees."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from dbojax import _trees


@pytest.mark.parametrize("dtype", ["bfloat16", "float32", "float64", "complex64"])
def test_long_leaves_are_finite_unless_one_entry_is_not(dtype):
    """They are checked by a product with zeros."""
    largest = jnp.full((70, 70), jnp.finfo(dtype).max, dtype)
    rows = jnp.stack([largest.at[33, 69].set(a) for a in (0, np.nan, np.inf, -np.inf)])
    assert jax.jit(jax.vmap(_trees.finite))(rows).tolist() == [True] + [False] * 3
    assert _trees.stays_finite(rows[2], rows[2])
    assert not _trees.stays_finite(rows[0], rows[2])
