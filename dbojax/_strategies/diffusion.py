"""Diffusion, and the forms whose dual variable removes its bias."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined, nodes
from dbojax._helpers import _check, _printing
from dbojax._helpers._staging import staged, stages
from dbojax._pairings import rules as pairings
from dbojax._strategies.parts import (
    _Plain,
    added,
    checked,
    checked_parts,
    local_step,
    optimizer_states,
)
from dbojax.base import Channel, State, Strategy, Tree
from dbojax.channels import _momentum


@_printing.as_call
def diffusion_cta(
    channel: Channel, optimizer: optax.GradientTransformation
) -> Strategy:
    r"""Diffusion, combine then adapt: :math:`V \leftarrow W V - \alpha D`.

    If the nodes' directions differ at the optimum, a constant step size leads to a
    point :math:`O(\alpha)` away from it.

    Args:
        channel: sends V.
        optimizer: local step, e.g. ``optax.sgd(0.1)``. A transform without a learning
            rate, such as ``optax.scale_by_adam()``, would step uphill. It must be
            linear in the direction: Adam and clipping lead to a wrong point.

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


@_printing.as_call
def diffusion_atc(
    channel: Channel, optimizer: optax.GradientTransformation
) -> Strategy:
    r"""Diffusion, adapt then combine: :math:`V \leftarrow W (V - \alpha D)`.

    Args:
        channel: sends the new V.
        optimizer: local step, e.g. ``optax.sgd(0.1)``. It must be linear in the
            direction: Adam and clipping lead to a wrong point.

    Returns:
        A strategy with one exchange per update. It has the same :math:`O(\alpha)` bias
        as :func:`diffusion_cta`.
    """
    return _diffusion(channel, optimizer, adapt_first=True)


def _diffusion(channel, optimizer, adapt_first):
    optimizer = checked_parts(channel, optimizer)

    def init(v):
        return _Plain(channel.init(v), optimizer_states(optimizer, v))

    @staged
    def update(key, v, direction, state):
        step, optimizer_state = local_step(optimizer, direction, state.optimizer, v)
        v = added(v, step) if adapt_first else v
        v, memory, traffic = yield from stages(channel.send, key, v, state.channel)
        v = v if adapt_first else added(v, step)
        return v, _Plain(memory, optimizer_state), traffic

    name = "diffusion_atc" if adapt_first else "diffusion_cta"
    return _strategy(name, init, update, channel, optimizer)


def _strategy(
    name: str, init: Callable, update: Callable, channel: Channel, optimizer: Any
) -> Strategy:
    """Return a strategy that steps along each node's own direction, and sends V."""
    init = checked(
        init,
        functools.partial(pairings.of_local_step, name, channel, optimizer),
        functools.partial(pairings.of_values, name, channel),
    )
    return _joined.marked(Strategy(init, update), channel)


class _Dual(NamedTuple):
    """State of EXTRA and exact diffusion."""

    dual: Tree  # (n, ...); its mean over the nodes is zero
    channel: State
    optimizer: State


@_printing.as_call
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
    optimizer = checked_parts(channel, optimizer)
    gain = _dual_gain(channel, dual_gain, "extra")

    @staged
    def update(key, v, direction, state):
        step, optimizer_state = local_step(optimizer, direction, state.optimizer, v)
        change, memory, traffic = yield from stages(
            channel.exchange, key, v, state.channel
        )
        total = jax.tree.map(lambda c, s, p: c + s - p, change, step, state.dual)
        dual = _new_dual(state.dual, gain, change)
        return added(v, total), _Dual(dual, memory, optimizer_state), traffic

    init = functools.partial(_start_dual, channel, optimizer)
    return _strategy("extra", init, update, channel, optimizer)


@_printing.as_call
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
    optimizer = checked_parts(channel, optimizer)
    gain = _dual_gain(channel, dual_gain, "exact_diffusion")
    update = functools.partial(_exact_diffusion, channel, optimizer, gain)
    init = functools.partial(_start_dual, channel, optimizer)
    return _strategy("exact_diffusion", init, update, channel, optimizer)


class _Nids(NamedTuple):
    """State of NIDS."""

    dual: _Dual
    started: jax.Array  # bool, False before the first update


@_printing.as_call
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
    optimizer = checked_parts(channel, optimizer)
    gain = _dual_gain(channel, dual_gain, "nids")

    def init(v):
        return _Nids(_start_dual(channel, optimizer, v), jnp.zeros((), bool))

    @staged
    def update(key, v, direction, state):
        old, started = state
        mixed, new, traffic = yield from stages(
            _exact_diffusion, channel, optimizer, gain, key, v, direction, old
        )
        step, _ = local_step(optimizer, direction, old.optimizer, v)
        if_started = functools.partial(jnp.where, started)
        v = jax.tree.map(if_started, mixed, added(v, step))
        # The first update changes neither the dual variable nor the channel's memory.
        dual = jax.tree.map(if_started, new, old)._replace(optimizer=new.optimizer)
        return v, _Nids(dual, jnp.ones_like(started)), traffic

    return _strategy("nids", init, update, channel, optimizer)


def _start_dual(channel, optimizer, v):
    memory = _momentum.refuse(channel.init(v), "EXTRA, exact diffusion or NIDS")
    return _Dual(nodes.zeros(v), memory, optimizer_states(optimizer, v))


@staged
def _exact_diffusion(channel, optimizer, gain, key, v, direction, state):
    """Update v once by exact diffusion."""
    step, optimizer_state = local_step(optimizer, direction, state.optimizer, v)
    phi = optax.tree.sub(added(v, step), state.dual)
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


def _dual_gain(channel, gain, name):
    """Check the channel of a primal-dual strategy; return its gain."""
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
