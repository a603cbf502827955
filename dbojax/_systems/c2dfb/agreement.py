"""The numbers on which the nodes of C²DFB+ agree, and the queue that delays them."""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from dbojax import _joined, nodes
from dbojax._helpers import _trees
from dbojax._systems.step_sizes import riders, upper
from dbojax._systems.step_sizes.measurements import Curvatures, Values
from dbojax.base import Tree


class Report(NamedTuple):
    """The numbers of a node or of all nodes; flattened, they are a row of the queue."""

    curvatures: Curvatures  # with the bend of f; see `Numbers.packed`
    values: Values
    units: Tree  # U, for each leaf of x
    slopes: Tree  # the magnitude of each leaf's direction; see `Upper.slopes`


def empty_queue(n: int, inner_steps: int, x: Tree) -> jax.Array:
    """Return a row for the report in use, and one for each step of the delay."""
    # A report goes up and down a spanning tree, in at most n rounds.
    delay = _trees.ceil_div(n, inner_steps + 1)
    entries = len(Curvatures._fields + Values._fields) + 2 * _joined.count(x)
    return jnp.zeros((1 + delay, entries))


def combined(reports: Report, like: Tree, has_flags: bool) -> jax.Array:
    """Return a row with the largest L of all nodes, and the means of the others.

    x is ``like``. If the units have the flags of `riders.Used`, a leaf that no node
    uses gets a slope of zero.
    """
    rows = nodes.gather(jax.vmap(_trees.ravel)(_joined.in_order(reports)))
    row = rows.mean(0).at[0].set(rows[:, 0].max())
    if not has_flags:
        return row
    leaves = _joined.count(like)
    units, is_used = riders.Used.unpacked(rows[:, -2 * leaves : -leaves])
    slopes = row[-leaves:] * is_used.any(0)
    return jnp.hstack([row[: -2 * leaves], units.mean(0), slopes])


def arrived(queue: jax.Array, like: Tree) -> Report:
    """Return the report that all nodes know; one node's x is ``like``."""
    by_leaf = jax.tree.map(lambda a: jnp.zeros(jnp.shape(a)), _joined.sizes(like))
    zeros = upper.MonitorState.first()
    shapes = Report(zeros.curvatures, zeros.means, by_leaf, by_leaf)
    return _joined.like(shapes, _trees.unravel(queue[0], _joined.in_order(shapes)))
