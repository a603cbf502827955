"""Algorithms that are composed of an oracle and a strategy for each variable."""

from __future__ import annotations

import inspect
import math
import numbers
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer

from dbojax import _joined, channels, nodes
from dbojax._helpers import _check, _trees
from dbojax._helpers._staging import staged, stages
from dbojax._helpers._traits import declare
from dbojax.algorithms import _tie
from dbojax.algorithms._local_rounds import LocalRounds
from dbojax.algorithms._lower_level import moved_by, solving
from dbojax.algorithms._metrics import measured
from dbojax.algorithms._phases import (
    at_all_nodes,
    by_node,
    check_batch,
    delayed,
    is_personal,
    numbered_keys,
    run_phase,
)
from dbojax.algorithms._server_step import ServerStep, with_server_step
from dbojax.algorithms.settings import Step, StepSize
from dbojax.base import (
    Algorithm,
    Calls,
    InnerBatches,
    Oracle,
    Participation,
    Problem,
    State,
    Strategy,
    Traffic,
    Tree,
    Variables,
)
from dbojax.nodes import _participants
from dbojax.oracles import Estimated
from dbojax.strategies import (
    diffusion_cta,
    is_common,
    projected,
    projection_of,
    sides_of,
)

__all__ = [
    "BilevelState",
    "Phase",
    "Shared",
    "as_optimizer",
    "as_optimizers",
    "by_node",
    "clipped",
    "compose",
    "local_update",
]

_VARIABLES = ("x", "y", "z")


def is_transform(step: Any) -> bool:
    """Return whether a step is an optax transform, and no number or schedule."""
    return hasattr(step, "init")


def as_optimizer(step: Step) -> optax.GradientTransformation:
    """Turn a step size or schedule into ``optax.sgd``; return a transform unchanged."""
    if is_transform(step):
        return _check.optimizer(step)
    step = cast(StepSize, step)
    first = step(np.int32(0)) if callable(step) else step
    if not isinstance(first, numbers.Real | np.ndarray | jax.Array):
        raise TypeError(
            "A step size is a number, a schedule or an optax transform, e.g. `0.1` or "
            f"`optax.adam(1e-3)`; got {step!r}."
        )
    if callable(step):
        sgd = optax.sgd(lambda count: size_at(step, count))
    else:
        _check.positive(step, "step size")
        sgd = optax.sgd(_downhill(step) if isinstance(step, Tracer) else step)
    # An array of step sizes broadcasts against each leaf.
    return sgd if jnp.ndim(first) else _joined.marked(sgd)


def size_at(step: StepSize, count: Any) -> Any:
    """Return the value of a schedule after ``count`` steps, or a constant unchanged."""
    if not callable(step):
        return step
    # Rounding can end a linear decay just below zero.
    size, noise = step(count), 1e-6 * jnp.maximum(step(0 * count), 1)
    return _downhill(jnp.where(size > -noise, jnp.maximum(size, 0), size))


def _downhill(size: Any) -> jax.Array:
    # A negative step size leads uphill; NaN stops the run.
    return jnp.where(size < 0, jnp.nan, size)


