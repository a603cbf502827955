"""The strategy that averages the directions before it steps."""

import functools

import jax
import optax

from dbojax import _joined, nodes
from dbojax._helpers import _check, _printing
from dbojax._helpers._staging import staged, stages
from dbojax._helpers._traits import declared
from dbojax._helpers._trees import repeat_numbers
from dbojax._pairings import rules as pairings
from dbojax._strategies.parts import (
    Sides,
    _Plain,
    added,
    checked,
    checked_parts,
    with_traits,
)
from dbojax.base import Channel, Strategy, Tree
from dbojax.channels._codec import DENSE, Link
from dbojax.nodes.axis import once


@_printing.as_call
def allreduce(
    channel: Channel, optimizer: optax.GradientTransformation, known: Tree | None = None
) -> Strategy:
    r"""Average the directions over all nodes, then step.

    .. math:: V \leftarrow V - \alpha \bar D

    Args:
        channel: a channel with a server, e.g. ``dbo.channels.server()``.
        optimizer: local step along the mean direction.
            :func:`dbojax.optim.cd_adam_plus` compresses both directions itself, and
            needs ``dbo.channels.server()``.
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
    own_strategy = declared(getattr(optimizer, "update", None)).strategy
    optimizer = checked_parts(channel, optimizer)
    _check.server(channel, "allreduce")
    if own_strategy:
        _check.that(
            declared(channel.exchange).links == (Link(DENSE), Link(DENSE)),
            "`cd_adam_plus` compresses its own messages, so `channel` must be "
            "`dbo.channels.server()`. Pass the compressors to `cd_adam_plus`.",
        )
        _check.that(known is None, "`known` cannot be used with `cd_adam_plus`.")
        return own_strategy()

    def init(v):
        memory = channel.init(
            nodes.zeros(v) if known is None else _joined.like(v, known)
        )
        optimizer_state = nodes.vmap(optimizer.init)(nodes.common(v))
        return _Plain(memory, optimizer_state)

    @staged
    def update(key, v, direction, state, **mask):
        if "mask" in mask:
            _check.takes_mask(channel, "allreduce")
        mean, memory, traffic = yield from stages(
            channel.exchange, key, direction, state.channel, **mask
        )
        before = repeat_numbers(state.optimizer, len(jax.tree.leaves(v)[0]))
        v, optimizer_state = once(move)(mean, before, v)
        return v, _Plain(memory, optimizer_state), traffic

    def move(mean, state, v):
        step, state = optimizer.update(mean, state, v)
        return added(v, step), state

    sides = Sides(channel, lambda v: (optimizer.init(v), ()), lambda *same: same, move)
    made = with_traits(
        checked(init, functools.partial(pairings.of_directions, "allreduce", channel)),
        update,
        replicas=("v",),
        common=True,
        sides=sides if known is None else None,
    )
    return _joined.marked(made, channel)
