"""The step of EF-SOBA+: one round with a server."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined, channels, nodes, oracles
from dbojax._helpers import _check, _precision, _trees, _vectors
from dbojax._helpers._memory import settled
from dbojax._helpers._staging import finish, stages, together
from dbojax._helpers._traits import declare
from dbojax.algorithms import _measurements, _rule, _states
from dbojax.algorithms._measurements import Curvatures, Values
from dbojax.algorithms._metrics import measured
from dbojax.algorithms._phases import check_batch
from dbojax.algorithms._server_step import ServerStep, Signals, with_server_step
from dbojax.algorithms.compose import BilevelState, solution_of
from dbojax.base import (
    Algorithm,
    Calls,
    Channel,
    Compressor,
    InnerBatches,
    Oracle,
    Problem,
    Traffic,
    Tree,
    Variables,
)
from dbojax.channels._codec import DENSE, Link
from dbojax.channels._links import Server
from dbojax.channels._tree import over_tree
from dbojax.compressors.direct import in_units
from dbojax.nodes import axis
from dbojax.nodes._spanning import SpanningTree

_TURNS = 4  # each step sends the probe's result for one in so many entries of y
_NAMES = "x", "y", "z", "probe", "curvatures", "values", "participants"


class _RuleState(NamedTuple):
    """State of the step sizes, equal at all workers."""

    monitor: _rule.MonitorState
    log_norms: Tree  # of the preconditioner; with the penalty, see `_typical`
    upper: _rule.Upper
    lower: tuple[Any, ...]  # of y and z
    speed: jax.Array  # factor of all rates that error feedback delays


class _Replica(NamedTuple):
    variables: Variables
    step: jax.Array
    rule: _RuleState


class _Memory(NamedTuple):
    rule: _RuleState  # without a node axis
    power: Tree  # (n, ...), the vectors of the workers' power iterations


def _turns(tree: Tree) -> jax.Array:
    """Return the entries of a tree as columns, one for each turn."""
    flat = _vectors.join(tree)
    return jnp.pad(flat, (0, -flat.size % _TURNS)).reshape(-1, _TURNS)


def _probed(log_norms: Tree, change: jax.Array, step: jax.Array) -> Tree:
    """Add a change to the entries whose turn it is."""
    turn = jnp.arange(_TURNS)[None] == step % _TURNS
    whole = _vectors.split(jnp.where(turn, change[:, None], 0).ravel(), log_norms)
    return _measurements.equilibrated(log_norms, whole)


def _typical(log_squares: Tree, d_y: Tree, d_z: Tree, step: jax.Array) -> Tree:
    """Update the logarithms of the directions' mean squares, which scale the messages.

    Without them, error feedback delays small entries so long that Adam is unstable.
    """
    squares = jax.tree.map(lambda a, b: a * a + b * b, d_y, d_z)
    least = 1e-8 * optax.tree.sum(squares) / float(_trees.size(squares) or 1) + 1e-30
    squares = _joined.map_leaves(lambda a: a + a.sum() / (100.0 * a.size), squares)
    weight = jnp.maximum(0.05, 1 / (step + 1.0))

    def averaged(old: jax.Array, new: jax.Array) -> jax.Array:
        mean = (1 - weight) * jnp.exp(old) + weight * (new + least)
        return jnp.log(mean).astype(old.dtype)

    return jax.tree.map(averaged, log_squares, squares)


def _zero_signals(plan: _rule.Plan, variables: Variables) -> Signals:
    zeros = optax.tree.zeros_like(_trees.wide(variables))
    return {
        **zeros._asdict(),
        **({} if plan.lower else {"probe": _turns(zeros.y)[:, 0]}),
        "curvatures": jnp.zeros(len(Curvatures._fields)),
        "values": jnp.zeros(len(Values._fields)),
    }


def _oracle(problem: Problem, plan: _rule.Plan) -> Oracle:
    if plan.lower:
        return oracles.penalty(problem, plan.penalty)
    return oracles.soba(problem)


def server_step(
    problem: Problem,
    plan: _rule.Plan,
    of_x: Compressor | None,
    of_y: Compressor | None,
    participants: int | None,
    chunks: bool = False,
) -> ServerStep:
    """Return the two sides of EF-SOBA+, given the compressors of x, and of y and z."""
    c, oracle = plan.constants, _oracle(problem, plan)
    lower = _rule.lower_transform(plan)

    def floored(rule: _RuleState) -> _rule.Constants:
        # Sparse messages fill small entries with noise, which Adam must not amplify.
        return c._replace(floor=c.floor / rule.speed)

    def feedback(
        compressor: Compressor | None, units: Tree, rate: Any, backward: bool = False
    ) -> Channel:
        # Control variates remove the differences between the workers, which would keep
        # the noise of compression and of sampling alive at the solution.
        if compressor is None:
            return channels.diana(DENSE, rate=1) if participants else channels.server()
        link = Link(in_units(compressor, units), lambda size: rate, True, gain=1.0)
        rows = chunks or "between processes"
        return Server.of(link, link, chunks=rows, backward=backward).channel()

    def plain(compressor: Compressor | None = None, rate: Any = None) -> Channel:
        link = Link(compressor or DENSE)
        links = link._replace(rate=rate), link
        return Server.of(*links, chunks=of_x is not None).channel()

    def channels_at(replica: _Replica | None) -> Mapping[str, Channel]:
        x, y, rate = None, None, c.shift
        if replica is not None:
            x = replica.rule.upper.denominator(floored(replica.rule))
            rate = rate * replica.rule.speed
            y = jax.tree.map(lambda a: jnp.exp(a / 2), replica.rule.log_norms)
        return {
            "x": feedback(of_x, x, rate),
            "y": feedback(of_y, y, rate),
            "z": feedback(of_y, y, rate, backward=True),
            **({} if plan.lower else {"probe": plain(of_x)}),
            "curvatures": plain(),
            "values": plain(rate=lambda size: 1.0) if participants else plain(),
        }

    def init(x: Tree, y: Tree) -> tuple[_Replica, Tree]:
        x, (z, _) = plan.projected(x), oracle.init(x, y)
        zeros = optax.tree.zeros_like(_trees.wide(y))
        upper: Any = _rule.upper_rule(plan)
        moves = upper.init(x), (lower.init(y), lower.init(z))
        speed = jnp.minimum(1, _measurements.contraction(of_y, y) / 0.6)
        rule = _RuleState(_rule.MonitorState.first(), zeros, *moves, speed)
        replica = _Replica(Variables(x, y, z), jnp.zeros((), jnp.int32), rule)
        return replica, () if plan.lower else zeros

    def keys(key: jax.Array) -> Mapping[str, jax.Array]:
        return {name: jax.random.fold_in(key, i + 1) for i, name in enumerate(_NAMES)}

    @_precision.highest_unless_set
    def work(key, worker, replica: _Replica, power: Tree, batch: Tree):
        (x, y, z), step, rule = replica
        key = jax.random.fold_in(_trees.threefry(jax.random.fold_in(key, 0)), worker)
        (d_x, *d), _ = oracle.directions(key, x, y, z, (), batch)
        signals = dict(zip("xyz", _trees.widened((d_x, *d)), strict=True))
        own = plan._replace(constants=floored(rule))
        f, bend = _rule.bend(problem, own, rule.monitor, rule.upper, x, y, batch)
        if plan.lower:
            found, values = _measurements.first_order(f)
        else:
            vectors = rule.log_norms, power, [state.velocity for state in rule.lower]
            found, change, power = _measurements.curvatures(
                problem, key, x, y, batch, *vectors, rule.monitor.probe_weight(c), step
            )
            values = _measurements.values(problem, x, y, z, d, batch)
            signals["probe"] = _turns(change)[:, step % _TURNS]
        signals["curvatures"] = jnp.stack(_measurements.packed(found, bend, step))
        signals["values"] = jnp.stack(values)
        return signals, power

    def move_lower(
        rule: _RuleState, monitor: _rule.MonitorState, ws: Any, means: Signals
    ):
        size = monitor.step_size(c, monitor.curvatures.largest) * rule.speed**0.5
        extra = {"scales": _measurements.preconditioner(rule.log_norms), "size": size}
        given = zip("yz", ws, rule.lower, monitor.curvatures[1:], strict=True)
        for name, w, state, curvature in given:
            own = {} if plan.lower else extra | {"curvature": curvature}
            move, state = lower.update(means[name], state, w, **own)
            yield optax.apply_updates(w, move), state

    @_precision.highest_unless_set
    def move(replica: _Replica, means: Signals) -> _Replica:
        (x, *ws), step, rule = replica
        own = floored(rule)
        upper: Any = _rule.upper_rule(plan._replace(constants=own))
        sizes = rule.upper.units(plan, x), rule.upper.slopes(own)
        found, bend = _measurements.unpacked(Curvatures(*means["curvatures"]), step)
        values, effect = Values(*means["values"]), _rule.unit_effect(x, *sizes)
        monitor = _rule.observe(plan, rule.monitor, found, values, effect, bend)
        moved, states = zip(*move_lower(rule, monitor, ws, means), strict=True)
        move, adam = upper.update(means["x"], rule.upper, x, monitor=monitor, done=step)
        variables = Variables(plan.projected(optax.apply_updates(x, move)), *moved)
        if plan.lower:
            log_norms = _typical(rule.log_norms, means["y"], means["z"], step)
        else:
            log_norms = _probed(rule.log_norms, means["probe"], step)
        rule = _RuleState(monitor, log_norms, adam, states, rule.speed)
        return _Replica(variables, step + 1, rule)

    given = channels_at(None), participants, init, keys, work, move
    return ServerStep(
        *given,
        lambda replica: replica.variables,
        channels_at,
        lambda replica: _zero_signals(plan, replica.variables),
    )


def simulated(
    problem: Problem, plan: _rule.Plan, sides: Any, tree: SpanningTree | None = None
) -> Algorithm:
    """Return the method of a `server_step` whose workers are rows of arrays.

    With a ``tree``, its root takes the place of the server.
    """
    oracle = _oracle(problem, plan)
    calls = sum(oracle.calls, Calls() if plan.lower else _measurements.CALLS)

    def routed(channel: Channel) -> Channel:
        return over_tree(tree, channel) if tree else channel

    @nodes.on_blocks
    def work(y: Tree, power: Tree, batch: Tree, *, key: jax.Array, replica: _Replica):
        def at_worker(worker, power, batch):
            return sides.work(key, worker, replica, power, batch)

        workers = nodes.own(jnp.arange(nodes.count(y)), y)
        return _trees.by_row(at_worker, workers, power, batch)

    @jax.jit
    def begin(x: Tree, y: Tree) -> BilevelState:
        (variables, step, rule), power = sides.init(*axis.first((x, y)))
        signals = _zero_signals(plan, variables)
        (x, y, z), power, signals = axis.repeated(y, value=(variables, power, signals))
        links = {n: routed(own).init(signals[n]) for n, own in sides.channels.items()}
        return _trees.copied(BilevelState(x, y, z, _Memory(rule, power), links, step))

    def init(x: Tree, y: Tree) -> BilevelState:
        return begin(*nodes.common(_trees.start(x, y)))

    @_precision.highest_unless_set
    def step(key: jax.Array, state: BilevelState, batch: Tree, mask: Any = None):
        _check.key(key)
        state = _states.checked(init, state, _Memory)
        check_batch(problem, state, batch)
        samples = batch.outer if isinstance(batch, InnerBatches) else batch
        keys, (rule, before) = sides.keys(key), state.memory
        replica = _Replica(axis.first(Variables(*state[:3])), state.step, rule)
        signals, power = work(state.y, before, samples, key=key, replica=replica)
        n = nodes.count(state.y)
        if mask is None and sides.participants is not None:
            mask = nodes.participation(keys["participants"], n, sides.participants)
        if mask is not None:
            power = _trees.where(nodes.own(mask.mask, state.y), power, before)
        means, links, traffic = {}, {}, Traffic()
        exchanges = {
            n: stages(
                routed(own).exchange,
                keys[n],
                signals[n],
                state.strategies[n],
                mask=mask,
            )
            for n, own in sides.channels_at(replica).items()
        }
        results = finish(together(exchanges.values()))
        for name, result in zip(exchanges, results, strict=True):
            means[name], links[name], sent = result
            traffic |= sent
        if mask is not None and not tree:  # absent workers need the means, too
            total = mask.count * traffic.message + n * traffic.down
            traffic = traffic._replace(total=total)
        given = settled(replica.variables[:2], (replica, axis.first(means)))
        variables, done, rule = sides.move(*given)
        x, y, z = axis.repeated(state.y, value=variables)
        state = BilevelState(x, y, z, _Memory(rule, power), links, done)
        given = problem, Variables(x, y, z), batch, signals["x"], traffic, calls
        metrics = measured(*given, common="xyz", solution=oracle.solution)
        sent = Curvatures(*axis.first(means["curvatures"]))
        _, bend = _measurements.unpacked(sent, replica.step)
        at = rule.monitor, rule.upper.origin, variables.x, 0.0, done, bend
        return state, metrics._replace(progress=_rule.progress(plan, *at))

    method = _states.checking(*_joined.algorithm(init, step, large=True), _Memory)
    method = method.with_solution(solution_of(oracle))
    declare(*method, replicas=Variables._fields)
    return method if tree else with_server_step(method, sides)
