"""The step of C²DFB+: gradient tracking over a graph."""

from __future__ import annotations

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined, channels, nodes, oracles
from dbojax._helpers import _check, _precision, _trees
from dbojax._helpers._staging import finish, staged, stages, together
from dbojax.algorithms import _measurements, _rule, _states
from dbojax.algorithms._measurements import Curvatures, Values
from dbojax.algorithms._metrics import measured
from dbojax.algorithms.c2dfb import EXACT_GAMMA
from dbojax.algorithms.compose import (
    BilevelState,
    Phase,
    _at_all_nodes,
    _check_batch,
    _run,
    compose,
    one_number,
)
from dbojax.base import (
    Algorithm,
    Calls,
    Channel,
    Compressor,
    InnerBatches,
    Oracle,
    Problem,
    State,
    Strategy,
    Tree,
    Variables,
)
from dbojax.compressors.direct import in_units
from dbojax.mixing import Mix
from dbojax.nodes._summaries import pooled, sketch
from dbojax.strategies import gradient_tracking, projected


class _Numbers(NamedTuple):
    """What the nodes agree on: the largest L, and the means of the others."""

    curvatures: Curvatures
    values: Values
    units: Tree  # of each leaf of x
    slopes: Tree  # the magnitude of each leaf's direction


class _RuleState(NamedTuple):
    monitor: _rule.MonitorState
    numbers: jax.Array  # (1 + delay, entries), oldest first; the oldest are in use
    gammas: jax.Array  # (2,), the largest stable consensus steps of x, and of y and z
    log_norms: Tree  # (n, ...), of each node's preconditioner
    channel: State  # of `log_norms`
    power: Tree  # (n, ...), the vectors of the power iterations
    dual: Tree  # (n, ...), what a node's probes add to `log_norms` beyond the mean


def _differences(problem: Problem) -> Oracle:
    """Return finite differences that shift y by a hundredth of its length."""

    def at(radius: Any) -> Oracle:
        return oracles.finite_difference(problem, radius, reuse=True)

    def directions(key, x, y, z, memory, batch):
        radius = jnp.maximum(0.01 * _trees.norm(y), 1e-3)
        return at(radius).directions(key, x, y, z, memory, batch)

    return at(1.0)._replace(directions=_joined.marked(directions))


def _gossip(
    mix: Mix, compressor: Compressor | None, gamma: Any = 1.0, units: State = None
) -> Channel:
    if compressor is None:
        return channels.exact(mix, gamma)
    choco = channels.choco if mix.is_fixed() else channels.choco_links
    made = choco(mix, compressor, gamma)
    return made._replace(exchange=functools.partial(made.exchange, units=units))


def _only_where(moves: Tree, channel: Channel) -> Channel:
    """Keep the noise of compression out of the leaves that no node has moved."""

    @staged
    def exchange(key, v, state):
        change, state, sent = yield from stages(channel.exchange, key, v, state)
        change = jax.tree.map(lambda m, a: jnp.where(m, a, 0), moves, change)
        return change, state, sent

    return channel._replace(exchange=exchange)


def _consensus_step(mix: Mix, compressor: Compressor | None, like: Tree) -> jax.Array:
    """Return δ / max(1 - W_ii), at most 1, for the measured contraction δ.

    Compression delays a value by 1 / δ rounds. Such a delay is stable for steps up to
    2δ Re μ / |μ|², over the eigenvalues μ of I - W, which Gershgorin's discs bound.
    """
    outflow = 1 - mix.weights[:, :, 0].min()
    delta = _measurements.contraction(compressor, like)
    return delta / jnp.maximum(delta, outflow)