def as_optimizers(upper: Step, lower: Step, linear: Step | None, *rounds: int) -> list:
    """Return the transforms of x, y and z; by default z has that of y.

    If y and z are updated in several inner rounds per step, ``rounds`` are their two
    numbers of rounds. A schedule gets the number of outer steps, not of inner rounds.
    """

    def by_outer_step(step: Any, times: int) -> Any:
        return (lambda count: step(count // times)) if callable(step) else step

    step_y: Any = lower
    step_z: Any = lower if linear is None else linear
    if rounds:
        rounds_y, rounds_z = rounds
        step_y = by_outer_step(step_y, rounds_y)
        step_z = by_outer_step(step_z, rounds_z)
    return [as_optimizer(upper), as_optimizer(step_y), as_optimizer(step_z)]


def clipped(strategy: Strategy, clip: float) -> Strategy:
    """Scale each node's value down to norm ``clip`` if its norm is larger."""
    if isinstance(clip, float) and math.isinf(clip) and clip > 0:
        return strategy
    return projected(strategy, _joined.marked(_trees.clip(clip)))


def local_update() -> Strategy:
    """Return a strategy without messages: each node subtracts its own direction."""
    plain = diffusion_cta(channels.local(), as_optimizer(1.0))

    def update(key, v, direction, state, mask=None):
        new, state, traffic = plain.update(key, v, direction, state)
        return _trees.where(_participants.flags(mask, v), new, v), state, traffic

    declare(update, local=True)
    return _joined.marked(plain._replace(update=update), plain)


class Phase(NamedTuple):
    """Variables that are updated together, along directions at the same point.

    A variable whose strategy is None does not move in this phase.
    """

    x: Strategy | None = None
    y: Strategy | None = None
    z: Strategy | None = None
    times: int = 1  # number of rounds per step, each with new directions
    restart: bool = False  # reset the trackers of gradient tracking to 0 in every step

    @property
    def moves(self) -> dict[str, Strategy]:
        """Strategies by the name of their variable."""
        strategies = {"x": self.x, "y": self.y, "z": self.z}
        return {name: s for name, s in strategies.items() if s is not None}


class Shared(NamedTuple):
    """A number on which all nodes agree, e.g. the largest smoothness of any node.

    At the start of each step, every node measures its own number. The combined result
    reaches all nodes after ``delay`` steps, because each packet between neighbors
    carries one more number. Then the nodes use it. For the first ``delay`` steps, they
    use the exact first result, whose bytes are not counted.
    """

    # (key, x, y, z, memory, batch) -> (number, memory), at one node
    local: Callable[..., tuple[jax.Array, State]]
    reduce: Callable[[jax.Array], jax.Array]  # (n,) -> scalar: `jnp.max` or `jnp.mean`
    # Number of steps; 0 with a server. None: the number of nodes, which is enough for
    # every connected graph.
    delay: int | None = None


class BilevelState(NamedTuple):
    """State of a composed algorithm; x, y and z are stacked."""

    x: Tree
    y: Tree
    z: Tree
    memory: State  # of the oracle
    strategies: dict[str, State]
    step: jax.Array  # number of steps so far, int32
    # (1 + delay,), latest results of `Shared`, oldest first; the oldest is in use
    shared: jax.Array | tuple[()] = ()


def compose(
    problem: Problem,
    oracle: Oracle,
    *phases: Phase,
    participants: int | None = None,
    shared: Shared | None = None,
    tie: float = 0.0,
    local_steps: int | None = None,
) -> Algorithm:
    """Build an algorithm that runs the phases one after the other in each step.

    Args:
        problem: objectives of one node; the metrics report the upper loss.
        oracle: local directions of x, y and z.
        phases: each of x, y and z moves in exactly one of them.
        participants: number of workers that take part in each step, drawn at random; by
            default all. It needs strategies over channels with a server. On one device,
            only they compute if they are at most half of all. The metrics still cover
            all workers, so pass ``measure`` to ``run``. With ``local_steps`` and in
            :func:`personal`, they cover the participants.
        shared: a number on which the nodes agree. ``oracle.directions`` gets it as the
            keyword ``shared``.
        tie: keeps the two copies of :func:`~dbojax.oracles.penalty` together; pass 0.05
            and a weight near 0.5 if y is a network. y then takes 0.6 of each move,
            and this share of the way to z. That sends nothing, but damps the
            hypergradient along the directions in which y learns slowly.
        local_steps: K, the number of rounds that each node takes alone, with optimizers
            of its own, before one exchange. The control variates of
            :func:`dbojax.optim.local_updates` remove their drift. It needs one phase of
            :func:`~dbojax.strategies.allreduce` over ``server()`` or ``ef14``, and does
            not run on real clients. Schedules count local steps, also those that a
            worker has missed. ``run`` draws a minibatch for each.

    Returns:
        An algorithm on stacked trees. A batch of type ``dbo.InnerBatches`` has separate
        samples for each round of a repeated phase, or for each step of an estimator's
        inner solver. With a server, ``step`` takes a ``dbo.Participation`` as ``mask``,
        in place of the drawn participants.

    Raises:
        ValueError: if a variable moves in no phase or in several, if a phase has less
            than one round, or if ``participants`` is set but a strategy needs all
            nodes. ``init`` and ``step`` raise it if the shapes of variables or batches
            do not fit together.

    Examples:
        >>> task, s = dbo.tasks.quadratic(n=4, dx=3, dy=5), dbo.strategies
        >>> w = dbo.topology.metropolis(dbo.topology.ring(4))
        >>> channel = dbo.channels.exact(dbo.mixing.mixer(w))
        >>> x, y, z = (s.gradient_tracking(channel, optax.sgd(step))
        ...            for step in (0.1, 0.05, 0.05))
        >>> method = compose(task.problem, dbo.oracles.soba(task.problem),
        ...                  Phase(y=y, z=z, times=3), Phase(x=x))
        >>> state = method.init(*dbo.replicate((task.x0, task.y0), 4))
        >>> _, metrics = method.step(jax.random.key(0), state, task.batch)
        >>> metrics.traffic.rounds
        4
    """
    _check.kind(problem, Problem, "problem", "dbo.Problem(upper=f, lower=g)")
    _check.kind(oracle, Oracle, "oracle", "dbo.oracles.soba(problem)")
    _check_phases(phases, participants, shared)
    common = [n for phase in phases for n, s in phase.moves.items() if is_common(s)]
    oracle, tied = _joined.oracle(oracle), _tie.checked(tie)
    _check_oracle(oracle, phases, tied)
    local = None if local_steps is None else LocalRounds(phases, shared, local_steps)
    rounds = [local.phase] if local else phases

    def init(x, y):
        x, y = _trees.start(x, y)
        z, memory = nodes.vmap(oracle.init)(x, y)
        starts = {"x": x, "y": y, "z": z}
        strategies = {
            name: strategy.init(starts[name])
            for phase in rounds
            for name, strategy in phase.moves.items()
        }
        state = BilevelState(x, y, z, memory, strategies, jnp.zeros((), jnp.int32))
        if shared is not None:
            delay = nodes.count(x) if shared.delay is None else shared.delay
            state = state._replace(shared=jnp.zeros(1 + delay))
        return _trees.copied(state)

    @staged
    def step(key, state, batch, mask=None):
        _check.key(key)
        _check.kind(state, BilevelState, "state", "method.init(x, y)")
        expected = jax.tree.structure(jax.eval_shape(init, state.x, state.y))
        if expected != jax.tree.structure(state):
            raise ValueError(
                "`state` is of another method, or was placed on a mesh after "
                "`method.init`. Write `method.init(*dbo.place((x, y), mesh))`."
            )
        check_batch(problem, state, batch, max(phase.times for phase in rounds))
        traffic = Traffic()
        calls = Calls()
        direction = None
        *keys, key_mask, key_shared = numbered_keys(key, len(phases) + 2)
        if mask is not None:
            _check.kind(mask, Participation, "mask", "dbo.Participation(present, 2)")
            _check.that(mask.mask is not None, "`mask` must name the participants.")
            _check_phases(phases, mask.count, shared)
        elif participants is not None:
            mask = _participants.drawn(key_mask, participants, state.x)
        mask = {} if mask is None else {"mask": mask}
        if shared is not None:
            state = _agree(shared, common, key_shared, state, batch)
        directions = at_all_nodes(oracle.directions, () if local else common)
        if len(phases) > 1 and isinstance(state.step, Tracer):
            directions = jax.jit(directions, inline=True)  # one trace for all phases
        for phase, key_phase in zip(rounds, keys, strict=True):
            given = directions, phase, key_phase, state, batch, mask, tied
            state, sent, along = yield from stages(
                local.run if local else run_phase, *given
            )
            traffic += sent if local else sent * phase.times
            for name in phase.moves:
                calls += oracle.calls[_VARIABLES.index(name)] * phase.times
            direction = direction if along is None else along
        if shared is not None:
            traffic |= one_number(traffic, nodes.count(state.x))
        state = state._replace(step=state.step + 1)
        given = problem, Variables(*state[:3]), batch, direction, traffic, calls
        only = mask.get("mask") if any(map(is_personal, rounds)) else None
        return state, measured(
            *given,
            common=common,
            solution=oracle.solution,
            memory=state.memory,
            only=only,
        )

    moves = [strategy for phase in rounds for strategy in phase.moves.values()]
    joins = shared is None and _joined.accepted(*moves)
    method = _joined.algorithm(init, step) if joins else Algorithm(init, step)
    method = method.with_solution(solution_of(oracle))
    declare(*method, replicas=tuple(common), local_steps=local_steps)
    method = solving(method, moved_by(next(p.y for p in phases if p.y)))
    sides = {
        name: sides_of(strategy) for p in rounds for name, strategy in p.moves.items()
    }
    if sum(p.times for p in phases) > 1 or shared or not all(sides.values()):
        return method
    return with_server_step(method, _server_step(oracle, sides, participants, tied))


class _Replica(NamedTuple):
    """The part of a `BilevelState` that is equal at all workers."""

    x: Tree
    y: Tree
    z: Tree
    strategies: dict[str, State]


def _server_step(
    oracle: Oracle, sides: dict, participants: int | None, tie: Any
) -> ServerStep:
    """Return a step that is one exchange with a server, for real clients."""

    def variables(replica):
        return Variables(replica.x, replica.y, replica.z)

    def each(function: str, *arguments) -> tuple[dict, dict]:
        """Call a function of each strategy; return the first and the second results."""
        pairs = {
            n: getattr(s, function)(*(a[n] for a in arguments))
            for n, s in sides.items()
        }
        return {n: p[0] for n, p in pairs.items()}, {n: p[1] for n, p in pairs.items()}

    def init(x, y):
        z, memory = oracle.init(x, y)
        common, own = each("init", Variables(x, y, z)._asdict())
        return _Replica(x, y, z, common), (memory, own)

    def keys(key):
        key_phase, key_mask = numbered_keys(key, 2)
        moves = zip(("oracle", *sides), numbered_keys(key_phase, 4), strict=True)
        return dict(moves, participants=key_mask)

    def work(key, worker, replica, state, batch):
        key, (memory, own) = _trees.threefry(keys(key)["oracle"]), state
        if isinstance(batch, InnerBatches) and not Estimated.within(memory):
            batch = batch.outer
        key = jax.random.fold_in(key, worker)
        directions, memory = oracle.directions(key, *variables(replica), memory, batch)
        return send(Variables(*directions)._asdict(), (memory, own))

    def send(directions, state):
        signals, own = each("send", directions, state[1])
        return signals, (state[0], own)

    def move(replica, means):
        moved, common = each("move", means, replica.strategies, replica._asdict())
        moved["y"] = _tie.moved(tie, moved["y"], replica.y, replica.z)
        return _Replica(**moved, strategies=common)

    return ServerStep(
        {name: side.channel for name, side in sides.items()},
        participants,
        init,
        keys,
        work,
        move,
        variables,
        needs=variables,
        rehearse=send,
    )


def solution_of(oracle: Oracle) -> Callable[[State], tuple[Tree, Tree]]:
    """Return the function that reads x and the oracle's estimate of y*(x)."""
    return lambda state: (state.x, state.z if oracle.solution == "z" else state.y)


def _agree(shared, common, key, state, batch):
    """Measure the shared number at all nodes, and start to use the next result."""
    batch = batch.outer if isinstance(batch, InnerBatches) else batch
    inputs = nodes.keys(key, state.x), state.x, state.y, state.z, state.memory, batch
    numbers, memory = at_all_nodes(shared.local, common)(inputs, {})
    newest = shared.reduce(nodes.gather(numbers)).astype(state.shared.dtype)
    queue = delayed(state.shared, newest, state.step)
    return state._replace(memory=memory, shared=queue)


def one_number(traffic: Traffic, n: int) -> Traffic:
    """Return the bytes of one more number in each packet of a step."""
    size = jnp.zeros(()).dtype.itemsize
    if traffic.down:  # from all nodes to a server, and back
        return Traffic(size, 2 * n * size, down=size)
    links = traffic.total // max(1, traffic.message)
    if not links:
        return Traffic()
    return Traffic(size, size * links)


def _check_oracle(oracle: Oracle, phases: tuple[Phase, ...], tie: Any) -> None:
    """Check that the oracle suits the strategies of y and z."""
    moves = {name: own for phase in phases for name, own in phase.moves.items()}
    y, z, is_copy = moves["y"], moves["z"], oracle.solution == "z"
    if projection_of(y) and not (is_copy and projection_of(z)):
        warnings.warn(
            "y is projected, but z ignores that constraint, so the hypergradient is "
            "wrong wherever it is active. Take `dbo.oracles.penalty(problem, 100.0)` "
            "as the oracle, and give z the same projection as y.",
            stacklevel=3,
        )
    if tie is not None:
        _check.that(
            is_copy,
            "`tie` needs an oracle whose z is a copy of y, e.g. `dbo.oracles.penalty`.",
        )
        _check.that(
            is_common(z) or not is_common(y),
            "With `tie`, z needs `dbo.strategies.allreduce` if y has it.",
        )


def _check_phases(phases, participants, shared):
    moved = [name for phase in phases for name in phase.moves]
    if sorted(moved) != list(_VARIABLES):
        raise ValueError(
            "Each of x, y and z needs a strategy in exactly one phase; these phases "
            f"move {moved}."
        )
    if participants is not None:
        _check.count(participants, "participants", "workers")
        _check.that(shared is None, "`shared` needs all nodes. Omit `participants`.")
    for phase in phases:
        _check.count(phase.times, "Phase.times", "rounds")
        for name, strategy in phase.moves.items():
            example = "dbo.strategies.diffusion_cta(channel, optax.sgd(0.1))"
            _check.kind(strategy, Strategy, f"Phase.{name}", example)
            accepts = "mask" in inspect.signature(strategy.update).parameters
            if participants is not None and not accepts:
                raise ValueError(
                    f"The strategy of {name} needs all nodes in every round. Leave out "
                    "`participants`, or use `dbo.strategies.allreduce`."
                )
