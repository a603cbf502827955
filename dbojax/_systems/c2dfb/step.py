"""One step of C²DFB+, in the parts and symbols of docs/c2dfb.md.

`links` chooses its channels, and `at_nodes` runs it at all nodes.
"""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined, nodes
from dbojax._compose.compose import BilevelState, Phase
from dbojax._compose.phases import delayed, numbered_keys
from dbojax._helpers import _trees
from dbojax._helpers._staging import Stages, staged, stages
from dbojax._systems.c2dfb import agreement, ahead
from dbojax._systems.c2dfb import state as gossip_state
from dbojax._systems.c2dfb.agreement import Report
from dbojax._systems.c2dfb.at_nodes import Node, Nodes, for_each
from dbojax._systems.c2dfb.links import Channels
from dbojax._systems.c2dfb.state import WithVelocity, _RuleState
from dbojax._systems.step_sizes import door, measurements, riders, upper
from dbojax._systems.step_sizes.measurements import Curvatures, Numbers
from dbojax._systems.step_sizes.rule import Rule, Site
from dbojax.base import Algorithm, Compressor, Metrics, State, Strategy, Traffic, Tree
from dbojax.channels._momentum import is_off
from dbojax.mixing import Mix
from dbojax.strategies import gradient_tracking, projected

DUAL = 0.1  # gain of the dual variable that keeps the nodes' preconditioners equal
_NEWEST = 0.1  # the weight of a new direction in what a rotated tracker follows
_NOISE = 0.4  # of a leaf's slope; a rotation leaves less in entries without a gradient


