"""The channels of C²DFB+, and their consensus steps."""

from __future__ import annotations

import functools
from typing import Any

import jax
import jax.numpy as jnp

from dbojax import channels, nodes
from dbojax._helpers._memory import is_large
from dbojax._helpers._staging import staged, stages
from dbojax.algorithms._plus import measurements
from dbojax.base import (
    Channel,
    Compressor,
    State,
    Tree,
)
from dbojax.compressors import direct
from dbojax.compressors._balanced import balanced
from dbojax.mixing import Mix


def gossip(mix: Mix, compressor: Compressor | None, gamma: Any = 1.0) -> Channel:
    """Return exact gossip, or the form of CHOCO that suits the graph."""
    if compressor is None:
        return channels.exact(mix, gamma)
    choco = channels.choco if mix.is_fixed() else channels.choco_links
    return choco(mix, compressor, gamma)


def equalized(compressor: Compressor) -> Compressor:
    """Return a contraction in the units of each message's rows and columns.

    Without them, small entries are delayed so long that Adam is unstable.
    """
    inner = balanced(compressor)
    made = inner._replace(delta=compressor.delta)
    return direct.derived(inner, made, direct.roundtrip(inner))


def only_where(moves: Tree, channel: Channel) -> Channel:
    """Keep the noise of compression out of the leaves that no node has moved."""

    @staged
    def exchange(key, v, state):
        change, state, sent = yield from stages(channel.exchange, key, v, state)
        change = jax.tree.map(lambda m, a: jnp.where(m, a, 0), moves, change)
        return change, state, sent

    return channel._replace(exchange=exchange)


def consensus_step(
    mix: Mix, compressor: Compressor | None, like: Tree, most: float | None = None
) -> jax.Array:
    """Return δ / max(1 - W_ii), at most 1, for the measured contraction δ ≤ ``most``.

    Compression delays a value by 1 / δ rounds. Such a delay is stable for steps up to
    2δ Re μ / |μ|², over the eigenvalues μ of I - W, which Gershgorin's discs bound.
    """
    outflow = 1 - mix.weights[:, :, 0].min()
    delta = measurements.contraction(compressor, like)
    delta = delta if most is None else jnp.minimum(delta, most)
    return delta / jnp.maximum(delta, outflow)


def preconditioned(choco: Channel, power: float, copies: State) -> Channel:
    """Compress in the units ``exp(power * a)`` of the copies in a channel's state."""

    def exp(power: Any, copies: Tree) -> Tree:
        def of_leaf(a: jax.Array) -> jax.Array:
            return jnp.exp(power * a) if jnp.issubdtype(a.dtype, jnp.floating) else a

        return jax.tree.map(of_leaf, copies)

    @staged
    def in_each_round(key, v, state):
        # Unless the units depend on the round, XLA keeps two models for each link.
        always = (jax.random.key_data(key)[0] | 1) > 0
        unit_of = functools.partial(exp, jnp.where(always, power, 0.0))
        return (yield from stages(choco.exchange, key, v, state, copies, unit_of))

    if is_large(nodes.one(copies[0])):
        return choco._replace(exchange=in_each_round)
    return choco._replace(
        exchange=functools.partial(choco.exchange, units=exp(power, copies))
    )
