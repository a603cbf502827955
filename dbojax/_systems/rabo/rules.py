"""Rules that select the units of a client's sub-model.

A rule is a function ``(q, client, group, scores) -> order``, where q is the number of
the round. It returns all units of the group in order of priority. The client holds as
many of the first units as its capacity allows. Server and clients evaluate the same
rule, with None for the scores. A rule that fails without scores runs at the server
only, which then sends each client the numbers of its units, at 4 bytes each.
"""

import math
import operator
from collections.abc import Callable, Container, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _trees


class Group(NamedTuple):
    """A group of units; all fields are Python values."""

    name: str
    number: int  # position in the layout, from 0
    size: int  # number of units
    clients: int  # number of clients, M


class _HeldGroup(Group):
    """A group that knows each client's number of units, and still has four fields."""

    held: np.ndarray

    @classmethod
    def of(cls, group: Group, held: np.ndarray) -> Group:
        made = cls(*group)
        made.held = held
        return made


# (q, client, group, scores) -> order. q and the client are int32 scalars, which may be
# traced. The scores are the norms of the units' weights; scores and order are (size,).
Rule = Callable[[jax.Array, jax.Array, Group, jax.Array], jax.Array]


def static() -> Rule:
    r"""Hold the first units in every round: :math:`\{0, \dots, k - 1\}`.

    Small sub-models are nested in larger ones. The last units are only trained by
    clients of full capacity.

    References:
        Diao, Ding and Tarokh (2021), arXiv:2010.01264, HeteroFL.
    """
    return lambda q, client, group, scores: jnp.arange(group.size)


def random_units(seed: int = 0) -> Rule:
    r"""Hold a new random subset of the units in each round.

    Args:
        seed: an integer that the server and all clients share.

    Returns:
        A rule whose subsets are uniform, and independent over rounds, clients and
        groups.

    References:
        The random sub-models of Alam et al. (2022), arXiv:2212.01548.
    """
    seed = operator.index(seed)

    def order(q, client, group, scores):
        del scores
        key = _trees.threefry(jax.random.key(seed))
        for number in (q, client, group.number):
            key = jax.random.fold_in(key, number)
        return jax.random.permutation(key, group.size)

    return order


def staggered(
    stride: int | Mapping[str, int] | None = None, spread: int | Mapping[str, int] = 1
) -> Rule:
    r"""Hold a moving window of units that starts at a different unit for each client.

    .. math::
        \Big\{\Big(s_l q + \Big\lfloor \frac{p_l i n_l}{M} \Big\rfloor + j\Big)
        \bmod n_l : j < k\Big\}
        \text{ for client } i \text{ of } M \text{ in round } q

    About :math:`\sum_i \beta_i` clients hold each unit, where :math:`\beta_i` is the
    capacity of client i.

    By default, each group has a different stride. A client trains a weight between two
    layers only if it holds the units at both ends. With the same stride in two layers
    of equal width n, clients of capacity :math:`\beta < 1/2` never train the weights
    between units that are :math:`\beta n` or more apart.

    With the default strides, every client holds every unit within :math:`n_l` rounds. A
    window shorter than :math:`g = \gcd(s_l, n_l)` would skip units, so it moves on by
    its own length after every :math:`n_l / g` rounds.

    Args:
        stride: :math:`s_l`, the number of units by which the window moves per round. It
            is one number, or a dictionary from groups to numbers. By default group
            number :math:`l` has the stride :math:`l + 2`.
        spread: :math:`p_l`. 1 distributes the clients' first units evenly over the
            group; 0 gives all clients the same window, as in FedRolex.

    Examples:
        >>> units = dbo.federated.coordinates(jnp.ones(8), jnp.ones(1))
        >>> half = dbo.federated.fleet(units, [0.5] * 4, staggered(1), minimum=0)
        >>> for client in range(4):
        ...     x, _ = dbo.federated.mask(half, 0, client, jnp.ones(8), jnp.ones(1))
        ...     print(*x.astype(int))
        1 1 1 1 0 0 0 0
        0 0 1 1 1 1 0 0
        0 0 0 0 1 1 1 1
        1 1 0 0 0 0 1 1

    References:
        Our variant of FedRolex, Alam et al. (2022), arXiv:2212.01548.
    """

    def order(q, client, group, scores):
        del scores
        step = default_stride(group) if stride is None else _of(stride, group)
        first = first_units(_of(spread, group), group.size, group.clients)
        # The product must stay within int32 for a large q.
        start = operator.index(step) * (q % group.size) + jnp.asarray(first)[client]
        if stride is None:
            start = _filling_gaps(start, q, client, group)
        return (start + jnp.arange(group.size)) % group.size

    return order


