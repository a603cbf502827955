"""The step of EF-SOBA+: one round with a server."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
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
from dbojax.algorithms._phases import by_node, check_batch
from dbojax.algorithms._plus_update import Replica, Update
from dbojax.algorithms._server_step import ServerStep, Signals, with_server_step
from dbojax.algorithms.compose import BilevelState, solution_of
from dbojax.base import (
    Algorithm,
    Calls,
    Channel,
    Compressor,
    InnerBatches,
    Metrics,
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


class _Memory(NamedTuple):
    rule: Any  # of the replica, without a node axis
    power: Tree  # (n, ...), the workers' own states: vectors of power iterations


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


def oracle_of(problem: Problem, plan: _rule.Plan) -> Oracle:
    """Return the directions of EF-SOBA+."""
    if plan.lower:
        return oracles.penalty(problem, plan.penalty)
    return oracles.soba(problem)


def speed_of(compressor: Compressor | None, y: Tree) -> jax.Array:
    """Return the factor of all rates that error feedback delays."""
    return jnp.minimum(1, _measurements.contraction(compressor, y) / 0.6)


def feedback(
    compressor: Compressor | None,
    units: Tree,
    rate: Any,
    backward: bool = False,
    *,
    participants: int | None,
    chunks: bool,
) -> Channel:
    """Return the channel of a direction, with error feedback in both directions."""
    # Control variates remove the differences between the workers, which would keep
    # the noise of compression and of sampling alive at the solution.
    if compressor is None:
        return channels.diana(DENSE, rate=1) if participants else channels.server()
    link = Link(in_units(compressor, units), lambda size: rate, True, gain=1.0)
    rows = chunks or "between processes"
    return Server.of(link, link, chunks=rows, backward=backward).channel()


def plain(compressor: Compressor, remembers: bool = False, **options: Any) -> Channel:
    """Return a channel without error feedback; it may remember the absent workers."""
    link = Link(compressor)
    up = link._replace(rate=lambda size: 1.0) if remembers else link
    return Server.of(up, link, **options).channel()


def keys_of(key: jax.Array) -> Mapping[str, jax.Array]:
    """Return the keys of the channels and of the participants."""
    return {name: jax.random.fold_in(key, i + 1) for i, name in enumerate(_NAMES)}


def key_of(key: jax.Array, worker: Any) -> jax.Array:
    """Return the key of a worker's measurements."""
    return jax.random.fold_in(_trees.threefry(jax.random.fold_in(key, 0)), worker)


def server_step(
    problem: Problem,
    plan: _rule.Plan,
    of_x: Compressor | None,
    of_y: Compressor | None,
    participants: int | None,
    chunks: bool = False,
) -> ServerStep:
    """Return the two sides of EF-SOBA+, given the compressors of x, and of y and z."""
    update = Update(problem, plan, oracle_of(problem, plan))
    channel = functools.partial(feedback, participants=participants, chunks=chunks)
    few = functools.partial(plain, chunks=of_x is not None)

    def channels_at(replica: Replica | None) -> Mapping[str, Channel]:
        x, y, rate = None, None, plan.constants.shift
        if replica is not None:
            x = replica.rule.upper.denominator(update.floored(replica.rule).constants)
            rate = rate * replica.rule.speed
            y = jax.tree.map(lambda a: jnp.exp(a / 2), replica.rule.log_norms)
        return {
            "x": channel(of_x, x, rate),
            "y": channel(of_y, y, rate),
            "z": channel(of_y, y, rate, backward=True),
            **({} if plan.lower else {"probe": few(of_x or DENSE)}),
            "curvatures": few(DENSE),
            "values": few(DENSE, remembers=bool(participants)),
        }

    def init(x: Tree, y: Tree) -> tuple[Replica, Tree]:
        return update.init(x, y, speed_of(of_y, y))

    @_precision.highest_unless_set
    def work(key, worker, replica: Replica, power: Tree, batch: Tree):
        given = replica, power, batch, update.trial(replica, batch)
        signals, power = update.measure(key_of(key, worker), *given)
        if not plan.lower:
            signals["probe"] = _turns(signals["probe"])[:, replica.step % _TURNS]
        return signals, power

    @_precision.highest_unless_set
    def move(replica: Replica, means: Signals) -> Replica:
        (changes, rule), step = update.moves(replica, means), replica.step
        if plan.lower:
            log_norms = _typical(rule.log_norms, means["y"], means["z"], step)
        else:
            log_norms = _probed(rule.log_norms, means["probe"], step)
        variables = update.moved(replica.variables, changes)
        return Replica(variables, step + 1, rule._replace(log_norms=log_norms))

    given = channels_at(None), participants, init, keys_of, work, move
    return ServerStep(
        *given,
        lambda replica: replica.variables,
        channels_at,
        lambda replica: _zero_signals(plan, replica.variables),
    )


