"""Sub-models: groups of units, the clients that hold them, and their extraction."""

import math
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import _joined
from dbojax._helpers import _check, _hashing, _trees, _warnings
from dbojax._systems.rabo import rules
from dbojax._systems.rabo.labels import WHOLE, Axis, parse
from dbojax.base import Channel, Compressor, Tree

# group -> (k,), the units that a client holds; it holds all units of missing groups
Kept = Mapping[str, jax.Array]
DEFAULT_RULE = rules.staggered()


class Layout(NamedTuple):
    """Groups of units, and the group of every axis of x, y and a batch.

    Labels are strings with one word per axis. ``"_ hidden"`` labels a matrix whose
    columns are the units of the group ``hidden``, and whose rows are never cut.
    """

    units: dict[str, int]  # group -> number of units
    x: Tree  # labels, like x
    y: Tree  # labels, like y
    batch: Tree = None  # labels of one client's batch; None: the batch is never cut
    sizes: tuple[int, ...] = ()  # number of entries in each leaf of (x, y)

    @property
    def lower_groups(self) -> tuple[str, ...]:
        """Groups that occur in the labels of y."""
        groups = {axis.group for axis in parse(" ".join(jax.tree.leaves(self.y)))}
        return tuple(name for name in self.units if name in groups)


def layout(
    x: Tree, y: Tree, labels: tuple[Tree, Tree], batch_labels: Tree = None
) -> Layout:
    r"""Assign a group of units to each axis of x and y.

    In a dense layer :math:`h' = \sigma(h K + b)`, a unit is a column of the kernel, an
    entry of the bias, and a row of the next kernel. These three axes get the same
    group, so that a client holds all parts of a unit or none. For flax models,
    :meth:`dbojax.models.Model.labels` derives the labels.

    A longer axis states its order as in ``dbojax._systems.rabo.labels``: ``"heads*64"``
    or ``"49*channels"``. The repeats may be left out for rows, as after a flattened
    image with channels last, and for columns if the units are the rows of some matrix,
    as for the gates of an LSTM. If the shapes suggest another order, they are required.

    Args:
        x: one node's upper variable, or its shapes.
        y: one node's lower variable, or its shapes.
        labels: a string for every leaf of ``(x, y)``, with one word per axis: the
            group, or ``"_"`` for an axis that is never cut. None instead of a subtree
            means that none of its leaves is cut.
        batch_labels: labels of one client's batch, if smaller sub-models need only a
            part of the data.

    Returns:
        A layout, with the groups in the order in which they first appear.

    Examples:
        >>> x = {"kernel": jnp.ones((3, 4)), "bias": jnp.ones(4)}
        >>> y = jnp.ones((8, 2))
        >>> units = layout(x, y, ({"kernel": "_ hidden", "bias": "hidden"}, "hidden _"))
        >>> units.units, units.lower_groups
        ({'hidden': 4}, ('hidden',))

    References:
        Sub-models by channels: Diao, Ding and Tarokh (2021), arXiv:2010.01264.
    """
    labels = jax.tree.map(_or_whole, tuple(labels), (x, y), is_leaf=lambda a: a is None)
    uses: list[_Use] = []
    jax.tree.map(lambda leaf, label: uses.extend(_uses(leaf, label)), (x, y), labels)
    lengths: dict[str, list[int]] = {}
    for use in uses:
        lengths.setdefault(use.axis.group, []).append(use.size)
    units = {group: min(sizes) for group, sizes in lengths.items()}
    if not units:
        raise ValueError(
            '`labels` need a group for at least one axis, e.g. "_ hidden".'
        )
    if any(use.size % units[use.axis.group] for use in uses):
        raise ValueError(
            "The axes of a group must be multiples of a unit, which is its shortest "
            f"axis; got lengths {lengths}."
        )
    _check_order(uses, units)
    _check_repeats(uses, units)
    sizes = tuple(math.prod(jnp.shape(leaf)) for leaf in jax.tree.leaves((x, y)))
    return Layout(units, *labels, batch_labels, sizes)


class _Use(NamedTuple):
    """An axis of a leaf that has a group."""

    axis: Axis
    size: int  # its length, without the factors that the label states
    number: int  # of the axis
    ndim: int  # of the leaf


