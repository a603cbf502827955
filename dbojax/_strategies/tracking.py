"""Strategies that track the mean direction over a graph."""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined, mixing, nodes
from dbojax._helpers import _check, _printing, _trees
from dbojax._helpers._memory import settled
from dbojax._helpers._staging import staged, stages, together
from dbojax._pairings import rules as pairings
from dbojax._strategies.parts import (
    added,
    checked,
    checked_parts,
    local_step,
    optimizer_states,
)
from dbojax.base import Channel, State, Strategy, Tree
from dbojax.mixing import Mix


class _Tracking(NamedTuple):
    """State of gradient tracking."""

    tracker: Tree  # (n, ...); its mean over the nodes equals that of `direction`
    direction: Tree  # (n, ...), directions of the last update
    channel: State
    tracker_channel: State
    optimizer: State


@_printing.as_call
def gradient_tracking(
    channel: Channel,
    optimizer: optax.GradientTransformation,
    tracker_channel: Channel | None = None,
) -> Strategy:
    r"""Gradient tracking (DIGing): step along an estimate T of the mean direction.

    .. math::
        T \leftarrow W T + D - D^-, \qquad V \leftarrow W V - \alpha T

    :math:`D^-` are the directions of the previous update. At the start, T and
    :math:`D^-` are zero. The mean of T over the nodes always equals that of D, also
    over compressed gossip. So the nodes converge to the optimum of their mean
    objective. That fails over a server that compresses, which needs :func:`allreduce`.

    T is stored and sent in at least float32, since its mean keeps every rounding error.

    Args:
        channel: sends V.
        optimizer: local step along T.
        tracker_channel: sends T; by default ``channel``.

    Returns:
        A strategy that sends V and T in one packet per update.

    Examples:
        >>> w = dbo.topology.metropolis(dbo.topology.ring(4))
        >>> channel = dbo.channels.exact(dbo.mixing.mixer(w))
        >>> move, key = gradient_tracking(channel, optax.sgd(0.1)), jax.random.key(0)
        >>> v, d = jnp.zeros((4, 2)), jax.random.normal(key, (4, 2))
        >>> _, state, _ = move.update(key, v, d, move.init(v))
        >>> bool(jnp.allclose(dbo.node_mean(state.tracker), dbo.node_mean(d)))
        True

    References:
        Nedić, Olshevsky and Shi (2017), DIGing. Over ``dbo.channels.choco`` this is the
        compressed gradient tracking of BEER, Zhao et al. (2022), arXiv:2201.13320.
    """
    return _tracking(channel, optimizer, tracker_channel, combine_last=False)


@_printing.as_call
def gradient_tracking_atc(
    channel: Channel,
    optimizer: optax.GradientTransformation,
    tracker_channel: Channel | None = None,
) -> Strategy:
    r"""Gradient tracking that mixes after each local step, not before it (Aug-DGM).

    .. math::
        T \leftarrow W (T + D - D^-), \qquad V \leftarrow W (V - \alpha T)

    Args:
        channel: sends V.
        optimizer: local step along T.
        tracker_channel: sends T; by default ``channel``.

    Returns:
        A strategy with two rounds per update, because V can only be sent after the new
        T has arrived.
    """
    return _tracking(channel, optimizer, tracker_channel, combine_last=True)


def _tracking(channel, optimizer, tracker_channel, combine_last):
    if tracker_channel is None:
        tracker_channel = channel
    optimizer = checked_parts(channel, optimizer)
    _check.kind(tracker_channel, Channel, "tracker_channel", "dbo.channels.exact(mix)")

    def init(v):
        tracker, direction = nodes.zeros(_trees.widened(v)), nodes.zeros(v)
        memory_v = channel.init(v)
        memory_t = tracker_channel.init(nodes.zeros(tracker))
        return _Tracking(
            tracker, direction, memory_v, memory_t, optimizer_states(optimizer, v)
        )

    @staged
    def update(key, v, direction, state, **extra):  # stacked, for the optimizer
        key_v, key_t = jax.random.split(key)
        t, now, last = _trees.widened((state.tracker, direction, state.direction))
        change = optax.tree.sub(now, last)
        t = added(t, change) if combine_last else t
        of_t = stages(tracker_channel.send, key_t, t, state.tracker_channel)
        if combine_last:
            t, memory_t, traffic_t = yield from of_t
            step, optimizer_state = local_step(
                optimizer, optax.tree.cast_like(t, v), state.optimizer, v, **extra
            )
            of_v = stages(channel.send, key_v, added(v, step), state.channel)
            v, memory_v, traffic_v = yield from of_v
            traffic = traffic_t + traffic_v
        else:  # the old V is sent in the packet of T
            of_v = stages(channel.send, key_v, v, state.channel)
            both = yield from together([of_t, of_v])
            (t, memory_t, traffic_t), (mixed, memory_v, traffic_v) = both
            t = added(t, change)
            t, before = settled(nodes.one(v), (t, state.optimizer))
            mean = optax.tree.cast_like(t, v)
            step, optimizer_state = local_step(optimizer, mean, before, v, **extra)
            v, traffic = added(mixed, step), traffic_t | traffic_v
        state = _Tracking(t, direction, memory_v, memory_t, optimizer_state)
        return v, state, traffic

    name = "gradient_tracking_atc" if combine_last else "gradient_tracking"
    rule = functools.partial(pairings.of_tracking, name, channel, tracker_channel)
    made = Strategy(checked(init, rule), update)
    return _joined.marked(made, channel, tracker_channel)


