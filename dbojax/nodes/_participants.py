"""Work that follows the participants of a round.

On one device, their rows are gathered, computed, and put back. On a mesh, that would
move rows between devices, so all nodes compute, and a mask selects the results.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from dbojax._helpers import _hashing, _trees
from dbojax._helpers._traits import declare, declared
from dbojax.base import Participation, State, Tree
from dbojax.nodes import axis
from dbojax.nodes.placing import participation


def drawn(key: jax.Array, count: int, like: Tree) -> Participation:
    """Draw participants among the nodes of a stacked tree.

    Only such a mask has `rows_of`, since a user's may name more than its ``count``.
    With over half of the nodes, the copies and the metrics would cost what is saved.
    """
    mask = participation(key, n := axis.count(like), count)
    if axis.mesh_of(like) is None and 2 * count <= n:
        few, present = _hashing.subset(_trees.threefry(key), n, count), mask.mask
        rows = jnp.flatnonzero(jnp.asarray(present), size=count) if few is None else few
        declare(mask, rows=rows)
    return mask


def rows_of(mask: Participation | None) -> jax.Array | None:
    """Return the numbers of the participants, or None if all nodes must compute."""
    return declared(mask).rows


def flags(mask: Participation | None, like: Tree) -> jax.Array | None:
    """Return which rows of a stacked tree take part; None for all."""
    return None if mask is None or mask.mask is None else axis.present(mask.mask, like)


def taken(rows: jax.Array | None, tree: Tree) -> Tree:
    """Return some rows of a stacked tree; None returns all."""
    if rows is None:
        return tree

    def maker(part: Tree) -> Callable | None:
        return declared(part).rows if isinstance(part, tuple) else None

    def of_part(part: Tree) -> Tree:
        return make(rows) if (make := maker(part)) else jnp.asarray(part)[rows]

    return jax.tree.map(of_part, tree, is_leaf=lambda part: bool(maker(part)))


def on_demand(batch: Tree, of_nodes: Callable[[jax.Array], Tree]) -> Tree:
    """Return a batch, a named tuple, whose rows `taken` computes by ``of_nodes``.

    The compiler drops the whole batch if nothing else reads it. JAX rebuilds it as
    the plain type, so users' code, which runs under ``vmap``, gets that.
    """
    batch = _with_attributes(type(batch))(*batch)
    declare(batch, rows=of_nodes)
    return batch


@functools.cache
def _with_attributes(kind: type) -> type:
    own: Any = type(kind.__name__, (kind,), {})
    jax.tree_util.register_pytree_node(own, lambda a: (a, None), lambda _, a: kind(*a))
    return own


def written(rows: jax.Array, tree: Tree, new: Tree) -> Tree:
    """Replace some rows of a stacked tree."""

    def of_leaf(leaf: jax.Array, new: jax.Array) -> jax.Array:
        return jnp.asarray(leaf, jnp.result_type(leaf, new)).at[rows].set(new)

    return jax.tree.map(of_leaf, tree, new)


def at_present(
    f: Callable[..., tuple[Tree, State]],
    mask: Participation | None,
    state: State,
    *args: Tree,
) -> tuple[Tree, State]:
    """Call ``f(state, *args) -> (results, state)`` on stacked trees.

    Absent nodes keep their states, and their results are zero.
    """
    rows, present = rows_of(mask), flags(mask, args)
    results, new = f(*taken(rows, (state, *args)))
    if present is None:
        return results, new
    zeros = jax.tree.map(
        lambda a: jnp.zeros((len(present), *a.shape[1:]), a.dtype), results
    )
    if rows is None:
        return _trees.where(present, (results, new), (zeros, state))
    # Unlike a scatter, this gather fuses with that of a channel, which reads few rows.
    places = jnp.zeros(len(present), int).at[rows].set(jnp.arange(len(rows)))
    results = _trees.where(present, taken(places, results), zeros)
    return results, written(rows, state, new)


def with_all(
    f: Callable[..., tuple[Tree, State]],
    mask: Participation | None,
    state: State,
    *args: Tree,
) -> tuple[Tree, State, Callable[[], Tree]]:
    """Like `at_present`, but also return a function that has the results of all nodes.

    The compiler drops them in the steps whose metrics are not recorded.
    """
    if rows_of(mask) is not None:
        return *at_present(f, mask, state, *args), lambda: f(state, *args)[0]
    of_all = f(state, *args)
    return *at_present(lambda *_: of_all, mask, state, *args), lambda: of_all[0]
