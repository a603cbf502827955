"""The channels of C²DFB+: their consensus steps, units, rotation and momentum."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from dbojax import channels, nodes
from dbojax._helpers import _trees
from dbojax._helpers._memory import is_large
from dbojax._helpers._staging import staged, stages
from dbojax._systems.c2dfb.published import EXACT_GAMMA
from dbojax._systems.step_sizes import measurements
from dbojax._systems.step_sizes.rule import Rule
from dbojax._systems.step_sizes.upper import Plan
from dbojax.base import (
    Channel,
    Compressor,
    State,
    Tree,
)
from dbojax.channels._momentum import accelerated, stable_gamma
from dbojax.compressors import direct
from dbojax.mixing import Mix

_UNROTATED = 0.5  # the share of the momentum that messages without a rotation tolerate


class Channels(NamedTuple):
    """Chooses the channels of a step without local steps.

    ``gammas`` are the two results of :meth:`gammas`, which a state keeps.
    """

    plan: Plan
    rule: Rule
    mix: Mix
    x_compressor: Compressor | None
    y_compressor: Compressor | None  # also of z and ℓ
    momentum: Any  # β
    # With momentum, it replaces `x_compressor`, whose small entries wait too long.
    rotated: Compressor | None

    @property
    def has_preconditioner(self) -> bool:
        """True if the nodes gossip ℓ."""
        return "probe" in self.rule.signals

    @property
    def has_noisy_tracker(self) -> bool:
        """True if a rotation adds noise to entries of x that have no direction."""
        return bool(self.rotated and not self.plan.optimizer)

    @property
    def _measured_for_x(self) -> Compressor | None:
        """The compressor whose consensus step a state holds for x."""
        return self.y_compressor if self.rule.rotates else self.x_compressor

    def gammas(self, x: Tree, y: Tree) -> jax.Array:
        """Return the largest stable consensus steps of a stacked x, and of y and z."""
        pairs = (self._measured_for_x, x), (self.y_compressor, y)
        return jnp.stack([consensus_step(self.mix, c, nodes.one(v)) for c, v in pairs])

    def speed(self, gammas: jax.Array) -> jax.Array:
        """Return min(γ / 0.6, 1), the factor of the step sizes for slow gossip."""
        # On a directed graph, disagreement circulates and resonates with the momentum.
        damping = 1 if self.mix.is_symmetric() else 0.12
        return jnp.minimum(gammas[1] / EXACT_GAMMA, 1) * damping

    def upper(
        self, gammas: jax.Array, units: Tree, like: Tree
    ) -> tuple[Channel, Channel]:
        """Return the channels of x and of its tracker; one node's x is ``like``.

        x is compressed in its ``units`` U, and the tracker in their reciprocals. A
        measured slope would not do: one near zero would amplify a rotation's noise.
        """
        mix, own, gamma = self.mix, self.x_compressor, gammas[0]
        # Stored states hold the step for rotated messages, which contract better.
        if own is not self._measured_for_x:
            sample = jnp.zeros(min(_trees.size(like), 4096))
            gamma = jnp.minimum(gamma, consensus_step(mix, own, sample))
        gamma = stable_gamma(gamma, self.momentum)

        for_value = for_tracker = self.rotated or own
        share = 1.0
        is_coarse = any(_trees.eps(leaf) > 1e-4 for leaf in jax.tree.leaves(like))
        if self.rotated and (self.plan.optimizer or is_coarse):
            # A user's Adam would turn a rotation's noise into steps of unused entries.
            # So would ours in half precision, where it no longer sums to zero.
            for_tracker, share = own, _UNROTATED

        has_moved = jax.tree.map(lambda a: a > 0, units)
        units = jax.tree.map(lambda m, a: jnp.where(m, a, 1), has_moved, units)
        value, tracker = (
            gossip(mix, compressor and direct.in_units(compressor, unit), gamma)
            for compressor, unit in (
                (for_value, units),
                (for_tracker, jax.tree.map(jnp.reciprocal, units)),
            )
        )
        value = only_where(has_moved, value) if self.plan.optimizer else value
        tracker = accelerated(tracker, share * self.momentum)
        return accelerated(value, self.momentum), tracker

    def lower(self, gammas: jax.Array, copies: State) -> tuple[Channel, Channel]:
        """Return the channels of y or z, and of its tracker.

        They compress in the units of the preconditioner, of which the state of ℓ's
        channel has the ``copies`` that both ends of a link know.
        """
        # Gradient tracking with momentum is unstable with full consensus steps.
        value = tracker = plain = self.plain(jnp.minimum(gammas[1], EXACT_GAMMA))
        if self.y_compressor is not None and self.has_preconditioner:
            value, tracker = (preconditioned(plain, a, copies) for a in (-0.5, 0.5))
        return accelerated(value, self.momentum), accelerated(tracker, self.momentum)

    def plain(self, gamma: Any = 1.0) -> Channel:
        """Return the channel of ℓ, which is that of y without units or momentum."""
        return gossip(self.mix, self.y_compressor, gamma)


def gossip(mix: Mix, compressor: Compressor | None, gamma: Any = 1.0) -> Channel:
    """Return exact gossip, or the form of CHOCO that suits the graph."""
    if compressor is None:
        return channels.exact(mix, gamma)
    choco = channels.choco if mix.is_fixed() else channels.choco_links
    return choco(mix, compressor, gamma)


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