def _uses(leaf: Tree, label: str) -> Iterator[_Use]:
    axes, shape = parse(label), jnp.shape(leaf)
    if len(axes) != len(shape):
        raise ValueError(
            f"A label needs {len(shape)} words for shape {shape}; got {label!r}."
        )
    for number, (axis, length) in enumerate(zip(axes, shape, strict=True)):
        if axis.group != WHOLE:
            size, rest = divmod(length, (axis.repeats or 1) * axis.span)
            _check.that(not rest, f'"{axis}" does not fit an axis of length {length}.')
            yield _Use(axis, size, number, len(shape))


def _check_order(uses: list[_Use], units: dict[str, int]) -> None:
    """Reject axes that are longer than their labels say, unless their order is clear.

    Rows repeat the units after flattening. Columns repeat them in fused gates, whose
    units are the rows of the next matrix. Other columns may as well be attention heads.
    """
    rows = (use for use in uses if use.number < use.ndim - 1)
    read = {use.axis.group for use in rows if use.size == units[use.axis.group]}
    for axis, size, number, ndim in uses:
        is_columns = 0 < number == ndim - 1
        name, factor = axis.group, size // units[axis.group]
        _check.that(
            factor == 1 or not (axis.repeats or (is_columns and name not in read)),
            f'An axis labeled "{axis}" is {factor} times as long as its group, so its '
            f'order is ambiguous. Write "{name}*{factor}" if the entries of a unit are '
            f'consecutive, as for attention heads, or else "{factor}*{name}".',
        )


def _check_repeats(uses: list[_Use], units: dict[str, int]) -> None:
    """Reject a short label that repeats units whose entries seem consecutive."""
    for long in uses:
        name, span = long.axis.group, long.axis.span
        factor = long.size // units[name]
        short = [u for u in uses if u.axis.group == name and u.size == units[name]]
        hints = {
            "channels come first": any(u.number == 0 and u.ndim > 2 for u in short),
            "attention heads are grouped": long.ndim == 3
            and any((u.number, u.ndim) == (long.number, 3) for u in short),
            "units are attention heads": any(
                u.axis.span == factor * span for u in short
            ),
        }
        if factor > 1 and (hint := next(filter(hints.get, hints), None)):
            raise ValueError(
                f'An axis labeled "{long.axis}" is {factor} times as long as its '
                f"group, and the shapes suggest that {hint}. If the entries of a unit "
                f'are consecutive, write "{name}*{factor * span}"; if not, write '
                f'"{factor}*{long.axis}".'
            )


def _or_whole(label: str | None, tree: Tree) -> Tree:
    """Return a label, or for None the labels of a tree that is never cut."""
    if label is not None:
        return label
    return jax.tree.map(lambda leaf: " ".join([WHOLE] * len(jnp.shape(leaf))), tree)


def coordinates(x: Tree, y: Tree) -> Layout:
    """Make every entry a separate unit, for variables that are not neural networks.

    Args:
        x: one node's upper variable, whose leaves are vectors.
        y: its lower variable, whose leaves are vectors.

    Returns:
        A layout with one group per leaf.

    Examples:
        >>> coordinates(jnp.ones(3), {"a": jnp.ones(2), "b": jnp.ones(5)}).units
        {'x0': 3, 'y0': 2, 'y1': 5}
    """

    def named(name, tree):
        structure = jax.tree.structure(tree)
        return structure.unflatten([f"{name}{i}" for i in range(structure.num_leaves)])

    return layout(x, y, (named("x", x), named("y", y)))


def take(labels: Tree, units: dict[str, int], kept: Kept, tree: Tree) -> Tree:
    """Return the sub-model of a client, with shorter axes."""

    def leaf(label, value):
        for number, axis in _cuts(label, kept):
            held, length = kept[axis.group], value.shape[number]
            index = _entries(held, units[axis.group], axis.span, length)
            value = jnp.take(value, index, number, mode="clip")
        return value

    return _by_label(leaf, labels, kept, tree)


def put(labels: Tree, units: dict[str, int], kept: Kept, part: Tree) -> Tree:
    """Undo :func:`take`, with zeros for entries that the client does not hold."""

    def leaf(label, value):
        for number, axis in _cuts(label, kept):
            held, length = kept[axis.group], value.shape[number]
            # Gather by the place of each unit, because scattering rows is slow on CPU.
            # Units that the client does not hold get a place out of range, which gives
            # zeros.
            places = jnp.full(units[axis.group], length)
            places = places.at[held].set(jnp.arange(len(held)))
            index = _entries(places, len(held), axis.span, length)
            value = jnp.take(value, index, number, mode="fill", fill_value=0)
        return value

    return _by_label(leaf, labels, kept, part)


