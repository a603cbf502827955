"""The benchmark's entries of `dbojax.recipes` for a graph with a shared y."""

from collections.abc import Callable

import jax
import optax
from optax.tree import add, sub

import dbojax as dbo
from dbojax import nodes
from dbojax.bench import METHODS, Setting

lead_soba = METHODS["lead_soba"]
lead_penalty = METHODS["lead_penalty"]
sldbo = METHODS["sldbo"]
dsgda_gt = METHODS["dsgda_gt"]
sun_dsbo = METHODS["sun_dsbo"]
vrdbo = METHODS["vrdbo"]


def step_then_mix(
    channel: dbo.Channel, optimizer: optax.GradientTransformation
) -> dbo.Strategy:
    """Return the strategy T <- W T + D - D_old, V <- W (V - alpha T), in one round."""

    def init(v):
        links = channel.init(v), channel.init(nodes.zeros(v))
        return nodes.zeros(v), links, nodes.vmap(optimizer.init)(v)

    def update(key, v, direction, state):
        offset, (link_v, link_t), inner = state  # the offset is W T - D_old
        (key_v, key_t), tracker = jax.random.split(key), add(offset, direction)
        step, inner = nodes.vmap(optimizer.update)(tracker, inner, v)
        v, link_v, sent_v = channel.send(key_v, optax.apply_updates(v, step), link_v)
        mixed, link_t, sent_t = channel.send(key_t, tracker, link_t)
        return v, (sub(mixed, direction), (link_v, link_t), inner), sent_v | sent_t

    return dbo.Strategy(init, update)


def moves(s: Setting, rule: Callable[..., dbo.Strategy]) -> list[dbo.Strategy]:
    """Return the strategies of x and of y, given `rule(channel, optimizer)`."""
    return [rule(s.channel, optax.sgd(size)) for size in s.step_sizes.values()]