def _exp(factor: float, state: State) -> State:
    """Apply ``exp(factor * a)`` to the copies in the state of a channel."""

    def of_leaf(a: jax.Array) -> jax.Array:
        return jnp.exp(factor * a) if jnp.issubdtype(a.dtype, jnp.floating) else a

    return jax.tree.map(of_leaf, state)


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
    compressor: Compressor | None,
    mix: Mix,
    inner_steps: int,
) -> Algorithm:
    """Return C²DFB+."""
    c, oracle, n = plan.constants, _differences(problem), len(mix.neighbours)
    upper, lower = _rule.upper_rule(plan), _rule.lower_rule(c)
    gossip = functools.partial(_gossip, mix)
    # A few numbers go up and down a spanning tree, in at most n rounds.
    delay = _trees.ceil_div(n, 1 + inner_steps)

    project = _joined.marked(lambda x: plan.projected(x))

    plain = gossip(compressor)
    outer, inner = (gradient_tracking(plain, tx) for tx in (upper, lower))
    at_rest = compose(problem, oracle, Phase(outer, inner, inner))
    of_x, of_y, of_z = oracle.calls
    calls = (
        of_x + (of_y + of_z) * inner_steps + _measurements.CALLS + Calls(gradients=1)
    )

    def speed(old: _RuleState) -> jax.Array:
        """Return the factor of the step sizes that slow gossip requires."""
        # On a directed graph, disagreement circulates and resonates with the momentum.
        damping = 1 if mix.is_symmetric() else 0.12
        return jnp.minimum(old.gammas[1] / EXACT_GAMMA, 1) * damping

    def upper_round(state: BilevelState) -> Phase:
        old, like = state.memory, nodes.one(state.x)
        units = _joined.spread(_arrived(old.numbers, like).units, like)
        moves = jax.tree.map(lambda a: a > 0, units)
        units = jax.tree.map(lambda m, a: jnp.where(m, a, 1), moves, units)
        # Not the measured slopes: one near zero would amplify the rotation's noise.
        slopes = jax.tree.map(jnp.reciprocal, units)
        value, tracker = (
            gossip(compressor and in_units(compressor, own), old.gammas[0])
            for own in (units, slopes)
        )
        value = _only_where(moves, value) if plan.optimizer else value
        slowed = old.monitor._replace(pace=old.monitor.pace * speed(old) ** 0.5)
        extra = _each(state, {"monitor": slowed, "done": state.step})
        x = _given(gradient_tracking(value, upper, tracker), **extra)
        return Phase(x=x if plan.bounds is None else projected(x, project))

    def lower_rounds(state: BilevelState, old: _RuleState, largest: jax.Array) -> Phase:
        """Return the rounds of y and z; ``largest`` is each node's own L."""
        monitor = old.monitor
        # Gradient tracking with momentum is unstable with full consensus steps.
        gamma = jnp.minimum(old.gammas[1], EXACT_GAMMA)
        value, tracker = (
            gossip(compressor, gamma, _exp(power, old.channel)) for power in (-0.5, 0.5)
        )
        move = gradient_tracking(value, lower, tracker)
        # The common L is a step old, and may have grown tenfold since.
        size = monitor.step_size(c, jnp.maximum(monitor.curvatures.largest, largest))
        scales = _measurements.preconditioner(old.log_norms)
        y, z = (
            _given(move, curvature=a, scales=scales, size=speed(old) * size)
            for a in _each(state, monitor.curvatures[1:])
        )
        return Phase(y=y, z=z, times=inner_steps)

    @staged
    def shared(key: jax.Array, old: _RuleState):
        """Gossip the preconditioners, with the dual variable of exact diffusion.

        Without it, a node would keep far larger steps than its neighbors in entries in
        which only they have curvature, and apply these steps to their gradients.
        """
        exchange = gossip(compressor, old.gammas[1]).exchange
        change, channel, sent = yield from stages(
            exchange, key, old.log_norms, old.channel
        )
        gain = c.dual * old.gammas[1] * mix.is_symmetric()
        dual = optax.tree.sub(old.dual, _trees.scaled(gain, change))
        log_norms = optax.tree.add(old.log_norms, change)
        return old._replace(log_norms=log_norms, channel=channel, dual=dual), sent

    @jax.jit
    def begin(x: Tree, y: Tree) -> BilevelState:
        state = at_rest.init(nodes.vmap(plan.projected)(x), y)
        zeros = nodes.zeros(_trees.wide(y))
        entries = len(Curvatures._fields + Values._fields) + 2 * _joined.count(x)
        gammas = [_consensus_step(mix, compressor, nodes.one(v)) for v in (x, y)]
        common = (
            _rule.MonitorState.first(),
            jnp.zeros((1 + delay, entries)),
            jnp.stack(gammas),
        )
        memory = _RuleState(*common, zeros, plain.init(zeros), zeros, zeros)
        return _trees.copied(state._replace(memory=memory))

    def init(x: Tree, y: Tree) -> BilevelState:
        return begin(*_trees.start(x, y))

    @nodes.on_blocks
    def measure(*stacked: Tree, monitor: _rule.MonitorState):
        def at_node(
            key, x, y, z, batch, adam, trackers, log_norms, dual, power, velocities
        ):
            weight = monitor.probe_weight(c)
            at = problem, key, x, y, batch, log_norms, power, velocities
            found, change, power = _measurements.curvatures(*at, weight, monitor.age)
            values = _measurements.values(problem, x, y, z, trackers, batch)
            numbers = _Numbers(found, values, adam.units(plan, x), adam.slopes(c))
            change = optax.tree.sub(change, dual)
            return numbers, _measurements.equilibrated(log_norms, change), power

        return _trees.by_row(at_node, *stacked)

    def agreed(old: _RuleState, own: _Numbers) -> jax.Array:
        """Send the nodes' numbers, and return the queue."""
        rows = nodes.gather(jax.vmap(_trees.ravel)(_joined.in_order(own)))
        newest = rows.mean(0).at[0].set(rows[:, 0].max())[None]
        queue = jnp.concatenate([old.numbers[1:], newest])
        return jnp.where(old.monitor.age == 0, newest, queue)

    @_precision.highest_unless_set
    def step(key: jax.Array, state: BilevelState, batch: Tree):
        _check.key(key)
        state = _states.checked(init, state, _RuleState)
        _check_batch(problem, [Phase(times=inner_steps)], state, batch)
        key_x, key_probe, key_norms, key = (
            jax.random.fold_in(key, i) for i in range(4)
        )
        # One trace serves both phases.
        directions = jax.jit(
            _at_all_nodes(_joined.oracle(oracle).directions, ()), inline=True
        )

        # x moves first: once y and z have fitted a batch, it gives a biased direction.
        both: list[Any] = [
            _run(
                directions,
                upper_round(state),
                key_x,
                state._replace(memory=()),
                batch,
                {},
            ),
            stages(shared, key_norms, state.memory),
        ]
        (state, traffic, direction), (old, sent) = finish(together(both))

        x, y, z = (state.strategies[name] for name in "xyz")
        own, log_norms, power = measure(
            nodes.keys(key_probe, state.y),
            *state[:3],
            batch.outer if isinstance(batch, InnerBatches) else batch,
            x.optimizer,
            (y.tracker, z.tracker),
            old.log_norms,
            old.dual,
            old.power,
            (y.optimizer.velocity, z.optimizer.velocity),
            monitor=old.monitor,
        )
        queue, like = agreed(old, own), nodes.one(state.x)
        numbers = _arrived(queue, like)
        effect = _rule.unit_effect(like, numbers.units, numbers.slopes)
        monitor = _rule.observe(plan, old.monitor, *numbers[:2], effect)
        old = old._replace(monitor=monitor, numbers=queue, power=power)

        rounds = lower_rounds(state, old, own.curvatures.largest)
        new, each, _ = finish(_run(directions, rounds, key, state, batch, {}))
        new = new._replace(memory=old._replace(log_norms=log_norms), step=new.step + 1)

        traffic += each * inner_steps
        traffic |= sent | one_number(traffic, n) * queue.shape[1]
        given = problem, Variables(*new[:3]), batch, direction, traffic, calls
        metrics = measured(*given, common=())
        ends = sketch(new.strategies["x"].optimizer.origin), sketch(new.x)
        origin, x = nodes.node_mean(pooled(ends))
        size = max(1, _trees.size(nodes.one(new.x)))
        # `progress` takes means over the entries, of which a sketch has fewer.
        origin, x = _trees.scaled(math.sqrt(_trees.size(x) / size), (origin, x))
        spread = metrics.consensus.x / math.sqrt(n * size)
        at = monitor, origin, x, spread, new.step
        return new, metrics._replace(progress=_rule.progress(plan, *at))

    return _states.checking(*_joined.algorithm(init, step, large=True), _RuleState)
