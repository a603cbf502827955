"""The step of C²DFB+: gradient tracking over a graph."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined, nodes, oracles
from dbojax._helpers import _check, _precision, _trees
from dbojax._helpers._memory import settled
from dbojax._helpers._staging import (
    Stages,
    in_one_round,
    staged,
    stages,
)
from dbojax.algorithms import _measurements, _rule, _states
from dbojax.algorithms._measurements import Curvatures, Values
from dbojax.algorithms._metrics import measured
from dbojax.algorithms._phases import (
    at_all_nodes,
    check_batch,
    delayed,
    numbered_keys,
    run_phase,
)
from dbojax.algorithms._plus_gossip import (
    consensus_step,
    equalized,
    gossip,
    only_where,
    preconditioned,
)
from dbojax.algorithms.c2dfb import EXACT_GAMMA
from dbojax.algorithms.compose import (
    BilevelState,
    Phase,
    compose,
    one_number,
    solution_of,
)
from dbojax.base import (
    Algorithm,
    Calls,
    Compressor,
    InnerBatches,
    Metrics,
    Oracle,
    Problem,
    State,
    Strategy,
    Traffic,
    Tree,
    Variables,
)
from dbojax.compressors.direct import in_units
from dbojax.mixing import Mix
from dbojax.nodes._summaries import pooled, sketch
from dbojax.strategies import gradient_tracking, projected


class _Numbers(NamedTuple):
    """What the nodes agree on: the largest L, and the means of the others."""

    curvatures: Curvatures  # packed with the bend of f
    values: Values
    units: Tree  # of each leaf of x
    slopes: Tree  # the magnitude of each leaf's direction


class _RuleState(NamedTuple):
    monitor: _rule.MonitorState
    numbers: jax.Array  # (1 + delay, entries), oldest first; the oldest are in use
    gammas: jax.Array  # (2,), the largest stable consensus steps of x, and of y and z
    log_norms: Tree  # (n, ...), of each node's preconditioner; () with the penalty
    channel: State  # of `log_norms`
    power: Tree  # (n, ...), the vectors of the power iterations
    dual: Tree  # (n, ...), what a node's probes add to `log_norms` beyond the mean


class _Node(NamedTuple):
    """What a node reads for its measurements."""

    point: Variables
    strategies: dict[str, State]
    log_norms: Tree
    power: Tree
    dual: Tree


def first_order_oracle(problem: Problem, plan: _rule.Plan) -> Oracle:
    """Return the penalty, or differences that shift y by a hundredth of its length."""
    if plan.lower:
        return oracles.penalty(problem, plan.penalty)

    def at(radius: Any) -> Oracle:
        return oracles.finite_difference(problem, radius, reuse=True)

    def directions(key, x, y, z, memory, batch):
        radius = jnp.maximum(0.01 * _trees.norm(y), 1e-3)
        return at(radius).directions(key, x, y, z, memory, batch)

    return at(1.0)._replace(directions=_joined.marked(directions))


def _given(strategy: Strategy, **extra: Tree) -> Strategy:
    """Pass stacked extra arguments to the optimizer of a strategy."""
    return Strategy(strategy.init, functools.partial(strategy.update, **extra))


def _each(state: BilevelState, numbers: Tree) -> Tree:
    """Repeat numbers for the nodes of a state."""
    rows = len(jax.tree.leaves(state.y)[0])
    return jax.tree.map(lambda a: jnp.broadcast_to(a, rows), numbers)


def _arrived(queue: jax.Array, x: Tree) -> _Numbers:
    """Return the numbers that all nodes know, given the shapes of one node's x."""
    by_leaf = jax.tree.map(lambda a: jnp.zeros(jnp.shape(a)), _joined.sizes(x))
    zeros = _rule.MonitorState.first()
    like = _Numbers(zeros.curvatures, zeros.means, by_leaf, by_leaf)
    return _joined.like(like, _trees.unravel(queue[0], _joined.in_order(like)))


def on_graph(
    problem: Problem,
    plan: _rule.Plan,
    of_x: Compressor | None,
    of_y: Compressor | None,
    mix: Mix,
    inner_steps: int,
) -> Algorithm:
    """Return C²DFB+, given the compressors of x, and of y and z."""
    oracle, kind = first_order_oracle(problem, plan), _Method
    if plan.lower:
        kind, of_y = _Penalized, of_y and equalized(of_y)
    method = kind(problem, oracle, plan, of_x, of_y, mix, inner_steps)
    on_trees = _joined.algorithm(method.init, method.step, large=True)
    return _states.checking(*on_trees, _RuleState).with_solution(solution_of(oracle))


