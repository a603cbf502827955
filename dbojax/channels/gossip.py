"""Channels between neighbors on a graph."""

import contextlib
import contextvars
import dataclasses
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import _joined, mixing, nodes
from dbojax._helpers import _check, _printing, _trees
from dbojax._helpers._memory import settled
from dbojax._helpers._staging import staged, stages
from dbojax._tracing.constants import editable
from dbojax.base import Channel, Compressor, Traffic, Tree
from dbojax.channels import _momentum
from dbojax.channels._momentum import Momentum
from dbojax.channels._one_device import visit
from dbojax.compressors import direct
from dbojax.compressors._balanced import by_leaf
from dbojax.compressors._sharded import on_shards
from dbojax.mixing import Mix
from dbojax.nodes._summaries import is_remote, unless_equal

_LEAVES_APART = contextvars.ContextVar("leaves_apart", default=False)


@contextlib.contextmanager
def leaves_apart() -> Iterator[None]:
    """Let compressed gossip keep the noise of each leaf to itself; see `by_leaf`.

    A transform cannot replace the channels that its strategy has closed over.
    """
    with _LEAVES_APART.set(True):
        yield


def _prepared(compressor: Compressor) -> Compressor:
    return direct.for_joined(by_leaf(compressor) if _LEAVES_APART.get() else compressor)


@dataclasses.dataclass(frozen=True, eq=False)
class _Exact:
    """One exchange of the values themselves."""

    mix: Mix
    gamma: float

    @staged
    def __call__(self, key, v, step):
        """Return the change W v - v, the number of exchanges, and the traffic."""
        public = yield from stages(mixing.publish, self.mix, v, step=step)
        weights = partial(self.mix.at, key, step)
        change = mixing.pull(self.mix, public, v, self.gamma, weights)
        return change, step + 1, self.mix.traffic(v)


class _ExactOnFixedGraph(_Exact):
    """The same with `Channel.send`'s shortcut, which is faster on CPU."""

    @staged
    def send(self, key, v, step):
        """Return W v directly, instead of the change that is added to v."""
        del key
        mixed = yield from stages(self.mix.apply, v, self.gamma)
        return mixed, step + 1, self.mix.traffic(v)


@_printing.as_call
def exact(mix: Mix, gamma: float = 1.0, momentum: Momentum = 0.0) -> Channel:
    r"""Send the values themselves, over a fixed, changing or lossy graph.

    .. math:: v_i \leftarrow v_i + \gamma \sum_j w_{ij}(t) (v_j - v_i)

    With a ``momentum`` :math:`\beta`, each node adds this change c to a velocity, and
    looks ahead as in Nesterov's method. Nothing more is sent.

    .. math::
        m_i \leftarrow c_i + \beta m_i, \qquad v_i \leftarrow v_i + c_i + \beta m_i

    On a graph with the spectral gap :math:`\rho`, the nodes then agree in about
    :math:`1 / \sqrt\rho` exchanges in place of :math:`1 / \rho`. Gradient tracking and
    diffusion take such a channel; EXTRA, exact diffusion, NIDS and ``local_updates``
    refuse it.

    Args:
        mix: mixing weights, ``dbo.mixing.mixer(w)``.
        gamma: consensus step in (0, 1]; 1 gives ``W v``. With momentum, a step above
            0.6 counts as 0.6, which is stable on every graph.
        momentum: a number in [0, 1), for a fixed, undirected graph without losses.
            ``"auto"`` takes :math:`(2 - r) / (2 + r)` with :math:`r = \sqrt{\gamma
            \rho}`, at most 0.98. It takes 0 if the gap is 0.095 or more, if the weights
            are traced, and on all other kinds of graphs. With a momentum other than 0,
            the channel's state also holds the velocity.

    Returns:
        A channel whose message is the value of one node. The mean over the nodes does
        not change.

    Raises:
        ValueError: if ``gamma`` is not in (0, 1], rows of the weights do not sum to
            one, or a directed graph loses messages. If a number as ``momentum`` comes
            with a graph that is directed, changes or loses messages.

    Examples:
        >>> w = dbo.topology.metropolis(dbo.topology.ring(4))
        >>> channel = exact(dbo.mixing.mixer(w))
        >>> v = jnp.array([[0.0], [3.0], [0.0], [0.0]])
        >>> mixed, _, traffic = channel.send(jax.random.key(0), v, channel.init(v))
        >>> mixed[:, 0].tolist(), traffic.rounds
        ([1.0, 1.0, 1.0, 0.0], 1)
    """
    _check.kind(mix, Mix, "exact(mix)", "dbo.mixing.mixer(w)")
    _check.positive(gamma, "gamma", 1)
    symmetric = mix.is_symmetric()
    _check.symmetric(mix.up is None or symmetric, "exact")
    momentum = _momentum.chosen(momentum, mix, None, gamma)
    gamma = _momentum.stable_gamma(gamma, momentum)

    def init(known):
        known = _trees.floating(known, "v")
        jax.eval_shape(partial(mixing.publish, mix), known)  # checks the node count
        return jnp.zeros((), jnp.int32)  # number of exchanges so far

    kind = "symmetric" if symmetric else "directed"
    fixed = mix.is_fixed() and isinstance(gamma, float | int)
    exchange = (_ExactOnFixedGraph if fixed else _Exact)(mix, gamma)
    plain = _joined.marked(Channel(init, exchange, kind))
    return _momentum.accelerated(plain, momentum)