@jax.named_scope("submodels")  # for profiles
def _by_label(f: Callable, labels: Tree, kept: Kept, tree: Tree) -> Tree:
    """Map ``f(label, leaf)``, which changes only leaves that are cut."""
    is_cut = any(_cuts(label, kept) for label in jax.tree.leaves(labels))
    if _joined.is_joined(tree) and not is_cut:
        return tree
    return _joined.on_trees(lambda tree: jax.tree.map(f, labels, tree))(tree)


def _cuts(label: str, kept: Container[str]) -> list[tuple[int, Axis]]:
    """Return the axes that are cut, with their numbers."""
    return [(i, axis) for i, axis in enumerate(parse(label)) if axis.group in kept]


def _entries(chosen: jax.Array, units: int, span: int, length: int) -> jax.Array:
    """Return the indices of some units on an axis ``(repeats, units, span)``."""
    repeats = jnp.arange(length // (units * span))[:, None, None]
    starts = (repeats * units + chosen[None, :, None]) * span
    return (starts + np.arange(span)[None, None]).reshape(-1)


@jax.named_scope("submodels")  # for profiles
def unit_scores(layout: Layout, x: Tree, y: Tree) -> dict[str, jax.Array]:
    """Return the norm of the entries that belong to each unit: group -> (units,)."""
    squares = {name: jnp.zeros(size) for name, size in layout.units.items()}
    labels = jax.tree.leaves((layout.x, layout.y))
    for label, leaf in zip(
        labels, jax.tree.leaves(_trees.widened((x, y))), strict=True
    ):
        for number, (name, _, span) in enumerate(parse(label)):
            if name in squares:
                others = [a for a in range(leaf.ndim) if a != number]
                sums = jnp.sum(jnp.abs(leaf) ** 2, axis=others)
                squares[name] += sums.reshape(-1, layout.units[name], span).sum((0, 2))
    return jax.tree.map(jnp.sqrt, squares)


class Level(NamedTuple):
    """Clients of one capacity; all fields are static."""

    capacity: float
    members: np.ndarray  # (n_l,), numbers of these clients in the fleet
    participants: int  # number of these clients that take part in a round
    # group -> number of units that each client holds; all units of missing groups
    kept: dict[str, int]


class Fleet(NamedTuple):
    """All clients, and the rule that selects their units."""

    layout: Layout
    levels: tuple[Level, ...]  # largest capacity first
    rule: rules.Rule
    capacities: np.ndarray  # (M,)
    frozen: tuple[str, ...]  # groups where all rounds use the units of round 0

    @property
    def clients(self) -> int:
        """Number of clients, M."""
        return len(self.capacities)

    @property
    def participants(self) -> int:
        """Number of clients that take part in a round."""
        return sum(level.participants for level in self.levels)

    @property
    def sends_masks(self) -> bool:
        """True if the rule reads the scores, which only the server can compute."""
        try:
            for name in self.layout.units:
                jax.eval_shape(lambda q, name=name: self.order(q, q, name, None), 0)
        except TypeError, AttributeError, ValueError:
            return True
        return False

    def kept(self, level: Level, q, client, scores: Mapping[str, jax.Array]) -> Kept:
        """Return the units that a client of this level holds in round ``q``."""
        return {
            name: self.order(q, client, name, scores.get(name))[:count].astype("int32")
            for name, count in level.kept.items()
        }

    def order(self, q, client, name: str, scores) -> jax.Array:
        """Return the units of a group; the client holds the first ones."""
        units = self.layout.units
        number, size = list(units).index(name), units[name]
        group = rules.Group(name, number, size, self.clients)
        group = rules._HeldGroup.of(group, held_units(self.capacities, size))
        if name in self.frozen:
            q = 0 * q
        return self.rule(q, client, group, scores)


def fleet(
    layout: Layout,
    capacities: Sequence[float] | np.ndarray,
    rule: rules.Rule | None = None,
    participants: int | Mapping[float, int] | None = None,
    minimum: int = 1,
    frozen: Sequence[str] = (),
) -> Fleet:
    r"""Describe the clients by capacity, and set the number of participants.

    A client of capacity :math:`\beta` holds :math:`\lceil \beta n_l \rceil` of the
    :math:`n_l` units of each group. A matrix between two groups then shrinks to
    :math:`\beta^2` of its size. A warning tells if a client would hold clearly more
    than the fraction :math:`\beta` of all entries.

    In each round, a fixed number of clients of each capacity takes part, so that all
    shapes are static. They are drawn uniformly. Each distinct capacity is also
    compiled separately, so round measured capacities down to a few values.

    Args:
        layout: groups of units, from ``dbo.federated.layout`` or ``coordinates``.
        capacities: one capacity per client, in (0, 1].
        rule: rule that selects the units; by default ``dbo.federated.staggered()``.
        participants: number of clients in a round; by default all. A number is divided
            among the capacities in proportion to their clients. A dictionary gives the
            number for each capacity.
        minimum: smallest number of clients of capacity 1 in each round. These clients
            hold every entry of x and y. With 0, some entries may have no holder in a
            round, and keep their values.
        frozen: groups where a client holds the same units in all rounds, e.g.
            ``layout.lower_groups`` to train the same part of a personal y.

    Returns:
        A fleet for ``dbo.federated.channel``. Its ``levels`` start with the largest
        capacity.

    Examples:
        >>> units = dbo.federated.coordinates(jnp.ones(8), jnp.ones(4))
        >>> ten = fleet(units, [1.0] * 2 + [0.5] * 4 + [0.25] * 4, participants=5)
        >>> [(level.capacity, level.participants, level.kept) for level in ten.levels]
        [(1.0, 1, {}), (0.5, 2, {'x0': 4, 'y0': 2}), (0.25, 2, {'x0': 2, 'y0': 1})]

    References:
        Our formulation of arXiv:2512.24667, with the capacity levels of HeteroFL,
        arXiv:2010.01264.
    """
    rule = DEFAULT_RULE if rule is None else rule
    capacities = np.asarray(capacities, float)
    if not ((capacities > 0) & (capacities <= 1)).all():
        raise ValueError(f"`capacities` must be in (0, 1]; got {capacities}.")
    if not set(frozen) <= set(layout.units) or (frozen and rule is rules.magnitude()):
        raise ValueError(
            f"`frozen` must name groups of {list(layout.units)}, with a rule other "
            "than "
            f"`magnitude()`; got {frozen}."
        )
    sizes = {
        float(c): int(np.sum(capacities == c)) for c in np.unique(capacities)[::-1]
    }
    shares = _shares(sizes, participants, minimum)
    levels = [
        Level(c, np.flatnonzero(capacities == c), count, _kept(layout, c))
        for c, count in shares.items()
        if count
    ]
    _warn_of_size(layout, levels)
    return Fleet(layout, tuple(levels), rule, capacities, tuple(frozen))


def _warn_of_size(layout: Layout, levels: Sequence[Level]) -> None:
    """Warn if leaves that are never cut keep a sub-model far above its capacity."""
    leaves = jax.tree.leaves_with_path((layout.x, layout.y))
    sizes, total = np.array(layout.sizes), sum(layout.sizes)
    if not total:
        return
    groups = [[a.group for _, a in _cuts(label, layout.units)] for _, label in leaves]
    whole = sizes * np.array([not each for each in groups])
    for capacity, _, _, kept in reversed(levels):
        held = {name: kept.get(name, k) / k for name, k in layout.units.items()}
        shares = [math.prod(held[name] for name in each) for each in groups]
        share, margin = sizes @ shares / total, np.clip((1 - capacity) / 2, 0.1, 0.2)
        if share > capacity + margin and whole.sum() > margin * total:
            largest = (leaves[i][0] for i in np.argsort(-whole)[:3] if whole[i])
            names = ["xy"[p[0].idx] + jax.tree_util.keystr(p[1:]) for p in largest]
            _warnings.warn(
                f"A client of capacity {capacity:g} holds {share:.0%} of x and y, "
                f"because {whole.sum() / total:.0%} of them are never cut, above all "
                f"{', '.join(names)}. Give their axes groups in `labels`."
            )
            return


def _kept(layout, capacity) -> dict[str, int]:
    """Return the number of units that a client holds of each group that it cuts."""
    kept = {name: held_units(capacity, size) for name, size in layout.units.items()}
    return {name: int(k) for name, k in kept.items() if k < layout.units[name]}


def held_units(capacity, size: int):
    """Return the number of units that a client holds, out of ``size``."""
    return np.ceil(capacity * size - 1e-9)  # 0.07 * 100 is 7.000000000000001


def _shares(sizes, participants, minimum) -> dict[float, int]:
    """Return the number of participants of each capacity."""
    total = sum(sizes.values())
    shares = dict.fromkeys(sizes, 0)
    if participants is None:
        shares = sizes
    elif isinstance(participants, Mapping):
        shares |= participants
    elif isinstance(participants, int | np.integer) and participants <= total:
        if 1.0 in sizes:
            shares[1.0] = min(minimum, int(participants), sizes[1.0])
        # Largest remainder method. Among equal remainders, the largest capacity wins.
        while sum(shares.values()) < participants:
            behind = {c: participants * n - shares[c] * total for c, n in sizes.items()}
            shares[max(behind, key=behind.__getitem__)] += 1
        if idle := [c for c, count in shares.items() if participants > 0 == count]:
            raise ValueError(
                f"Capacities {idle} never take part. Increase {participants=}, or "
                f"round the {len(sizes)} distinct capacities down to a few, e.g. to "
                "powers of two: each needs a participant in every round."
            )
    possible = all(0 <= count <= sizes.get(c, 0) for c, count in shares.items())
    if not possible or not any(shares.values()):
        raise ValueError(
            f"`participants` needs 1 to {total} clients, or per capacity at most "
            f"{sizes}; got {participants}."
        )
    if shares.get(1.0, 0) < minimum:
        raise ValueError(
            f"A round needs {minimum=} clients of capacity 1; got "
            f"{shares.get(1.0, 0)}. If entries may have no holder, pass "
            "`channel=dbo.federated.channel(dbo.federated.fleet(..., minimum=0))` to "
            "`rabo` or `rafbo`. Or shrink the model to the largest client."
        )
    return shares


class FederatedChannel(NamedTuple):
    """The clients of a fleet and their uplink to the server."""

    fleet: Fleet
    uplink: Compressor | Channel | None

    @property
    def compressor(self) -> Compressor | None:
        """The uplink, if it is a compressor."""
        return self.uplink if isinstance(self.uplink, Compressor) else None


def channel(
    fleet: Fleet, uplink: Compressor | Channel | None = None
) -> FederatedChannel:
    """Connect the clients of a fleet with a server.

    Args:
        fleet: the clients and their sub-models, from ``dbo.federated.fleet``.
        uplink: a compressor for the client's sub-model; by default nothing is
            compressed. Or a channel with a server, e.g.
            ``dbo.channels.ef21(compressor)``, which sends variables of full width, with
            zeros outside the sub-model.

    Returns:
        The ``channel`` of all methods in ``dbo.federated``.

    Examples:
        >>> units = dbo.federated.coordinates(jnp.ones(8), jnp.ones(4))
        >>> clients = dbo.federated.fleet(units, [1.0, 0.5, 0.5])
        >>> dense = channel(clients)
        >>> quantized = channel(clients, dbo.compressors.qsgd(7))
    """
    with_server = isinstance(uplink, Channel) and uplink.kind == "server"
    if not (with_server or uplink is None or isinstance(uplink, Compressor)):
        raise ValueError(
            "`uplink` must be a compressor or a server channel, e.g. "
            f"`dbo.compressors.qsgd(7)`; got {getattr(uplink, 'kind', uplink)!r}."
        )
    return FederatedChannel(fleet, uplink)


class Drawn(NamedTuple):
    """Clients of one level that take part in a round."""

    clients: jax.Array  # (s,), their numbers
    kept: Kept  # group -> (s, k), the units that each of them holds


def draw(
    fleet: Fleet, key: jax.Array, q: jax.Array, scores: dict[str, jax.Array]
) -> tuple[Drawn, ...]:
    """Draw the participants of round ``q`` and select their units."""

    def at_level(number, level):
        clients = jnp.asarray(level.members, jnp.int32)
        if level.participants < len(level.members):
            own = jax.random.fold_in(key, number)
            few = _hashing.subset(own, len(clients), level.participants)
            clients = (
                jax.random.permutation(own, clients) if few is None else clients[few]
            )
        clients = clients[: level.participants]
        kept = jax.vmap(lambda client: fleet.kept(level, q, client, scores))(clients)
        return Drawn(clients, kept)

    return tuple(at_level(number, level) for number, level in enumerate(fleet.levels))