class Step(NamedTuple):
    """The four parts of the page. The directions are `automatic.differences`."""

    plan: upper.Plan
    rule: Rule
    channels: Channels
    inner_steps: int  # K
    dual: Any  # the gain of ψ

    def four_parts(
        self, key: jax.Array, state: BilevelState, batch: Tree
    ) -> tuple[BilevelState, Metrics]:
        """Take a step; with momentum, the channels' states hold their velocities."""
        key_x, key_probe, key_norms, key_lower = numbered_keys(key, 4)
        memory, at_nodes = state.memory, Nodes(self.channels, self.inner_steps, batch)

        # 1. x is first: once y and z fit a batch, it gives a biased direction.
        # 2. ℓ travels in the same round.
        (state, sent_x, direction), (memory, sent_norms) = at_nodes.together(
            partial(at_nodes.rounds, self.upper_round(state), key_x, state, memory),
            partial(self.gossip_preconditioners, key_norms, memory),
        )

        # 3. The nodes measure, and agree on the largest L and the other means.
        reports, log_norms, power = at_nodes.each(
            self.measure, key_probe, state, memory
        )
        memory, bend = self.agree(memory, reports, nodes.one(state.x))

        # 4. The common L is a step old, and a node's own may have grown tenfold since.
        largest = jnp.maximum(
            memory.monitor.curvatures.largest, reports.curvatures.largest
        )
        lower = self.lower_rounds(state, memory, largest)
        state, sent_lower, _ = at_nodes.rounds(lower, key_lower, state, memory)
        memory = memory._replace(log_norms=log_norms, power=power)  # ℓ + Δℓ - ψ

        state = state._replace(memory=memory, step=state.step + 1)
        return at_nodes.ended(state, sent_x, sent_norms, sent_lower, direction, bend)

    def upper_round(self, state: BilevelState) -> Phase:
        """Part 1: x moves by gradient tracking, with the Δ of `upper.transform`."""
        plan, memory, like = self.plan, state.memory, nodes.one(state.x)
        common = agreement.arrived(memory.numbers, like)
        units = _joined.spread(common.units, like)
        value, tracker = self.channels.upper(memory.gammas, units, like)
        strategy = gradient_tracking(value, upper.transform(plan), tracker)
        pace = memory.monitor.pace * self.channels.speed(memory.gammas) ** 0.5
        extra = {"monitor": memory.monitor._replace(pace=pace), "done": state.step}
        strategy = _given(strategy, **for_each(state, extra))
        if self.channels.has_noisy_tracker:
            slopes = _joined.spread(common.slopes, like)
            strategy = _with_less_noise(strategy, slopes, memory.monitor.age)
        if plan.bounds is not None:
            strategy = projected(strategy, _joined.marked(lambda x: plan.projected(x)))
        return Phase(x=strategy)

    @staged
    def gossip_preconditioners(
        self, key: jax.Array, memory: _RuleState
    ) -> Stages[tuple[_RuleState, Traffic]]:
        """Part 2: ψ ← ψ - 0.1 γ (mix(ℓ) - ℓ), and ℓ ← mix(ℓ).

        Without ψ, a node would keep far larger steps than its neighbors in entries in
        which only they have curvature, and apply these steps to their gradients.
        """
        if not self.channels.has_preconditioner:
            return memory, Traffic()
        gamma = memory.gammas[1]
        change, channel, sent = yield from stages(
            self.channels.plain(gamma).exchange, key, memory.log_norms, memory.channel
        )
        gain = self.dual * gamma * self.channels.mix.is_symmetric()
        dual = optax.tree.sub(memory.dual, _trees.scaled(gain, change))
        log_norms = optax.tree.add(memory.log_norms, change)
        return memory._replace(log_norms=log_norms, channel=channel, dual=dual), sent

    def measure(
        self, monitor: upper.MonitorState, key: jax.Array, node: Node, batch: Tree
    ) -> tuple[Report, Tree, Tree]:
        """Part 3 at one node: return its report, ℓ + Δℓ - ψ, and its next π."""
        plan, (x, y, _), adam = self.plan, node.point, node.strategies["x"].optimizer
        f, bend = upper.bend(self.rule.problem, plan, monitor, adam, x, y, batch)
        lower, age = [node.strategies[n] for n in "yz"], monitor.age
        old = monitor.curvatures
        known, smoothness = self.rule.calibrated(
            old, key, node.point, batch, old.y == 0
        )
        site = Site(
            point=node.point,
            f=f,
            directions=[own.tracker for own in lower],
            states=[own.optimizer for own in lower],
            log_norms=node.log_norms,
            power=node.power,
            known=known,
            smoothness=smoothness,
            age=age,
            step=age,
        )
        found = self.rule.measure(key, site, batch)
        change = optax.tree.sub(found.probe, node.dual)
        log_norms = measurements.equilibrated(node.log_norms, change)
        units, slopes = adam.units(plan, x), adam.slopes(plan.constants)
        if self.channels.has_noisy_tracker:
            units = riders.Used.packed(units, node.strategies["x"].direction)
        curvatures, values = Numbers(found.curvatures, found.values, bend).packed(age)
        return Report(curvatures, values, units, slopes), log_norms, found.power

    def agree(
        self, memory: _RuleState, reports: Report, like: Tree
    ) -> tuple[_RuleState, jax.Array]:
        """Part 3 at all nodes: send the reports, and observe the one that arrives.

        One node's x is ``like``. Also return the bend of f that has arrived.
        """
        monitor = memory.monitor
        newest = agreement.combined(reports, like, self.channels.has_noisy_tracker)
        queue = delayed(memory.numbers, newest, monitor.age)
        curvatures, values, units, slopes = agreement.arrived(queue, like)
        sent_at = jnp.maximum(monitor.age - (len(queue) - 1), 0)
        numbers = Numbers.unpacked(curvatures, values, sent_at)
        effect = upper.unit_effect(like, units, slopes)
        monitor = upper.observe(
            self.plan, self.rule, monitor, numbers, effect, numbers.bend > 0
        )
        return memory._replace(monitor=monitor, numbers=queue), numbers.bend

    def lower_rounds(
        self, state: BilevelState, memory: _RuleState, largest: jax.Array
    ) -> Phase:
        """Part 4: y and z move by gradient tracking, with the Δ of the rule.

        ``largest`` is the L of each node.
        """
        monitor, speed = memory.monitor, self.channels.speed(memory.gammas)
        value, tracker = self.channels.lower(memory.gammas, memory.channel)
        if not self.channels.has_preconditioner:  # the user's optimizer
            n = len(self.channels.mix.neighbours)
            strategy = ahead.tracking(value, self.rule.transform(), tracker, n)
            return Phase(y=strategy, z=strategy, times=self.inner_steps)
        strategy = gradient_tracking(value, self.rule.transform(), tracker)
        curvatures = Curvatures(largest, *for_each(state, monitor.curvatures[1:]))
        extras = self.rule.arguments(
            curvatures, memory.log_norms, monitor.warm_up(self.plan.constants), speed
        )
        y, z = (_given(strategy, **extra) for extra in extras)
        return Phase(y=y, z=z, times=self.inner_steps)