@_printing.as_call
def choco(
    mix: Mix, compressor: Compressor, gamma: float, momentum: Momentum = 0.0
) -> Channel:
    r"""CHOCO gossip: send compressed differences to public copies, and mix the copies.

    .. math::
        q_i = C(v_i - \hat v_i), \quad \hat v_i \leftarrow \hat v_i + q_i, \quad
        v_i \leftarrow v_i + \gamma \sum_j w_{ij} (\hat v_j - \hat v_i)

    Node i and all its neighbors hold the same copy :math:`\hat v_i`, since they all
    get every message :math:`q_i`.

    Args:
        mix: mixing weights of a fixed graph.
        compressor: a contraction (it declares ``delta``).
        gamma: consensus step in (0, 1]. Start with 0.3, or with 1.5 times the fraction
            that a sparsifier sends if that is less. Halve it if the nodes diverge.
        momentum: accelerates gossip on a slow graph, as in :func:`exact`. Use it with
            ``blockwise()`` and ``gamma=0.6``, or with a compressor whose ``delta`` is
            at least 0.9. Others, such as top-k and signs, send some entries so late
            that momentum can make the nodes diverge. With them, ``"auto"`` takes at
            most 0.3, and a larger number gives a warning. If a method diverges all the
            same, as can happen with a few entries, lower ``momentum`` or ``gamma``.

    Returns:
        A channel whose message is the compressor's payload. The mean over the nodes
        does not change.

    Raises:
        ValueError: if ``gamma`` is not in (0, 1], the graph changes or loses messages,
            or the compressor is not a contraction.

    Examples:
        >>> mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
        >>> channel = choco(mix, dbo.compressors.top_k(1), gamma=0.5)
        >>> v = jax.random.normal(jax.random.key(1), (4, 8))
        >>> mixed, _, _ = channel.send(jax.random.key(0), v, channel.init(0 * v))
        >>> bool(jnp.allclose(dbo.node_mean(mixed), dbo.node_mean(v), atol=1e-6))
        True

    References:
        Koloskova, Stich and Jaggi (2019), arXiv:1902.00340, CHOCO-Gossip. That paper
        writes omega for the contraction that is called delta here.
    """
    _check_gossip(mix, compressor, gamma, "choco")
    if not mix.is_fixed():
        raise ValueError(
            "`choco` needs a fixed graph, since copies would differ after a lost "
            "message. Use `dbo.channels.choco_links`."
        )
    momentum = _momentum.chosen(momentum, mix, compressor, gamma)
    gamma = _momentum.stable_gamma(gamma, momentum)

    def refresh(whole, key, given, copy):
        v, units = given
        difference = direct.divided(_trees.difference(v, copy), units)
        sent = direct.roundtrip(whole)(key, difference, copy)
        return (), jax.tree.map(jnp.add, copy, direct.multiplied(sent, units))

    # `units` is a state of this channel. Differences are compressed in the units that
    # `unit_of` computes from its copies.
    @staged
    def exchange(key, v, public, units=None, unit_of=lambda copy: copy):
        whole = _prepared(compressor)
        codec = on_shards(whole, v)

        def updated(message, copy, units=None):
            sent = codec.decompress(message, copy)
            return jax.tree.map(jnp.add, copy, direct.multiplied(sent, unit_of(units)))

        keys, own, like = nodes.keys(key, v), units and unit_of(units.own), nodes.one(v)
        if direct.is_direct(whole) and nodes.mesh_of((v, public)) is None:
            without_payloads = partial(refresh, whole)
            _, copies = visit(without_payloads, keys, (v, own), public.own)
            public = mixing.publish(mix, copies)
            change = mixing.pull(mix, public, v, gamma)
            return change, public, _traffic(mix, whole, v)
        difference = direct.divided(_trees.difference(v, public.own), own)
        message = nodes.vmap(codec.compress)(keys, difference)
        message, public = settled(like, (message, public))
        # A node and its neighbors add the same decoded message to their copies.
        before = filter(None, (public, units))
        public = yield from stages(mixing.publish, mix, message, updated, *before)
        traffic = mix.traffic(message) if codec is whole else _traffic(mix, whole, v)
        return mixing.pull(mix, public, v, gamma), public, traffic

    def init(known):
        known = _trees.wide(_trees.floating(known, "v"))
        if not is_remote(known):
            return mixing.publish(mix, known)
        copies = unless_equal(
            lambda v: mixing.publish(mix, v).copies, partial(_for_links, mix), known
        )
        return mixing.Public(known, copies)

    kind = "compressed" if mix.is_symmetric() else "directed"
    plain = _joined.marked(Channel(init, exchange, kind))
    return _momentum.accelerated(plain, momentum)


