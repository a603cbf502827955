"""Absent and failing workers: who counts in a mean, and which steps are void.

The mean is over the workers that the mask names, and a void step changes nothing.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import nodes as node_axis
from dbojax._helpers import _check, _trees
from dbojax._transforms.places import is_apart
from dbojax.base import Participation, State, Tree
from dbojax.channels._codec import ServerState

PATIENCE = 10  # `failures` of a worker, as many as `guarded` allows in a row
# Void steps in a row that give no NaN. A loss scaler halves its scale in each, and a
# float32 has 254 exponents.
HALVINGS = 256
_FORGIVEN = 100  # steps for each failure that is forgotten
_GONE_AFTER = 10  # usual waits, as at a server of real clients
# One integer is a worker's record: its recent failures, minus this for each exchange
# that it has missed in a row, or plus this for each void step in a row.
_MISSED = PATIENCE + 2


def names_workers(mask: Any) -> bool:
    """Return whether a mask has a flag for each worker."""
    return getattr(mask, "mask", None) is not None


def counted(finite: jax.Array, mask: Any) -> tuple[jax.Array, Participation]:
    """Return whether each worker's update counts, and the mask for the channel.

    Args:
        finite: stacked, whether the update of each worker is finite.
        mask: a `Participation`, the workers that the user selects; None selects all.
            The exchange is void unless all of them count.
    """
    if mask is None:
        n = node_axis.count(finite)
        return finite, Participation(np.ones(n, bool), n)  # pyright: ignore
    _check.kind(mask, Participation, "mask", "dbo.participation(key, n, count)")
    chosen = True if mask.mask is None else node_axis.present(mask.mask, finite)
    return finite & chosen, Participation(mask.mask, mask.count)


def leave_out(rows: Tree, finite: jax.Array, mask: Any) -> tuple[Tree, Participation]:
    """Overwrite the rows that are not `counted` with NaN."""
    present, mask = counted(finite, mask)
    return _trees.where(present, rows, optax.tree.full_like(rows, jnp.nan)), mask


def unless_empty(mask: Any, new: Tree, old: Tree) -> Tree:
    """Return ``new``, or ``old`` if the mask names no worker."""
    if not names_workers(mask):
        return new
    return optax.tree.where(jnp.asarray(mask.mask).any(), new, old)


def tolerates_failures(mask: Any) -> bool:
    """Check a mask on a graph, and return whether it allows any number of `failures`.

    A node without a gradient still gossips, so the others find their own optimum.
    """
    _check.that(
        mask is None or (isinstance(mask, Participation) and mask.mask is None),
        "Only channels with a server take a `mask` that names nodes. On a graph, pass "
        "`dbo.Participation(None, n)`, and NaN as the gradient of an absent node.",
    )
    return mask is not None


def failures(record: jax.Array, finite: jax.Array, step: jax.Array) -> jax.Array:
    """Count each worker's steps without a finite gradient, but forget rare ones.

    A worker that skips many steps would silently lose that share of its weight.
    """
    before = record % _MISSED
    forgets = finite & (before > 0) & (step % _FORGIVEN == 0)
    return record - before + jnp.minimum(before + ~finite - forgets, PATIENCE + 1)


def is_broken(record: jax.Array) -> jax.Array:
    """Return whether each worker has too many `failures`."""
    return record % _MISSED > PATIENCE


def attended(record: jax.Array, mask: Any) -> tuple[jax.Array, jax.Array]:
    """Return the records after an exchange, and the exchanges missed in a row.

    An absent worker loses no weight by its failures, so they are forgotten.
    """
    chosen = node_axis.present(mask.mask, record) if names_workers(mask) else True
    missed = jnp.where(chosen, 0, 1 - record // _MISSED)
    return jnp.where(chosen, record % _MISSED, -_MISSED * missed), missed


def mean_variate(state: State) -> Tree:
    """Return the mean of the control variates in a state with a server, or ()."""
    parts = jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, ServerState))
    return next((a.server for a in parts if isinstance(a, ServerState)), ())


def with_stand_ins(
    rows: Tree, finite: jax.Array, mask: Any, missed: jax.Array, stand_ins: Tree
) -> tuple[Tree, jax.Array, Any]:
    """Return the first three arguments with stand-ins for workers that have left.

    A stand-in takes the mean of the control variates for its gradient. Its own variate
    then tends to that of the others, and no longer moves the solution.

    Args:
        rows: what the workers send.
        finite: whether each row is finite.
        mask: of this exchange.
        missed: the number of exchanges that each worker has missed in a row.
        stand_ins: what they would send, with or without rows; () without variates.
    """
    if not (names_workers(mask) and jax.tree.leaves(stand_ins)):
        return rows, finite, mask
    named = jnp.asarray(mask.mask, bool)
    gone = named.any() & (missed * mask.least > _GONE_AFTER * len(named))
    full = jax.tree.map(lambda m, a: jnp.broadcast_to(m, a.shape), stand_ins, rows)
    rows = _trees.where(gone, optax.tree.cast_like(full, rows), rows)
    return (
        rows,
        finite | gone,
        Participation(named | node_axis.gather(gone), mask.count),
    )


def has_failed(finite: jax.Array, mask: Any) -> jax.Array | bool:
    """Return whether one of these workers must count, but is not finite."""
    if mask is not None and not names_workers(mask):
        return False
    chosen = mask is None or node_axis.present(mask.mask, finite)
    return jnp.any(chosen & ~finite)


def is_void(finite: jax.Array, mask: Any, axis: Any) -> jax.Array | bool:
    """Return whether a worker `has_failed` in the user's ``pmap`` or ``shard_map``.

    A loss scaler then undoes the step on that device alone. The devices stay equal only
    if the others take no step either. Elsewhere, one program undoes all rows or none.
    """
    if not is_apart(axis) or (failed := has_failed(finite, mask)) is False:
        return False
    return jax.lax.psum(jnp.int32(failed), axis) > 0


def have_split(
    clock: jax.Array, finite: jax.Array, mask: Any, axis: Any
) -> jax.Array | bool:
    """Return whether a device has undone a step that the others have taken.

    A mask lets them go on without a device that is not finite. If its loss scaler then
    undoes the step, its replica is another model, and its ``clock`` another integer.
    A device that is still not finite sends nothing, so its replica does not matter yet.
    """
    if mask is None or not is_apart(axis):
        return False
    own, lowest = clock.astype(jnp.int32), np.iinfo(np.int32).min
    ends = jax.lax.pmax(jnp.where(finite.all(), jnp.stack([own, ~own]), lowest), axis)
    return ends[0] > ~ends[1]


def nan_if(is_lost: jax.Array | bool, updates: Tree) -> Tree:
    """Return the updates, or NaN if the training cannot continue."""
    if is_lost is False:
        return updates
    return jax.tree.map(lambda a: jnp.where(is_lost, jnp.nan, a), updates)


def without_void_steps(record: jax.Array) -> jax.Array:
    """Return the records with only their failures and absences."""
    return jnp.minimum(record, record % _MISSED)


def with_void_steps(
    void: jax.Array | bool, new: jax.Array, old: jax.Array
) -> tuple[jax.Array, jax.Array | bool]:
    """Add the void steps in a row to the new records; return whether they are too many.

    A device that undoes its steps forgets its own `failures`, so the others count.
    """
    if void is False:
        return new, False
    steps = jnp.where(void & (new >= 0), jnp.maximum(old // _MISSED, 0) + 1, 0)
    return new + _MISSED * steps, jnp.any(steps > HALVINGS)


def unless_void(void: jax.Array | bool, new: Tree, old: Tree) -> Tree:
    """Return ``new``, or ``old`` after a void step; `lax.cond` would copy both."""
    return new if void is False else optax.tree.where(void, old, new)


def only_failures(void: jax.Array | bool, new: jax.Array, old: jax.Array) -> jax.Array:
    """Return the workers' new counts; a void step adds failures, but no absences."""
    return unless_void(void, new, jnp.where(new > jnp.maximum(old, 0), new, old))