@dataclasses.dataclass(frozen=True, eq=False)
class _Method:
    """C²DFB+, with the four parts of a step in the order of the manual."""

    problem: Problem
    oracle: Oracle
    plan: _rule.Plan
    of_x: Compressor | None
    of_y: Compressor | None
    mix: Mix
    inner_steps: int

    def __post_init__(self) -> None:
        gossip(self.mix, self.of_y)  # rejects a graph that has no such channel

    def init(self, x: Tree, y: Tree) -> BilevelState:
        return self._jitted_begin(*_trees.start(x, y))

    @functools.cached_property
    def _jitted_begin(self) -> Callable[[Tree, Tree], BilevelState]:
        return jax.jit(lambda x, y: self._begin(x, y))

    def _begin(self, x: Tree, y: Tree) -> BilevelState:
        plan, mix, plain = self.plan, self.mix, gossip(self.mix, self.of_y)
        upper = gradient_tracking(gossip(mix, self.of_x), _rule.upper_rule(plan))
        lower = gradient_tracking(plain, _rule.lower_transform(plan))
        at_rest = compose(self.problem, self.oracle, Phase(upper, lower, lower))
        state = at_rest.init(nodes.vmap(plan.projected)(x), y)
        # A few numbers go up and down a spanning tree, in at most n rounds.
        delay = _trees.ceil_div(len(mix.neighbours), 1 + self.inner_steps)
        entries = len(Curvatures._fields + Values._fields) + 2 * _joined.count(x)
        pairs = (self.of_x if plan.lower else self.of_y, x), (self.of_y, y)
        gammas = [consensus_step(mix, own, nodes.one(v)) for own, v in pairs]
        zeros = () if plan.lower else nodes.zeros(_trees.wide(y))
        rule = _RuleState(
            monitor=_rule.MonitorState.first(),
            numbers=jnp.zeros((1 + delay, entries)),
            gammas=jnp.stack(gammas),
            log_norms=zeros,
            channel=() if plan.lower else plain.init(zeros),
            power=zeros,
            dual=zeros,
        )
        return _trees.copied(state._replace(memory=rule))

    @_precision.highest_unless_set
    def step(
        self, key: jax.Array, state: BilevelState, batch: Tree
    ) -> tuple[BilevelState, Metrics]:
        _check.key(key)
        state = _states.checked(self.init, state, _RuleState)
        check_batch(self.problem, state, batch, self.inner_steps)
        key_x, key_probe, key_norms, key_lower = numbered_keys(key, 4)
        rule, state = state.memory, state._replace(memory=())
        rounds = self._rounds_on(batch)

        # 1 and 2. x is first: once y and z fit a batch, it gives a biased direction.
        (state, sent_x, _), (rule, sent_norms) = in_one_round(
            functools.partial(rounds, self.upper_round(state, rule), key_x, state),
            functools.partial(self.gossip_preconditioners, key_norms, rule),
        )
        state, rule = settled(nodes.one(state[:2]), (state, rule))
        # 3.
        own, log_norms, power = self.measure(key_probe, state, rule, batch)
        rule, bend = self.agree(rule, own, nodes.one(state.x))
        # 4.
        lower = self.lower_rounds(state, rule, own.curvatures.largest)
        state, sent_lower, _ = rounds(lower, key_lower, state)

        rule = rule._replace(log_norms=log_norms, power=power)
        state = state._replace(memory=rule, step=state.step + 1)
        state = settled(nodes.one(state[:2]), state)
        traffic = sent_x + sent_lower * self.inner_steps
        numbers = one_number(traffic, len(self.mix.neighbours)) * rule.numbers.shape[1]
        traffic |= sent_norms | numbers
        return state, self.metrics(state, batch, traffic, bend)

    def upper_round(self, state: BilevelState, rule: _RuleState) -> Phase:
        """Return the round of x, whose messages are in the units of its leaves."""
        plan, compressor, like = self.plan, self.of_x, nodes.one(state.x)
        units = _joined.spread(_arrived(rule.numbers, like).units, like)
        moves = jax.tree.map(lambda a: a > 0, units)
        units = jax.tree.map(lambda m, a: jnp.where(m, a, 1), moves, units)
        # Not the measured slopes: one near zero would amplify a rotation's noise.
        slopes = jax.tree.map(jnp.reciprocal, units)
        gamma = rule.gammas[0]
        # Stored states hold the step for rotated messages, which contract better.
        if compressor is not self.of_y and not plan.lower:
            sample = jnp.zeros(min(_trees.size(like), 4096))
            gamma = jnp.minimum(gamma, consensus_step(self.mix, compressor, sample))
        value, tracker = (
            gossip(self.mix, compressor and in_units(compressor, own), gamma)
            for own in (units, slopes)
        )
        value = only_where(moves, value) if plan.optimizer else value
        pace = rule.monitor.pace * self._speed(rule) ** 0.5
        extra = {"monitor": rule.monitor._replace(pace=pace), "done": state.step}
        move = gradient_tracking(value, _rule.upper_rule(plan), tracker)
        move = _given(move, **_each(state, extra))
        if plan.bounds is not None:
            move = projected(move, _joined.marked(lambda x: plan.projected(x)))
        return Phase(x=move)

    @staged
    def gossip_preconditioners(
        self, key: jax.Array, rule: _RuleState
    ) -> Stages[tuple[_RuleState, Traffic]]:
        """Gossip their logarithms, with the dual variable of exact diffusion.

        Without it, a node would keep far larger steps than its neighbors in entries in
        which only they have curvature, and apply these steps to their gradients.
        """
        exchange = gossip(self.mix, self.of_y, rule.gammas[1]).exchange
        change, channel, sent = yield from stages(
            exchange, key, rule.log_norms, rule.channel
        )
        gain = self.plan.constants.dual * rule.gammas[1] * self.mix.is_symmetric()
        dual = optax.tree.sub(rule.dual, _trees.scaled(gain, change))
        log_norms = optax.tree.add(rule.log_norms, change)
        return rule._replace(log_norms=log_norms, channel=channel, dual=dual), sent

    def measure(
        self, key: jax.Array, state: BilevelState, rule: _RuleState, batch: Tree
    ) -> tuple[_Numbers, Tree, Tree]:
        """Return each node's numbers, and its next ``log_norms`` and ``power``."""

        @nodes.on_blocks
        def at_nodes(*stacked: Tree, monitor: _rule.MonitorState) -> Any:
            return _trees.by_row(functools.partial(self._measure, monitor), *stacked)

        strategies = {  # the states of channels need not have rows
            name: own._replace(channel=(), tracker_channel=())
            for name, own in state.strategies.items()
        }
        point = Variables(*state[:3])
        node = _Node(point, strategies, rule.log_norms, rule.power, rule.dual)
        samples = batch.outer if isinstance(batch, InnerBatches) else batch
        return at_nodes(nodes.keys(key, state.y), node, samples, monitor=rule.monitor)

    def _measure(
        self, monitor: _rule.MonitorState, key: jax.Array, node: _Node, batch: Tree
    ) -> tuple[_Numbers, Tree, Tree]:
        plan, (x, y, _), adam = self.plan, node.point, node.strategies["x"].optimizer
        f, bend = _rule.bend(self.problem, plan, monitor, adam, x, y, batch)
        found, values, *vectors = self._measure_lower(monitor, key, node, batch, f)
        sizes = adam.units(plan, x), adam.slopes(plan.constants)
        found = _measurements.packed(found, bend, monitor.age)
        return _Numbers(found, values, *sizes), vectors[0], vectors[1]

    def _measure_lower(
        self,
        monitor: _rule.MonitorState,
        key: jax.Array,
        node: _Node,
        batch: Tree,
        f: jax.Array,
    ) -> tuple[Curvatures, Values, Tree, Tree]:
        c, (x, y, z) = self.plan.constants, node.point
        lower = [node.strategies[n] for n in "yz"]
        vectors = node.log_norms, node.power, [own.optimizer.velocity for own in lower]
        curvatures, change, power = _measurements.curvatures(
            self.problem,
            key,
            x,
            y,
            batch,
            *vectors,
            monitor.probe_weight(c),
            monitor.age,
        )
        trackers = [own.tracker for own in lower]
        values = _measurements.values(self.problem, x, y, z, trackers, batch)
        change = optax.tree.sub(change, node.dual)
        return (
            curvatures,
            values,
            _measurements.equilibrated(node.log_norms, change),
            power,
        )

    def agree(
        self, rule: _RuleState, own: _Numbers, like: Tree
    ) -> tuple[_RuleState, jax.Array]:
        """Send the nodes' numbers, and observe those that arrive; x is ``like``.

        Also return the bend of f that has arrived.
        """
        rows = nodes.gather(jax.vmap(_trees.ravel)(_joined.in_order(own)))
        newest = rows.mean(0).at[0].set(rows[:, 0].max())
        queue = delayed(rule.numbers, newest, rule.monitor.age)
        sent, values, units, slopes = _arrived(queue, like)
        then = jnp.maximum(rule.monitor.age - (len(queue) - 1), 0)
        found, bend = _measurements.unpacked(sent, then)
        effect = _rule.unit_effect(like, units, slopes)
        monitor = _rule.observe(self.plan, rule.monitor, found, values, effect, bend)
        return rule._replace(monitor=monitor, numbers=queue), bend

    def lower_rounds(
        self, state: BilevelState, rule: _RuleState, largest: jax.Array
    ) -> Phase:
        """Return the rounds of y and z; ``largest`` is each node's own L."""
        c, monitor = self.plan.constants, rule.monitor
        # Gradient tracking with momentum is unstable with full consensus steps.
        gamma = jnp.minimum(rule.gammas[1], EXACT_GAMMA)
        value = tracker = plain = gossip(self.mix, self.of_y, gamma)
        if self.of_y is not None:
            value, tracker = (
                preconditioned(plain, a, rule.channel) for a in (-0.5, 0.5)
            )
        move = gradient_tracking(value, _rule.lower_rule(c), tracker)
        # The common L is a step old, and may have grown tenfold since.
        size = monitor.step_size(c, jnp.maximum(monitor.curvatures.largest, largest))
        scales = _measurements.preconditioner(rule.log_norms)
        y, z = (
            _given(move, curvature=a, scales=scales, size=self._speed(rule) * size)
            for a in _each(state, monitor.curvatures[1:])
        )
        return Phase(y=y, z=z, times=self.inner_steps)

    def metrics(
        self, state: BilevelState, batch: Tree, traffic: Traffic, bend: jax.Array
    ) -> Metrics:
        """Return the metrics of a step that has ended in this state."""
        of_x, of_y, of_z = self.oracle.calls
        calls = of_x + (of_y + of_z) * self.inner_steps
        if not self.plan.lower:
            calls += _measurements.CALLS + Calls(gradients=1)
        direction = state.strategies["x"].direction
        given = self.problem, Variables(*state[:3]), batch, direction, traffic, calls
        metrics = measured(*given, common=(), solution=self.oracle.solution)
        ends = sketch(state.strategies["x"].optimizer.origin), sketch(state.x)
        origin, x = nodes.node_mean(pooled(ends))
        size = max(1, _trees.size(nodes.one(state.x)))
        # `progress` takes means over the entries, of which a sketch has fewer.
        origin, x = _trees.scaled(math.sqrt(_trees.size(x) / size), (origin, x))
        spread = metrics.consensus.x / math.sqrt(len(self.mix.neighbours) * size)
        at = state.memory.monitor, origin, x, spread, state.step, bend
        return metrics._replace(progress=_rule.progress(self.plan, *at))

    def _rounds_on(self, batch: Tree) -> Callable:
        """Return ``(phase, key, state) -> (state, traffic, direction of x)``."""
        local = _joined.oracle(self.oracle).directions
        directions = jax.jit(at_all_nodes(local, ()), inline=True)  # traced once
        return functools.partial(run_phase, directions, batch=batch, mask={})

    def _speed(self, rule: _RuleState) -> jax.Array:
        """Return the factor of the step sizes that slow gossip requires."""
        # On a directed graph, disagreement circulates and resonates with the momentum.
        damping = 1 if self.mix.is_symmetric() else 0.12
        return jnp.minimum(rule.gammas[1] / EXACT_GAMMA, 1) * damping


class _Penalized(_Method):
    """C²DFB+ with a user's transform for y and z, which needs no preconditioner."""

    def gossip_preconditioners(self, key: jax.Array, rule: _RuleState) -> Any:
        return rule, Traffic()

    def _measure_lower(
        self,
        monitor: _rule.MonitorState,
        key: jax.Array,
        node: _Node,
        batch: Tree,
        f: jax.Array,
    ) -> tuple[Curvatures, Values, Tree, Tree]:
        return *_measurements.first_order(f), (), ()

    def lower_rounds(
        self, state: BilevelState, rule: _RuleState, largest: jax.Array
    ) -> Phase:
        channel = gossip(self.mix, self.of_y, jnp.minimum(rule.gammas[1], EXACT_GAMMA))
        move = gradient_tracking(channel, _rule.lower_transform(self.plan))
        return Phase(y=move, z=move, times=self.inner_steps)
