"""The step of C²DFB+: gradient tracking over a graph."""

from __future__ import annotations

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _check, _joined, _trees, channels, nodes, oracles
from dbojax._legacy import plus_states
from dbojax._staging import finish, stages, together
from dbojax.algorithms import _measurements, _rule
from dbojax.algorithms._measurements import Curvatures, Values
from dbojax.algorithms.c2dfb import EXACT_GAMMA
from dbojax.algorithms.compose import (
    BilevelState,
    Phase,
    _check_batch,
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


class _Memory(NamedTuple):
    monitor: _rule.Monitor
    numbers: jax.Array  # (1 + delay, entries), oldest first; the oldest are in use
    gammas: jax.Array  # (2,), the largest stable consensus steps of x, and of y and z
    log_norms: Tree  # (n, ...), of each node's preconditioner
    channel: State  # of `log_norms`
    power: Tree  # (n, ...), the vectors of the power iterations
    settled: tuple[Tree, Tree]  # (n, ...), y and z when x started to move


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

    def rounds(x: Strategy, y: Strategy, z: Strategy) -> Algorithm:
        x = x if plan.bounds is None else projected(x, project)
        # x moves last, so that y and z meet the smoothness that was measured.
        return compose(problem, oracle, Phase(y=y, z=z, times=inner_steps), Phase(x=x))

    plain = gossip(compressor)
    at_rest = rounds(*(gradient_tracking(plain, tx) for tx in (upper, lower, lower)))

    def tuned(old: _Memory, monitor: Any, units: Tree, largest: Any, done: Any):
        """Return the rounds of one step; ``largest`` is each node's own L."""

        def each(tree: Tree) -> Tree:
            return jax.tree.map(lambda a: jnp.broadcast_to(a, largest.shape), tree)

        # Not the measured slopes: one near zero would amplify the rotation's noise.
        slopes = jax.tree.map(jnp.reciprocal, units)
        value, tracker = (
            gossip(compressor and in_units(compressor, own), old.gammas[0])
            for own in (units, slopes)
        )
        x = gradient_tracking(value, upper, tracker)
        # Gradient tracking with momentum is unstable with full consensus steps.
        gamma = jnp.minimum(old.gammas[1], EXACT_GAMMA)
        value, tracker = (
            gossip(compressor, gamma, _exp(power, old.channel)) for power in (-0.5, 0.5)
        )
        move = gradient_tracking(value, lower, tracker)
        # The common L is a step old, and may have grown tenfold since.
        size = monitor.step_size(c, jnp.maximum(monitor.curvatures.largest, largest))
        # On a directed graph, disagreement circulates and resonates with the momentum.
        speed = gamma / EXACT_GAMMA * (1 if mix.is_symmetric() else 0.12)
        size, slowed = speed * size, monitor._replace(pace=monitor.pace * speed**0.5)
        extra = {"scales": _measurements.preconditioner(old.log_norms), "size": size}
        return rounds(
            _given(x, monitor=each(slowed), done=each(done)),
            *(_given(move, curvature=each(a), **extra) for a in monitor.curvatures[1:]),
        )

    @jax.jit
    def begin(x: Tree, y: Tree) -> BilevelState:
        state = at_rest.init(nodes.vmap(plan.projected)(x), y)
        zeros = nodes.zeros(_trees.wide(y))
        entries = len(Curvatures._fields + Values._fields) + 2 * _joined.count(x)
        gammas = [_consensus_step(mix, compressor, nodes.one(v)) for v in (x, y)]
        common = (
            _rule.Monitor.first(),
            jnp.zeros((1 + delay, entries)),
            jnp.stack(gammas),
        )
        memory = _Memory(*common, zeros, plain.init(zeros), zeros, (state.y, state.z))
        return _trees.copied(state._replace(memory=memory))

    def init(x: Tree, y: Tree) -> BilevelState:
        return begin(*_trees.start(x, y))

    @nodes.on_blocks
    def measure(*stacked: Tree, monitor: _rule.Monitor):
        def at_node(key, x, y, z, batch, adam, trackers, log_norms, power, velocities):
            weight = monitor.probe_weight(c)
            at = problem, key, x, y, batch, log_norms, power, velocities
            found, change, power = _measurements.curvatures(*at, weight, monitor.age)
            values = _measurements.values(problem, x, y, z, trackers, batch)
            numbers = _Numbers(
                found, values, adam.units(plan, x, monitor), adam.slopes(c)
            )
            return numbers, _measurements.equilibrated(log_norms, change), power

        return _trees.by_row(at_node, *stacked)

    def agreed(old: _Memory, own: _Numbers) -> tuple[jax.Array, _Numbers]:
        """Send the nodes' numbers; return the queue, and the numbers that arrive."""
        rows = nodes.gather(jax.vmap(_trees.ravel)(_joined.in_order(own)))
        newest = rows.mean(0).at[0].set(rows[:, 0].max())[None]
        queue = jnp.concatenate([old.numbers[1:], newest])
        queue = jnp.where(old.monitor.age == 0, newest, queue)
        shapes = nodes.one(own)
        arrived = _trees.unravel(queue[0], _joined.in_order(shapes))
        return queue, _joined.like(shapes, arrived)

    def step(key: jax.Array, state: BilevelState, batch: Tree):
        _check.key(key)
        state = plus_states.upgraded(init, state, _Memory)
        _check_batch(problem, [Phase(times=inner_steps)], state, batch)
        key, key_probe, key_norms = (jax.random.fold_in(key, i) for i in range(3))
        old, (x, y, z) = state.memory, (state.strategies[name] for name in "xyz")
        own, log_norms, power = measure(
            nodes.keys(key_probe, state.y),
            *state[:3],
            batch.outer if isinstance(batch, InnerBatches) else batch,
            x.optimizer,
            (y.tracker, z.tracker),
            old.log_norms,
            old.power,
            (y.optimizer.velocity, z.optimizer.velocity),
            monitor=old.monitor,
        )
        queue, numbers = agreed(old, own)
        effect = _rule.unit_effect(nodes.one(state.x), numbers.units, numbers.slopes)
        monitor, restart = _rule.observe(plan, old.monitor, *numbers[:2], effect)
        units = _joined.spread(numbers.units, nodes.one(state.x))
        method = tuned(old, monitor, units, own.curvatures.largest, state.step)
        sharing = gossip(compressor, old.gammas[1])
        both: list[Any] = [
            stages(method.step, key, state._replace(memory=()), batch),
            stages(sharing.send, key_norms, log_norms, old.channel),
        ]
        (new, metrics), (log_norms, channel, sent) = finish(together(both))

        waiting = (monitor.pace == 0) & ~restart
        settled = optax.tree.where(waiting, state[1:3], old.settled)
        memory = _Memory(monitor, queue, old.gammas, log_norms, channel, power, settled)
        new = _restarted(restart, new._replace(memory=memory))

        ends = sketch(new.strategies["x"].optimizer.origin), sketch(new.x)
        origin, x = nodes.node_mean(pooled(ends))
        size = max(1, _trees.size(nodes.one(new.x)))
        # `progress` takes means over the entries, of which a sketch has fewer.
        origin, x = _trees.scaled(math.sqrt(_trees.size(x) / size), (origin, x))
        spread = metrics.consensus.x / math.sqrt(n * size)
        at = monitor, origin, x, spread, new.step
        sent |= one_number(metrics.traffic, n) * queue.shape[1]
        return new, metrics._replace(
            traffic=metrics.traffic | sent,
            calls=metrics.calls + _measurements.CALLS + Calls(gradients=1),
            progress=_rule.progress(plan, *at),
        )

    return plus_states.upgrading(*_joined.algorithm(init, step, large=True), _Memory)


def _restarted(restart: jax.Array, state: BilevelState) -> BilevelState:
    """If ``restart``, return to the point at which x started to move."""
    strategies = dict(state.strategies)
    for name in "yz":
        moving = strategies[name].optimizer
        resting = jax.tree.map(lambda a: jnp.where(restart, 0, a), moving)
        strategies[name] = strategies[name]._replace(optimizer=resting)
    origin = optax.tree.cast_like(strategies["x"].optimizer.origin, state.x)
    x, y, z = optax.tree.where(restart, (origin, *state.memory.settled), state[:3])
    return state._replace(x=x, y=y, z=z, strategies=strategies)
