"""The check that a state's copies of its neighbors belong to the links of a step."""

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import mixing, nodes
from dbojax._helpers import _check
from dbojax._tracing import cache as programs
from dbojax.base import State, Tree
from dbojax.channels.gossip import _LinkCopies


def check_links(state: State, tables: Sequence[np.ndarray]) -> None:
    """Check that the copies by slot equal their originals on one of these graphs."""

    def has_slots(part: Tree) -> bool:
        return isinstance(part, mixing.Public | _LinkCopies)

    parts = filter(has_slots, jax.tree.leaves(state, is_leaf=has_slots))
    parts = [part for part in parts if jax.tree.leaves(part[1])]
    if not (parts and tables):
        return

    @programs.initializer
    def is_wrong(parts: list) -> jax.Array:
        each = [[_differs(part, table) for table in tables] for part in parts]
        return jnp.array(each).all(1).any()

    _check.that(not is_wrong(parts), mixing.OTHER_LINKS)


def _differs(part: mixing.Public | _LinkCopies, table: np.ndarray) -> jax.Array | bool:
    """Compare a few entries of each copy with those at the other end of its link."""
    ours, copies = (max(jax.tree.leaves(a), key=jnp.size) for a in part[:2])
    if copies.shape[:2] != table[:, 1:].shape:
        return True
    copies = copies.reshape(*copies.shape[:2], -1)
    stride = max(1, copies.shape[2] // 16)
    is_public = isinstance(part, mixing.Public)
    sources = table[:, 1:] if is_public else mixing.other_end(table)
    ours = ours.reshape(len(table) if is_public else sources.size, -1)[:, ::stride]
    theirs = nodes.exchange(sources, ours)
    # Both ends decode the same messages, but may round in another way.
    size = jnp.max(abs(theirs), initial=0, where=jnp.isfinite(theirs))
    return (abs(copies[..., ::stride] - theirs) > 1e-3 * size).any()
