"""Checks of both sides of a round that their states stay usable."""

import math

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _trees
from dbojax.base import RoundProtocol, State, Tree

TOO_LARGE = "not finite, or too large to be squared"


def fault(
    protocol: RoundProtocol, before: State, after: State, max_norm: float
) -> str | None:
    """Return why a client must not continue from a new state, if so."""
    if not stays_usable(before, after):
        return f"its new state is {TOO_LARGE}"
    if protocol.carried and max_norm < math.inf:
        change = _trees.difference(*map(protocol.carried, (after, before)))
        if float(_trees.norm(change)) > max_norm:
            return f"its state's change exceeds max_norm={max_norm:g}"
    return None


def stays_usable(before: Tree, after: Tree) -> bool:
    """Return whether all entries that have changed have a finite square.

    A larger entry is still finite, but overflows in the next round.
    """
    for old, new in zip(*map(jax.tree.leaves, (before, after)), strict=True):
        if new is old or _trees.is_key(new):
            continue
        if jnp.issubdtype(jnp.result_type(new), jnp.inexact):
            old, new = np.asarray(old), np.asarray(new)
            with np.errstate(all="ignore"):
                square = np.square(new, dtype=jnp.promote_types(new.dtype, np.float32))
                if not np.all(np.isfinite(square) | (new == old)):
                    return False
    return True