class _LinkCopies(NamedTuple):
    """Copies of the values at both ends of each link, ``(n, K - 1, ...)``.

    Both ends hold both copies.
    """

    sent: Tree  # the neighbor's copy of the node's value
    received: Tree  # the node's copy of the neighbor's value
    step: jax.Array  # int32, number of exchanges so far


@_printing.as_call
def choco_links(mix: Mix, compressor: Compressor, gamma: float) -> Channel:
    r"""CHOCO gossip with one copy per link, for graphs that change or lose messages.

    .. math::
        \hat v_{ij} \leftarrow \hat v_{ij} + C(v_j - \hat v_{ij}), \qquad
        v_i \leftarrow v_i + \gamma \sum_j w_{ij}(t) (\hat v_{ij} - \hat v_{ji})

    for all links whose messages arrive. Here :math:`\hat v_{ij}` is node i's copy of
    :math:`v_j`, which node j holds as well. The mean over the nodes does not change,
    whichever messages are lost.

    Args:
        mix: symmetric mixing weights, e.g. ``dbo.mixing.lossy(mix, 0.2)``.
        compressor: a contraction (it declares ``delta``).
        gamma: consensus step in (0, 1].

    Returns:
        A channel that sends a different message over each link. Each node holds two
        copies per link.

    Raises:
        ValueError: if the weights are not symmetric, ``gamma`` is not in (0, 1], or the
            compressor is not a contraction.

    References:
        Our formulation of CHOCO-Gossip, arXiv:1902.00340, for links that fail.
    """
    _check_gossip(mix, compressor, gamma, "choco_links")
    _check.symmetric(mix.is_symmetric(), "choco_links")
    here, others = np.broadcast_arrays(mix.neighbours[:, :1], mix.neighbours[:, 1:])
    links = np.arange(others.size).reshape(others.shape)

    def on_links(f):
        """Apply a function of one link to all links of all nodes."""
        return nodes.vmap(jax.vmap(f))

    def from_other_end(message, step):
        """Return the messages that the other ends of the links have sent."""
        flat = jax.tree.map(lambda leaf: leaf.reshape(-1, *leaf.shape[2:]), message)
        return stages(mix.fetch, mixing.other_end(mix.neighbours), links, flat, step)

    def updated(decompress, delivered, message, copy, units):
        """Add a message to a copy, unless the message is lost."""
        decoded = direct.multiplied(decompress(message, copy), units)
        return jax.tree.map(lambda a, q: jnp.where(delivered, a + q, a), copy, decoded)

    def pull(weights, received, sent, v):
        """Return the weighted sum of the differences over the links of each node."""
        weights = (editable("gamma", gamma) * weights).astype(sent.dtype)
        difference = _trees.difference(received, sent)
        change = jnp.einsum("nk,nk...->n...", weights, difference, precision="highest")
        return change.astype(v.dtype)

    def init(known):
        known = _trees.wide(_trees.floating(known, "v"))
        own = partial(_for_links, mix)
        received = unless_equal(partial(nodes.exchange, others), own, known)
        return _LinkCopies(own(known), received, jnp.zeros((), jnp.int32))

    @staged
    def exchange(key, v, state, units=None, unit_of=lambda copy: copy):  # as `choco`
        mixing.check_slots(mix, state.sent)
        ours, theirs = map(unit_of, units[:2]) if units else (None, None)
        weights = nodes.own(mix.at(key, state.step), v)[:, 1:]
        delivered = weights > 0
        # `mix.at` draws the lost messages from the first half of the key.
        key_messages = jax.random.split(_trees.threefry(key))[1]
        keys = nodes.own(mixing.pair_keys(key_messages, here, others), v)
        difference = _trees.difference(
            jax.tree.map(lambda a: a[:, None], v), state.sent
        )
        on_one_device, whole = nodes.mesh_of((v, state)) is None, _prepared(compressor)
        codec = direct.without_payload(whole) if on_one_device else on_shards(whole, v)
        message = on_links(codec.compress)(keys, direct.divided(difference, ours))
        answer = yield from from_other_end(message, state.step)
        update = on_links(partial(updated, codec.decompress))
        sent = update(delivered, message, state.sent, ours)
        received = update(delivered, answer, state.received, theirs)
        change = jax.tree.map(partial(pull, weights), received, sent, v)
        traffic = _traffic(mix, whole, v)
        return change, _LinkCopies(sent, received, state.step + 1), traffic

    return _joined.marked(Channel(init, exchange, "compressed"))