class _PushSum(NamedTuple):
    """State of gradient push."""

    weight: jax.Array  # (n,), the push-sum weights; their mean is one
    tracker: Tree  # (n, ...); its sum over the nodes equals that of `direction`
    direction: Tree  # (n, ...), directions of the last update
    exchanges: jax.Array  # int32, number of exchanges so far
    optimizer: State


@_printing.as_call
def gradient_push(mix: Mix, optimizer: optax.GradientTransformation) -> Strategy:
    r"""Gradient tracking by push-sum, for directed graphs.

    .. math::
        T \leftarrow T + D - D^-, \qquad
        (U, w, T) \leftarrow A \, (w V - \alpha T, w, T), \qquad V \leftarrow U / w

    At the start, w is 1 and T is 0. The columns of A sum to one, so an exchange keeps
    the sum over the nodes. Its rows do not sum to one, so equal values do not stay
    equal; dividing by w corrects this. The optimizer gets :math:`T / w`, the node's
    estimate of the mean direction.

    Every node must receive from another node. Otherwise its weight w decays to zero,
    and its values are NaN after a few hundred exchanges.

    Args:
        mix: ``dbo.mixing.mixer(dbo.topology.push_weights(adjacency))``. The graph may
            change over time and lose messages.
        optimizer: local step along ``T / w``.

    Returns:
        A strategy that sends U, w and T in one packet per update.

    Examples:
        >>> edges = dbo.topology.exponential(5)
        >>> edges[0, 1] = False
        >>> mix = dbo.mixing.mixer(dbo.topology.push_weights(edges))
        >>> move, v = gradient_push(mix, optax.sgd(0.1)), jnp.zeros(5)
        >>> b = jnp.arange(5.0)
        >>> state, update = move.init(v), jax.jit(move.update)
        >>> for _ in range(200):
        ...     v, state, _ = update(jax.random.key(0), v, v - b, state)
        >>> bool(jnp.allclose(v, 2.0, atol=1e-4)), bool(jnp.ptp(state.weight) > 0.1)
        (True, True)

    References:
        Our formulation of Push-DIGing, Nedić, Olshevsky and Shi (2017),
        arXiv:1607.03218; with stochastic gradients Assran, Loizou, Ballas and Rabbat
        (2019), arXiv:1811.10792.
    """
    _check.kind(mix, Mix, "gradient_push(mix)", "dbo.mixing.mixer(w)")
    optimizer = _joined.transform(_check.optimizer(optimizer))

    def init(v):
        leaf = jax.tree.leaves(v)[0]
        weight = jnp.ones(len(leaf), jnp.promote_types(leaf.dtype, jnp.float32))
        tracker, direction = nodes.zeros(_trees.widened(v)), nodes.zeros(v)
        exchanges = jnp.zeros((), jnp.int32)
        return _PushSum(
            weight, tracker, direction, exchanges, optimizer_states(optimizer, v)
        )

    def update(key, v, direction, state):
        t, now, last = _trees.widened((state.tracker, direction, state.direction))
        tracker = added(t, optax.tree.sub(now, last))
        mean = optax.tree.cast_like(nodes.scale(1 / state.weight, tracker), v)
        step, optimizer_state = local_step(optimizer, mean, state.optimizer, v)
        u = nodes.scale(state.weight, added(v, step))
        packet = u, state.weight, tracker
        u, weight, tracker = _push(mix, key, packet, state.exchanges)
        exchanges = state.exchanges + 1
        state = _PushSum(weight, tracker, direction, exchanges, optimizer_state)
        return nodes.scale(1 / weight, u), state, mix.traffic(packet)

    return _joined.marked(Strategy(init, update))


def _push(mix: Mix, key: jax.Array, v: Tree, step: jax.Array) -> Tree:
    r"""Return :math:`\sum_j a_{ij} v_j` with weights whose columns sum to one.

    If a message is lost, its sender keeps the value, so that sums over the nodes do not
    change.
    """
    a = jnp.asarray(mix.weights)[step % len(mix.weights)]
    if mix.up is not None:
        lost = (a - mix.at(key, step))[:, 1:]  # by receiver
        returned = lost.reshape(-1)[mixing.other_end(mix.neighbours)]  # by sender
        # Unused slots repeat the node itself.
        used = mix.neighbours[:, 1:] != mix.neighbours[:, :1]
        a = a.at[:, 1:].add(-lost)
        a = a.at[:, 0].add(jnp.where(used, returned, 0).sum(1))
    change = mixing.pull(mix, mixing.publish(mix, v, step=step), v, weights=a)
    return jax.tree.map(jnp.add, change, nodes.scale(a.sum(1), v))