class Ended(NamedTuple):
    """What the metrics of a step may read."""

    replica: Replica
    point: Variables  # stacked
    batch: Tree
    signals: Signals  # stacked
    means: Signals
    traffic: Traffic


def _metrics(problem: Problem, plan: _rule.Plan, ended: Ended) -> Metrics:
    (variables, done, rule), oracle = ended.replica, oracle_of(problem, plan)
    calls = sum(oracle.calls, Calls() if plan.lower else _measurements.CALLS)
    given = problem, ended.point, ended.batch, ended.signals["x"], ended.traffic, calls
    metrics = measured(*given, common="xyz", solution=oracle.solution)
    _, bend = _measurements.unpacked(Curvatures(*ended.means["curvatures"]), done - 1)
    at = rule.monitor, rule.upper.origin, variables.x, 0.0, done, bend
    return metrics._replace(progress=_rule.progress(plan, *at))


def simulated(
    problem: Problem,
    plan: _rule.Plan,
    sides: Any,
    tree: SpanningTree | None = None,
    metrics: Callable[[Ended], Metrics] | None = None,
) -> Algorithm:
    """Return the method of a `server_step` whose workers are rows of arrays.

    With a ``tree``, its root takes the place of the server.
    """
    metrics = metrics or functools.partial(_metrics, problem, plan)

    def routed(channel: Channel) -> Channel:
        return over_tree(tree, channel) if tree else channel

    @nodes.on_blocks
    def work(y: Tree, power: Tree, batch: Tree, *, key: jax.Array, replica: Replica):
        def at_worker(worker, power, batch):
            return sides.work(key, worker, replica, power, batch)

        workers = nodes.own(jnp.arange(nodes.count(y)), y)
        return _trees.by_row(at_worker, workers, power, batch)

    @jax.jit
    def begin(x: Tree, y: Tree) -> BilevelState:
        replica, power = sides.init(*axis.first((x, y)))
        own = replica.variables, power, sides.like(replica)
        (x, y, z), power, signals = axis.repeated(y, value=own)
        links = {n: routed(own).init(signals[n]) for n, own in sides.channels.items()}
        memory = _Memory(replica.rule, power)
        return _trees.copied(BilevelState(x, y, z, memory, links, replica.step))

    def init(x: Tree, y: Tree) -> BilevelState:
        return begin(*nodes.common(_trees.start(x, y)))

    @_precision.highest_unless_set
    def step(key: jax.Array, state: BilevelState, batch: Tree, mask: Any = None):
        _check.key(key)
        state = _states.checked(init, state, _Memory)
        check_batch(problem, state, batch, plan.local_steps or 1)
        samples = batch
        if isinstance(batch, InnerBatches):
            samples = by_node(batch) if plan.local_steps else batch.outer
        keys, (rule, before) = sides.keys(key), state.memory
        replica = Replica(axis.first(Variables(*state[:3])), state.step, rule)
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
        variables, done, rule = replica = sides.move(*given)
        point = Variables(*axis.repeated(state.y, value=variables))
        state = BilevelState(*point, _Memory(rule, power), links, done)
        return state, metrics(Ended(replica, point, batch, signals, given[1], traffic))

    method = _states.checking(*_joined.algorithm(init, step, large=True), _Memory)
    method = method.with_solution(solution_of(oracle_of(problem, plan)))
    declare(*method, replicas=Variables._fields, local_steps=plan.local_steps)
    return method if tree else with_server_step(method, sides)
