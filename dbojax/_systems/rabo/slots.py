"""Participants of a round on the devices that hold their data.

All devices run the same program, but they may have different numbers of participants.
So each device has the same number of slots for a level, of which some may stay empty.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import nodes
from dbojax._helpers import _trees
from dbojax._helpers._staging import Parcel, Stages
from dbojax._systems.rabo.submodels import Drawn, Kept, Level
from dbojax.base import Tree
from dbojax.nodes import _participants, routes
from dbojax.nodes._parcels import to_all


class Slots(NamedTuple):
    """Participants of one level; each device has an equal part of axis 0."""

    clients: jax.Array  # their numbers
    kept: Kept  # the units that each of them holds
    rows: jax.Array  # their numbers among the clients of their device
    used: jax.Array  # False for an empty slot, whose results must be ignored

    def read(self, tree: Tree) -> Tree:
        """Return the participants' rows, given those of all clients of a device."""
        return _participants.taken(self.rows, tree)

    def write(self, tree: Tree, new: Tree) -> Tree:
        """Replace the participants' rows among those of all clients of a device."""

        def written(leaf, new):
            rows = jnp.where(self.used, self.rows, len(leaf))
            return leaf.at[rows].set(new, mode="drop")

        return jax.tree.map(written, tree, new)


def mesh_of(batch: Tree, clients: int) -> Any:
    """Return the mesh whose devices hold equally many clients each, or None."""
    mesh = nodes.mesh_of(batch)
    if mesh is None or "nodes" not in mesh.auto_axes or clients % mesh.shape["nodes"]:
        return None
    return mesh


def assign(drawn: Drawn, level: Level, clients: int, mesh: Any) -> Slots:
    """Give each participant of a level a slot on its own device."""
    if mesh is None:
        return Slots(*drawn, drawn.clients, jnp.ones(level.participants, bool))
    devices = mesh.shape["nodes"]
    block = clients // devices
    count = min(level.participants, int(np.bincount(level.members // block).max()))
    here = drawn.clients[None] // block == np.arange(devices)[:, None]
    first = jnp.argsort(~here, axis=1, stable=True)[:, :count]
    numbers, kept = jax.tree.map(lambda leaf: leaf[first.ravel()], drawn)
    used = jnp.take_along_axis(here, first, axis=1).ravel()
    slots = Slots(numbers, kept, numbers % block, used)
    if not routes.spans_processes(mesh):
        return slots
    # Every device computes all slots, which would otherwise cross the links.
    return jax.lax.with_sharding_constraint(slots, jax.NamedSharding(mesh, jax.P()))


def on_devices(mesh: Any, f: Callable, *args: Tree, **shared: Tree) -> Tree:
    """Apply a function to the rows of each device, and to values that all share."""
    if mesh is None:
        return f(*args, **shared)
    with nodes.along("nodes", mesh):
        return nodes.on_blocks(f)(*args, **shared)


def sum_over_devices(mesh: Any, f: Callable, *args: Tree) -> Stages[Tree]:
    """Apply a function like :func:`on_devices`, and add up its results."""
    if mesh is None:
        return f(*args)
    rows = on_devices(mesh, lambda *args: _trees.as_row(f(*args)), *args)
    return (yield Parcel(_Sum(mesh), rows))


def with_all_slots(mesh: Any, f: Callable, slots: Tree, parts: Tree) -> Stages[Tree]:
    """Send the slots' parts to all devices, which each compute ``f(slots, parts)``."""
    devices = mesh.shape["nodes"]
    rows = jax.tree.map(lambda a: a.reshape(devices, a.size // devices), parts)
    arrived = jax.tree.map(lambda a, b: a.reshape(b.shape), (yield to_all(rows)), parts)
    with nodes.along("nodes", mesh):
        at_each = nodes.on_blocks(lambda _, given: f(*given), equal=True)
        return at_each(rows, given=(slots, arrived))


class _Sum(NamedTuple):
    """The route of values with a row for each device."""

    mesh: Any

    def __call__(self, rows: Tree) -> Tree:
        def summed(row: Tree) -> Tree:
            return routes.summed(_trees.first(row), "nodes")

        with nodes.along("nodes", self.mesh):
            return nodes.on_blocks(summed, equal=True)(rows)