@_printing.as_call
def local() -> Channel:
    """No communication, for variables that each node updates alone.

    Examples:
        >>> v = jnp.array([[1.0], [5.0]])
        >>> new, _, traffic = local().send(jax.random.key(0), v, ())
        >>> new.tolist() == v.tolist(), traffic.total
        (True, 0)
    """

    def exchange(key, v, state):
        del key
        return jax.tree.map(jnp.zeros_like, v), state, Traffic()

    return _joined.marked(Channel(lambda known: (), exchange, "local"))


def _for_links(mix: Mix, v: Tree) -> Tree:
    """Return a copy of each node's value for each of its links."""
    links = mix.neighbours.shape[1] - 1
    return jax.tree.map(lambda a: jnp.repeat(a[:, None], links, 1), v)


def has_copies(state: Tree) -> bool:
    """Return whether a state holds that of compressed gossip, in any wrapper."""

    def is_copy(part: Tree) -> bool:
        return isinstance(part, mixing.Public | _LinkCopies)

    return any(map(is_copy, jax.tree.leaves(state, is_leaf=is_copy)))


def link_ends(mix: Mix, state: mixing.Public | _LinkCopies) -> tuple[Tree, Tree]:
    """Return the copies of a node and of its neighbor on each link, (n, K - 1, ...)."""
    if isinstance(state, _LinkCopies):
        return state.sent, state.received
    if jax.tree.leaves(state.copies):
        return _for_links(mix, state.own), state.copies
    return _for_links(mix, state.own), nodes.exchange(mix.neighbours[:, 1:], state.own)


def _traffic(mix: Mix, compressor: Compressor, v: Tree) -> Traffic:
    """Count the bytes of a compressed difference to a copy of v, on each link."""
    size = direct.message_bytes(compressor, _trees.wide_shapes(nodes.one(v)))
    return mix.traffic(jax.ShapeDtypeStruct((1, size), np.uint8))


def _check_gossip(mix, compressor, gamma, name):
    _check.kind(mix, Mix, f"{name}(mix)", "dbo.mixing.mixer(w)")
    _check.positive(gamma, "gamma", 1)
    _check.contraction(compressor, name)
