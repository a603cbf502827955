r"""Strategies: local steps and exchanges that update one variable at all nodes.

In the formulas, row i of V is the variable at node i, and row i of D is its direction
there, e.g. a gradient. W V is the result of one exchange over a channel. The local step
:math:`-\alpha D` stands for any optax transform, e.g. ``optax.sgd(alpha)``, which each
node applies to its own row.

Adam and other normalizing transforms erase a weight in a node's objective if they get
the node's own direction, as in diffusion. Use :func:`allreduce`, e.g. over
:func:`dbojax.channels.relay`, which averages the directions first.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import _joined, mixing, nodes
from dbojax._helpers import _check, _trees
from dbojax._helpers._memory import settled
from dbojax._helpers._staging import staged, stages, together
from dbojax._helpers._traits import declare, declared
from dbojax._helpers._trees import repeat_numbers
from dbojax.base import Channel, State, Strategy, Tree
from dbojax.mixing import Mix
from dbojax.nodes.axis import once

__all__ = [
    "allreduce",
    "diffusion_atc",
    "diffusion_cta",
    "exact_diffusion",
    "extra",
    "gradient_push",
    "gradient_tracking",
    "gradient_tracking_atc",
    "moving_average",
    "nids",
    "projected",
]


class _Marked(Strategy):
    """A strategy with traits; `_replace` drops them, as it must."""


class Sides(NamedTuple):
    """A strategy with a server as its computations around the exchange, at one node."""

    channel: Channel
    init: Callable[[Tree], tuple[State, State]]  # v -> (common state, a worker's)
    send: Callable[[Tree, State], tuple[Tree, State]]  # of a direction, at a worker
    move: Callable[..., tuple[Tree, State]]  # (mean, common state, v) -> (v, state)


def _strategy(
    init: Callable,
    update: Callable,
    common: bool,
    sides: Sides | None,
    projection: Callable | None = None,
) -> Strategy:
    made = _Marked(init, update)
    declare(made, common=common, sides=sides, projection=projection)
    return made


def sides_of(strategy: Strategy) -> Sides | None:
    """Return the sides of a strategy, if real clients can run it."""
    return declared(strategy).sides


def projection_of(strategy: Strategy) -> Callable[[Tree], Tree] | None:
    """Return the projection with which each update of a strategy ends, if any."""
    return declared(strategy).projection


def is_common(strategy: Strategy) -> bool:
    """Return whether all nodes hold the same value after each update."""
    return declared(strategy).common


class _Plain(NamedTuple):
    """State of a strategy that stores nothing but the states of its parts."""

    channel: State
    optimizer: State


def allreduce(
    channel: Channel, optimizer: optax.GradientTransformation, known: Tree | None = None
) -> Strategy:
    r"""Average the directions over all nodes, then step.

    .. math:: V \leftarrow V - \alpha \bar D

    Args:
        channel: a channel with a server, e.g. ``dbo.channels.server()``.
        optimizer: local step along the mean direction.
        known: directions, ``(n, ...)``, that the channel state holds at the start;
            by default zero. ``Traffic`` does not count their bytes.

    Returns:
        A strategy that keeps equal rows equal. It also works if only some of the nodes
        take part in a step.

    Raises:
        ValueError: if the channel has no server, or if nodes start at different values.
            Only directions are exchanged, so the values would never agree.

    Examples:
        >>> move = allreduce(dbo.channels.server(), optax.sgd(1.0))
        >>> v, d = jnp.zeros((4, 2)), jax.random.normal(jax.random.key(1), (4, 2))
        >>> moved, _, _ = move.update(jax.random.key(0), v, d, move.init(v))
        >>> bool(jnp.allclose(moved, -dbo.node_mean(d)[None]))
        True
    """
    _check_parts(channel, optimizer)
    _check.server(channel, "allreduce")
    optimizer = _joined.transform(optimizer)

    def init(v):
        memory = channel.init(
            nodes.zeros(v) if known is None else _joined.like(v, known)
        )
        optimizer_state = nodes.vmap(optimizer.init)(nodes.common(v))
        return _Plain(memory, optimizer_state)

    @staged
    def update(key, v, direction, state, **mask):
        mean, memory, traffic = yield from stages(
            channel.exchange, key, direction, state.channel, **mask
        )
        before = repeat_numbers(state.optimizer, len(jax.tree.leaves(v)[0]))
        v, optimizer_state = once(move)(mean, before, v)
        return v, _Plain(memory, optimizer_state), traffic

    def move(mean, state, v):
        step, state = optimizer.update(mean, state, v)
        return _add(v, step), state

    sides = Sides(channel, lambda v: (optimizer.init(v), ()), lambda *same: same, move)
    made = _strategy(init, update, True, sides if known is None else None)
    return _joined.marked(made, channel)


def diffusion_cta(
    channel: Channel, optimizer: optax.GradientTransformation
) -> Strategy:
    r"""Diffusion, combine then adapt: :math:`V \leftarrow W V - \alpha D`.

    If the nodes' directions differ at the optimum, a constant step size leads to a
    point :math:`O(\alpha)` away from it.

    Args:
        channel: sends V.
        optimizer: local step, e.g. ``optax.sgd(0.1)``. A transform without a learning
            rate, such as ``optax.scale_by_adam()``, would step uphill. Adam erases a
            weight in the node's objective; :func:`allreduce` keeps it.

    Returns:
        A strategy with one exchange per update.

    Examples:
        >>> w = dbo.topology.metropolis(dbo.topology.ring(4))
        >>> channel = dbo.channels.exact(dbo.mixing.mixer(w))
        >>> move, v = diffusion_cta(channel, optax.sgd(0.1)), jnp.ones((4, 3))
        >>> moved, _, _ = move.update(jax.random.key(0), v, v, move.init(v))
        >>> bool(jnp.allclose(moved, 0.9 * v))
        True

    References:
        Chen and Sayed (2012), diffusion adaptation.
    """
    return _diffusion(channel, optimizer, adapt_first=False)


def diffusion_atc(
    channel: Channel, optimizer: optax.GradientTransformation
) -> Strategy:
    r"""Diffusion, adapt then combine: :math:`V \leftarrow W (V - \alpha D)`.

    Args:
        channel: sends the new V.
        optimizer: local step, e.g. ``optax.sgd(0.1)``. Adam erases a weight in the
            node's objective; :func:`allreduce` keeps it.

    Returns:
        A strategy with one exchange per update. It has the same :math:`O(\alpha)` bias
        as :func:`diffusion_cta`.
    """
    return _diffusion(channel, optimizer, adapt_first=True)


def _diffusion(channel, optimizer, adapt_first):
    _check_parts(channel, optimizer)

    def init(v):
        return _Plain(channel.init(v), _start(optimizer, v))

    @staged
    def update(key, v, direction, state):
        step, optimizer_state = _step(optimizer, direction, state.optimizer, v)
        v = _add(v, step) if adapt_first else v
        v, memory, traffic = yield from stages(channel.send, key, v, state.channel)
        v = v if adapt_first else _add(v, step)
        return v, _Plain(memory, optimizer_state), traffic

    return _joined.marked(Strategy(init, update), channel)


class _Tracking(NamedTuple):
    """State of gradient tracking."""

    tracker: Tree  # (n, ...); its mean over the nodes equals that of `direction`
    direction: Tree  # (n, ...), directions of the last update
    channel: State
    tracker_channel: State
    optimizer: State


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
    over compressed channels. So the nodes converge to the optimum of their mean
    objective.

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
    _check_parts(channel, optimizer)
    _check.kind(tracker_channel, Channel, "tracker_channel", "dbo.channels.exact(mix)")

    def init(v):
        # Separate zeros, because a state that is donated must not hold an array twice.
        tracker, direction = nodes.zeros(v), nodes.zeros(v)
        memory_v = channel.init(v)
        memory_t = tracker_channel.init(direction)
        return _Tracking(tracker, direction, memory_v, memory_t, _start(optimizer, v))

    @staged
    def update(key, v, direction, state, **extra):  # stacked, for the optimizer
        key_v, key_t = jax.random.split(key)
        change = optax.tree.sub(direction, state.direction)
        t = _add(state.tracker, change) if combine_last else state.tracker
        of_t = stages(tracker_channel.send, key_t, t, state.tracker_channel)
        if combine_last:
            t, memory_t, traffic_t = yield from of_t
            step, optimizer_state = _step(optimizer, t, state.optimizer, v, **extra)
            of_v = stages(channel.send, key_v, _add(v, step), state.channel)
            v, memory_v, traffic_v = yield from of_v
            traffic = traffic_t + traffic_v
        else:  # the old V is sent in the packet of T
            of_v = stages(channel.send, key_v, v, state.channel)
            both = yield from together([of_t, of_v])
            (t, memory_t, traffic_t), (mixed, memory_v, traffic_v) = both
            t = _add(t, change)
            t, before = settled(nodes.one(v), (t, state.optimizer))
            step, optimizer_state = _step(optimizer, t, before, v, **extra)
            v, traffic = _add(mixed, step), traffic_t | traffic_v
        state = _Tracking(t, direction, memory_v, memory_t, optimizer_state)
        return v, state, traffic

    return _joined.marked(Strategy(init, update), channel, tracker_channel)


class _Dual(NamedTuple):
    """State of EXTRA and exact diffusion."""

    dual: Tree  # (n, ...); its mean over the nodes is zero
    channel: State
    optimizer: State


def extra(
    channel: Channel,
    optimizer: optax.GradientTransformation,
    dual_gain: float | None = None,
) -> Strategy:
    r"""EXTRA: diffusion with a dual variable that removes its bias.

    .. math::
        V^{k+1} = W V^k - \alpha D^k - P^k, \qquad
        P^{k+1} = P^k + \kappa (V^k - W V^k), \qquad P^0 = 0

    With :math:`\kappa = 1/2` this is the published
    :math:`V^{k+1} = V^k + W V^k - \tfrac12 (I + W) V^{k-1} - \alpha (D^k - D^{k-1})`.

    Args:
        channel: sends V between neighbors, with symmetric weights.
        optimizer: local step that is linear in the direction, e.g. ``optax.sgd(0.1)``.
            With Adam the nodes would converge to a wrong point.
        dual_gain: kappa. The default is 1/2, or 0.1 over compressed channels, where P
            must change more slowly than the neighbors' copies of V converge. Also use
            0.1 for graphs that change over time.

    Returns:
        A strategy with one exchange per update; gradient tracking sends twice as much.

    Raises:
        ValueError: if the weights are not symmetric, the channel has a server, or
            ``dual_gain`` is not positive.

    Examples:
        >>> w = dbo.topology.metropolis(dbo.topology.ring(4))
        >>> move = extra(dbo.channels.exact(dbo.mixing.mixer(w)), optax.sgd(0.3))
        >>> goals = jnp.array([[0.0], [1.0], [2.0], [9.0]])
        >>> def step(_, carry):
        ...     v, state = carry
        ...     return move.update(jax.random.key(0), v, v - goals, state)[:2]
        >>> start = jnp.zeros((4, 1))
        >>> v, _ = jax.lax.fori_loop(0, 200, step, (start, move.init(start)))
        >>> bool(jnp.allclose(v, 3.0, atol=1e-4))
        True

    References:
        Shi, Ling, Wu and Yin (2015), arXiv:1404.6264. The primal-dual form and the gain
        are ours.
    """
    gain = _dual_gain(channel, optimizer, dual_gain, "extra")

    @staged
    def update(key, v, direction, state):
        step, optimizer_state = _step(optimizer, direction, state.optimizer, v)
        change, memory, traffic = yield from stages(
            channel.exchange, key, v, state.channel
        )
        total = jax.tree.map(lambda c, s, p: c + s - p, change, step, state.dual)
        dual = _new_dual(state.dual, gain, change)
        return _add(v, total), _Dual(dual, memory, optimizer_state), traffic

    init = functools.partial(_start_dual, channel, optimizer)
    return _joined.marked(Strategy(init, update), channel)


def exact_diffusion(
    channel: Channel,
    optimizer: optax.GradientTransformation,
    dual_gain: float | None = None,
) -> Strategy:
    r"""Exact diffusion (D²): diffusion with a dual variable that removes its bias.

    .. math::
        \Phi = V - \alpha D - P, \qquad V \leftarrow \tfrac12 (\Phi + W \Phi), \qquad
        P \leftarrow P + \kappa (\Phi - W \Phi)

    With :math:`\kappa = 1/2` this is the published :math:`\Psi^+ = V - \alpha D`,
    :math:`\Phi = \Psi^+ + V - \Psi`, :math:`V \leftarrow \tfrac12 (I + W) \Phi`.

    Args:
        channel: sends :math:`\Phi` between neighbors, with symmetric weights.
        optimizer: local step that is linear in the direction, e.g. ``optax.sgd(0.1)``.
        dual_gain: kappa. The default is 1/2, or 0.1 over compressed channels.

    Returns:
        A strategy with one exchange per update.

    Raises:
        ValueError: if the weights are not symmetric, the channel has a server, or
            ``dual_gain`` is not positive.

    Examples:
        >>> mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
        >>> move = exact_diffusion(dbo.channels.exact(mix), optax.sgd(0.3))
        >>> v, d = jnp.ones((4, 2)), jnp.array([[1.0, -1.0]] * 2 + [[-1.0, 1.0]] * 2)
        >>> moved, state, traffic = move.update(jax.random.key(0), v, d, move.init(v))
        >>> bool(jnp.allclose(dbo.node_mean(moved), 1.0)), traffic.rounds
        (True, 1)

    References:
        Yuan, Ying, Zhao and Sayed (2019), arXiv:1702.05122; Tang, Lian, Yan, Zhang and
        Liu (2018), arXiv:1803.07068. The gain is ours.
    """
    gain = _dual_gain(channel, optimizer, dual_gain, "exact_diffusion")
    update = functools.partial(_exact_diffusion, channel, optimizer, gain)
    init = functools.partial(_start_dual, channel, optimizer)
    return _joined.marked(Strategy(init, update), channel)


class _Nids(NamedTuple):
    """State of NIDS."""

    dual: _Dual
    started: jax.Array  # bool, False before the first update


def nids(
    channel: Channel,
    optimizer: optax.GradientTransformation,
    dual_gain: float | None = None,
) -> Strategy:
    r"""NIDS with one step size: exact diffusion after a first local step.

    .. math::
        V^1 = V^0 - \alpha D^0, \qquad
        V^{k+1} = \tfrac12 (I + W) \big(2 V^k - V^{k-1} - \alpha (D^k - D^{k-1})\big)

    Args:
        channel: sends the values between neighbors, with symmetric weights.
        optimizer: local step that is linear in the direction, e.g. ``optax.sgd(0.1)``.
        dual_gain: kappa of :func:`exact_diffusion`. The default is 1/2, or 0.1 over
            compressed channels.

    Returns:
        A strategy with one exchange per update. The first update does not need an
        exchange, but ``Traffic`` counts one.

    Examples:
        >>> mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
        >>> move = nids(dbo.channels.exact(mix), optax.sgd(0.5))
        >>> v, d = jnp.zeros((4, 1)), jnp.array([[1.0], [0.0], [0.0], [0.0]])
        >>> first, _, _ = move.update(jax.random.key(0), v, d, move.init(v))
        >>> first[:, 0].tolist()
        [-0.5, 0.0, 0.0, 0.0]

    References:
        Li, Shi and Yan (2019), arXiv:1704.07807.
    """
    gain = _dual_gain(channel, optimizer, dual_gain, "nids")

    def init(v):
        return _Nids(_start_dual(channel, optimizer, v), jnp.zeros((), bool))

    @staged
    def update(key, v, direction, state):
        old, started = state
        mixed, new, traffic = yield from stages(
            _exact_diffusion, channel, optimizer, gain, key, v, direction, old
        )
        step, _ = _step(optimizer, direction, old.optimizer, v)
        if_started = functools.partial(jnp.where, started)
        v = jax.tree.map(if_started, mixed, _add(v, step))
        # The first update changes neither the dual variable nor the channel's memory.
        dual = jax.tree.map(if_started, new, old)._replace(optimizer=new.optimizer)
        return v, _Nids(dual, jnp.ones_like(started)), traffic

    return _joined.marked(Strategy(init, update), channel)


def _start_dual(channel, optimizer, v):
    return _Dual(nodes.zeros(v), channel.init(v), _start(optimizer, v))


@staged
def _exact_diffusion(channel, optimizer, gain, key, v, direction, state):
    """Update v once by exact diffusion."""
    step, optimizer_state = _step(optimizer, direction, state.optimizer, v)
    phi = optax.tree.sub(_add(v, step), state.dual)
    change, memory, traffic = yield from stages(
        channel.exchange, key, phi, state.channel
    )
    v = jax.tree.map(lambda a, c: a + c / 2, phi, change)
    dual = _new_dual(state.dual, gain, change)
    return v, _Dual(dual, memory, optimizer_state), traffic


def _new_dual(dual, gain, change):
    """Return P + gain (V - W V), where ``change`` is W V - V.

    Changes sum to zero over the nodes, so the dual variables do, too.
    """
    return jax.tree.map(lambda p, c: p - jnp.asarray(gain, c.dtype) * c, dual, change)


def _dual_gain(channel, optimizer, gain, name):
    """Check the parts of a primal-dual strategy; return its gain."""
    _check_parts(channel, optimizer)
    if channel.kind == "server":
        raise ValueError(
            f"`{name}` needs a channel between neighbors, e.g. "
            "`dbo.channels.exact(mix)`. With a server use "
            "`dbo.strategies.allreduce(channel, optimizer)`."
        )
    _check.symmetric(channel.kind != "directed", name)
    if gain is None:
        return 0.1 if channel.kind == "compressed" else 0.5
    _check.positive(gain, f"{name}(dual_gain)")
    return gain


class _PushSum(NamedTuple):
    """State of gradient push."""

    weight: jax.Array  # (n,), the push-sum weights; their mean is one
    tracker: Tree  # (n, ...); its sum over the nodes equals that of `direction`
    direction: Tree  # (n, ...), directions of the last update
    exchanges: jax.Array  # int32, number of exchanges so far
    optimizer: State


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
    _check_optimizer(optimizer)

    def init(v):
        leaf = jax.tree.leaves(v)[0]
        weight = jnp.ones(len(leaf), jnp.promote_types(leaf.dtype, jnp.float32))
        # Separate zeros, because a state that is donated must not hold an array twice.
        tracker, direction = nodes.zeros(v), nodes.zeros(v)
        exchanges = jnp.zeros((), jnp.int32)
        return _PushSum(weight, tracker, direction, exchanges, _start(optimizer, v))

    def update(key, v, direction, state):
        tracker = _add(state.tracker, optax.tree.sub(direction, state.direction))
        mean = nodes.scale(1 / state.weight, tracker)
        step, optimizer_state = _step(optimizer, mean, state.optimizer, v)
        u = nodes.scale(state.weight, _add(v, step))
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


class _Average(NamedTuple):
    """Moving average of the directions, and the state of the inner strategy."""

    average: Tree  # (n, ...), at least float32
    strategy: State
    started: jax.Array  # (n,) bool; where False, the next direction is the average


def moving_average(
    strategy: Strategy, weight: float, from_first: bool = False
) -> Strategy:
    r"""Move along :math:`R \leftarrow (1 - \theta) R + \theta D` instead of D.

    Args:
        strategy: gets the moving average R as its direction.
        weight: theta in (0, 1]; with 1, R equals D.
        from_first: start the average at the first direction instead of zero.

    Returns:
        A strategy that sends the same messages as the given one.

    Examples:
        >>> plain = dbo.strategies.allreduce(dbo.channels.server(), optax.sgd(1.0))
        >>> for from_first in (False, True):
        ...     move, v = moving_average(plain, 0.25, from_first), jnp.zeros(2)
        ...     moved, _, _ = move.update(jax.random.key(0), v, v + 8, move.init(v))
        ...     print(moved.tolist())
        [-2.0, -2.0]
        [-8.0, -8.0]
    """
    _check_strategy(strategy, "moving_average")
    _check.positive(weight, "weight", 1)

    def init(v):
        started = jnp.full(len(jax.tree.leaves(v)[0]), not from_first)
        return _Average(nodes.zeros(_trees.wide(v)), strategy.init(v), started)

    def averaged(direction, state):
        average = _trees.averaged(weight, state.average, direction)
        return _trees.where(state.started, average, _trees.wide(direction))

    @staged
    @functools.wraps(strategy.update)
    def update(key, v, direction, state, **mask):
        average = averaged(direction, state)
        started = jnp.ones_like(state.started)
        if mask:  # absent nodes keep their average
            present = nodes.present(mask["mask"].mask, v)
            average = _trees.where(present, average, state.average)
            started = state.started | present
        direction = optax.tree.cast_like(average, direction)
        v, memory, traffic = yield from stages(
            strategy.update, key, v, direction, state.strategy, **mask
        )
        return v, _Average(average, memory, started), traffic

    def begin(inner, v):
        common, own = inner.init(v)
        zeros = optax.tree.zeros_like(_trees.wide(v))
        return common, _Average(zeros, own, jnp.array(not from_first))

    def send(inner, direction, state):
        average = averaged(direction, state)
        sent, own = inner.send(optax.tree.cast_like(average, direction), state.strategy)
        return sent, _Average(average, own, jnp.array(True))

    if sides := sides_of(strategy):
        sides = sides._replace(
            init=functools.partial(begin, sides), send=functools.partial(send, sides)
        )
    made = _strategy(init, update, is_common(strategy), sides, projection_of(strategy))
    return _joined.marked(made, strategy)


def projected(strategy: Strategy, project: Callable[[Tree], Tree]) -> Strategy:
    """Project each node's value after every update.

    A projected y needs :func:`dbojax.oracles.penalty`, and the same projection for z.

    Args:
        strategy: updates the value.
        project: function of one node's tree, e.g. from ``optax.projections``.

    Returns:
        A strategy that sends the same messages as the given one.

    Examples:
        >>> plain = allreduce(dbo.channels.server(), optax.sgd(1.0))
        >>> move = projected(plain, optax.projections.projection_l2_ball)
        >>> v = jnp.zeros((2, 2))
        >>> moved, _, _ = move.update(jax.random.key(0), v, v - 3.0, move.init(v))
        >>> bool(jnp.allclose(jnp.linalg.norm(moved, axis=1), 1.0))
        True
    """
    _check_strategy(strategy, "projected")
    project = _joined.on_trees(project)

    @staged
    @functools.wraps(strategy.update)
    def update(*args, **mask):
        v, state, traffic = yield from stages(strategy.update, *args, **mask)
        return each(project)(v), state, traffic

    def move(inner, *args):
        v, state = inner.move(*args)
        return project(v), state

    if sides := sides_of(strategy):
        sides = sides._replace(move=functools.partial(move, sides))
    each = once if is_common(strategy) else nodes.vmap
    earlier = projection_of(strategy)
    both = (lambda v: project(earlier(v))) if earlier else project
    made = _strategy(strategy.init, update, is_common(strategy), sides, both)
    return _joined.marked(made, strategy)


def _start(optimizer, v):
    """Return the transform's initial state at each node, with different random keys."""

    def start(v, node):
        return _trees.reseed(_joined.transform(optimizer).init(v), node)

    return nodes.vmap(start)(v, nodes.own(np.arange(nodes.count(v)), v))


def _step(optimizer, direction, state, v, **extra):
    """Apply the optax transform at each node; return the step and the new state."""

    def update(direction, state, v, extra):
        return _joined.transform(optimizer).update(direction, state, v, **extra)

    state = repeat_numbers(state, len(jax.tree.leaves(v)[0]))
    return nodes.vmap(update)(direction, state, v, extra)


def _add(v, change):
    """Return ``v + change`` in the dtypes of v; a float64 change would widen them."""
    return jax.tree.map(lambda a, b: (a + b).astype(a.dtype), v, change)


def _check_parts(channel, optimizer):
    _check.kind(channel, Channel, "channel", "dbo.channels.exact(mix)")
    _check_optimizer(optimizer)


def _check_optimizer(optimizer):
    _check.optimizer(optimizer)


def _check_strategy(strategy, name):
    example = "dbo.strategies.allreduce(channel, optax.sgd(0.1))"
    _check.kind(strategy, Strategy, f"{name}(strategy)", example)