def _places(kinds: np.ndarray) -> jax.Array:
    """Return for each client the number of earlier ones of its kind."""
    places = np.zeros(len(kinds), np.int32)
    for kind in np.unique(kinds):
        places[kinds == kind] = np.arange(np.sum(kinds == kind))
    return jnp.asarray(places)


def tiles(q: jax.Array, client: jax.Array, group: Any, scores: Any) -> jax.Array:
    """Move each window by its own length, which is the rule of rescaled sub-models.

    The same units stay together, so each tile learns the target as a small network.
    """
    del scores
    held = group.held.astype(np.int32)
    length, place = jnp.asarray(held)[client], _places(held)[client]
    # After each pass, the groups shift by unrelated amounts, so that all tiles meet.
    passes = q // _trees.ceil_div(group.size, length)
    shift = 37 * group.number * (passes % 101) % 101
    start = length * ((q + place + shift) % group.size) % group.size
    return (start + jnp.arange(group.size)) % group.size


def aligned_tiles(linked: Container[str], capacities: np.ndarray) -> Rule:
    """Hold the same tile of all ``linked`` groups, and :func:`tiles` of the others.

    A deep network then has a few fixed sub-networks. If each tile met all tiles of the
    next layer, their number would grow exponentially with the depth.
    """

    def order(q, client, group, scores):
        if group.name not in linked:
            return tiles(q, client, group, scores)
        counts = np.ceil(1 / capacities - 1e-6).astype(np.int32)
        count = jnp.asarray(counts)[client]
        tile = (q + _places(counts)[client]) % count
        return (tile * group.size // count + jnp.arange(group.size)) % group.size

    return order


def magnitude() -> Rule:
    """Hold the units with the largest weights.

    All clients of one capacity hold the same units. The other units are only trained by
    clients of full capacity. The server sends the numbers of the units, which count in
    ``Traffic.down``.

    Returns:
        A rule that ranks the units by the norm of all their weights at the server.
    """
    return _largest


def _largest(q, client, group, scores):
    del q, client, group
    return jnp.argsort(-scores)


def default_stride(group: Group) -> int:
    """Return 2, 3, 4, ... for the groups in turn, but never a multiple of their size.

    They start at 2, because strides 1 and 2 would pair the same units in all rounds if
    the second group is twice as large.
    """
    stride = group.number + 2
    return stride + (group.size > 1 and stride % group.size == 0)


def _filling_gaps(
    start: jax.Array, q: jax.Array, client: jax.Array, group: Group
) -> jax.Array:
    """Shift the windows that the default stride would keep from some units."""
    spacing = math.gcd(default_stride(group), group.size)
    lengths = np.array(getattr(group, "held", ()), np.int32)
    if (lengths >= spacing).all():
        return start
    cycles = q % group.size // (group.size // spacing)
    return start + cycles * jnp.asarray(lengths * (lengths < spacing))[client]


def first_units(spread: int, size: int, clients: int) -> np.ndarray:
    """Return the first unit of each client's window in round 0, (clients,) int32."""
    starts = np.arange(clients, dtype=np.int64) * spread * size // clients % size
    return starts.astype(np.int32)


def _of(setting, group):
    return setting[group.name] if isinstance(setting, Mapping) else setting
