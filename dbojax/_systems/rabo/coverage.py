"""Coverage: the number of clients that hold each entry of a variable."""

import jax
import jax.numpy as jnp

from dbojax._systems.rabo.labels import WHOLE, parse
from dbojax._systems.rabo.submodels import Fleet, Kept, held_units, unit_scores
from dbojax.base import Tree


def unit_marks(units: dict[str, int], kept: Kept) -> dict[str, jax.Array]:
    """Return 1 for each unit that a client holds, else 0: group -> (size,)."""
    return {
        name: jnp.zeros(size).at[kept[name]].set(1) if name in kept else jnp.ones(size)
        for name, size in units.items()
    }


@jax.named_scope("submodels")  # for profiles
def counts(
    labels: Tree,
    units: dict[str, int],
    marks: dict[str, jax.Array],
    like: Tree,
    clients: jax.Array | None = None,
) -> Tree:
    r"""Count the clients that hold each entry, :math:`|\mathcal N_j|`.

    A client holds an entry if it holds the units of all its axes. For a matrix,

    .. math::
        |\mathcal N_{ab}| = \sum_i 1[a \in \mathcal K_i]\, 1[b \in \mathcal K_i'],

    which is a product of two matrices. ``marks`` maps each group to its matrix of 0 and
    1, ``(clients, size)``. ``clients`` is the number of rows that are not all zero; by
    default all.
    """
    everyone = len(next(iter(marks.values()))) if clients is None else clients

    def count(label, leaf):
        axes = parse(label)
        groups = [axis.group for axis in axes if axis.group != WHOLE]
        if not groups:
            return jnp.full(leaf.shape, everyone, jnp.int32)
        cut = "abcdefgh"[: len(groups)]
        terms = ",".join(f"i{letter}" for letter in cut) + "->" + cut  # e.g. ia,ib->ab
        # Sums of 0 and 1 are exact in float32, and faster than sums of integers.
        holders = jnp.einsum(terms, *(marks[g] for g in groups), precision="highest")
        # Each axis is (repeats, units, span), and a whole axis is a single unit.
        short, long = [], []
        for axis, length in zip(axes, leaf.shape, strict=True):
            size = units.get(axis.group, 1)
            short += [1, size, 1]
            long += [length // (size * axis.span), size, axis.span]
        holders = jnp.broadcast_to(holders.astype(jnp.int32).reshape(short), long)
        return holders.reshape(leaf.shape)

    return jax.tree.map(count, labels, like)


def smallest(held: Tree) -> jax.Array:
    r"""Return the minimum coverage :math:`C^* = \min_j |\mathcal N_j|`."""
    return jnp.min(jnp.stack([leaf.min() for leaf in jax.tree.leaves(held)]))


def mask(
    fleet: Fleet, q: jax.Array | int, client: jax.Array | int, x: Tree, y: Tree
) -> tuple[Tree, Tree]:
    """Return the masks of x and y for one client and round.

    An entry is never trained if its mask is False for all clients in all rounds.

    Args:
        fleet: clients, capacities and rule.
        q: number of the round, from 0.
        client: number of the client, from 0.
        x: one node's upper variable.
        y: its lower variable.

    Returns:
        Booleans in the shapes of x and y; True for entries that the client holds.

    Examples:
        With the same stride in both layers, small clients never train the weights
        between distant units:

        >>> x, y = jnp.ones((8, 8)), jnp.ones(8)
        >>> units = dbo.federated.layout(x, y, ("a b", "b"))
        >>> def never_trained(rule):
        ...     four = dbo.federated.fleet(units, [0.25] * 4, rule, minimum=0)
        ...     held = [mask(four, q, i, x, y)[0] for q in range(8) for i in range(4)]
        ...     return int((sum(held) == 0).sum())
        >>> never_trained(dbo.federated.staggered(stride=1))
        40
        >>> never_trained(dbo.federated.staggered())
        0
    """
    layout = fleet.layout
    scores = unit_scores(layout, x, y)

    def mark(name, size):
        held = jnp.asarray(held_units(fleet.capacities, size))[client]
        order = fleet.order(jnp.asarray(q), client, name, scores[name])
        return jnp.zeros((1, size)).at[0, order].set(jnp.arange(size) < held)

    marks = {name: mark(name, size) for name, size in layout.units.items()}
    held = counts((layout.x, layout.y), layout.units, marks, (x, y))
    return jax.tree.map(lambda count: count > 0, held)