def _given(strategy: Strategy, **extra: Tree) -> Strategy:
    """Pass stacked extra arguments to the optimizer of a strategy."""
    return Strategy(strategy.init, partial(strategy.update, **extra))


def _with_less_noise(strategy: Strategy, slopes: Tree, count: jax.Array) -> Strategy:
    """Track averaged directions, since momentum amplifies the jumps of minibatches.

    Each node adds the rest of its own direction, so the nodes' mean does not lag.
    Below a common floor, steps are proportional to the trackers, whose noise sums to
    zero. A leaf that no node uses has a slope of zero, and takes no steps.
    """

    def least(mean: jax.Array, slope: jax.Array) -> jax.Array:
        magnitude, _ = riders.Guessed.unpacked(slope)
        # An idle node hears of a gradient late, so longer steps would oscillate.
        idle = jnp.where(slope == 0, jnp.inf, magnitude)
        return jnp.where(mean == 0, idle, _NOISE * magnitude)

    @staged
    def update(key: jax.Array, v: Tree, direction: Tree, state: State) -> Any:
        mean = measurements.average(state.direction, direction, _NEWEST, count)
        is_idle = jax.tree.map(jnp.logical_not, mean)
        floor = upper.Floor(jax.tree.map(least, mean, slopes), is_idle)
        rest = optax.tree.sub(direction, mean)
        given = _given(strategy, rest=rest, floor=floor).update
        return (yield from stages(given, key, v, mean, state))

    return Strategy(strategy.init, update)


def on_graph(
    plan: upper.Plan,
    rule: Rule,
    x_compressor: Compressor | None,
    y_compressor: Compressor | None,
    mix: Mix,
    inner_steps: int,
    dual: Any = DUAL,
    momentum: Any = 0.0,
    rotated: Compressor | None = None,
) -> Algorithm:
    """Return C²DFB+, given the fields of `Step` and of its `Channels`."""
    y_compressor = y_compressor and rule.for_gossip(y_compressor)
    channels = Channels(plan, rule, mix, x_compressor, y_compressor, momentum, rotated)
    channels.plain()  # rejects a graph that has no such channel
    with_momentum = Step(plan, rule, channels, inner_steps, dual)
    plain = with_momentum._replace(
        channels=channels._replace(momentum=0.0, rotated=None)
    )

    def step(
        key: jax.Array, state: BilevelState, batch: Tree
    ) -> tuple[BilevelState, Metrics]:
        state, velocity = gossip_state.split(state)
        if velocity is None or is_off(momentum):
            state, metrics = plain.four_parts(key, state, batch)
            return gossip_state.merged(state, nodes.zeros(velocity)), metrics
        state = gossip_state.into_channels(state, velocity)
        state, metrics = with_momentum.four_parts(key, state, batch)
        return gossip_state.merged(*gossip_state.out_of_channels(state)), metrics

    bare = Algorithm(partial(gossip_state.first, channels, inner_steps), step)
    forms = _RuleState | WithVelocity
    return door.method(bare, plan, rule, forms, inner_steps, fitted=gossip_state.fitted)
