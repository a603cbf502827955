"""Algorithms that are composed of an oracle and a strategy for each variable."""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.core import Tracer

from dbojax import _joined, channels, nodes
from dbojax._compose import on_clients as _on_clients
from dbojax._compose import tie as _tie
from dbojax._compose.local_rounds import LocalRounds
from dbojax._compose.metrics import measured
from dbojax._compose.phases import (
    at_all_nodes,
    check_batch,
    delayed,
    is_personal,
    numbered_keys,
    run_phase,
)
from dbojax._compose.requirements import check_oracle, check_phases, moving, sharing
from dbojax._compose.step_sizes import as_optimizer
from dbojax._helpers import _check, _printing, _trees
from dbojax._helpers._lower_level import LowerLevel, lower_level, solving
from dbojax._helpers._staging import Stages, staged, stages
from dbojax._helpers._traits import declare, declared
from dbojax._pairings import rules as pairings
from dbojax._rounds.protocols import with_server_step
from dbojax._strategies.parts import has_replicas, is_common, is_silent, sides_of
from dbojax.base import (
    Algorithm,
    Calls,
    InnerBatches,
    Metrics,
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
from dbojax.nodes._padded import for_personal, unweighted
from dbojax.oracles._scheduled import at_step
from dbojax.oracles.variance_reduction import keeps_all
from dbojax.strategies import diffusion_cta, projected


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


class Published(Phase):
    """A phase of a named method whose docstring states its bias, so nothing warns."""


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

    _repr_pretty_ = _printing.shapes


@_printing.as_call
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
        phases: each of x, y and z has a strategy in exactly one of them, which may be
            :func:`~dbojax.strategies.fixed`.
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
        inner solver; ``run`` draws them from a sampler. With a server, ``step`` takes a
        ``dbo.Participation`` as ``mask``, in place of the drawn participants.

    Raises:
        ValueError: if a variable moves in no phase or in several, if a phase has less
            than one round, or if ``participants`` is set but a strategy needs all
            nodes. ``init`` and ``step`` raise it if the shapes of variables or batches
            do not fit together.

    Warns:
        BiasWarning: in ``init``, if the parts do not converge to the solution together.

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
    parts = _checked(problem, oracle, phases, participants, shared, tie, local_steps)

    def init(x, y):
        return _init(parts, x, y)

    @staged
    def step(key, state, batch, mask=None):
        _check.key(key)
        _check_state(state, init)
        check_batch(problem, state, batch, max(phase.times for phase in parts.rounds))
        return (yield from _step(parts, key, state, batch, mask))

    return _for_real_clients(parts, _described(parts, init, step))


class _Parts(NamedTuple):
    """The checked arguments of `compose`."""

    problem: Problem
    oracle: Oracle  # which also takes flattened variables
    solver: LowerLevel  # the oracle's own
    moves: dict[str, Strategy]  # of x, y and z, as given
    phases: tuple[Phase, ...]  # without the fixed variables
    participants: int | None
    shared: Shared | None
    tie: Any  # None for 0
    local: LocalRounds | None
    warn_of_bias: Callable[[Tree, int, bool], None]

    @property
    def rounds(self) -> tuple[Phase, ...]:
        """The phases as they run; local steps replace their strategies."""
        return (self.local.phase,) if self.local else self.phases

    @property
    def strategies(self) -> dict[str, Strategy]:
        """The strategies of `rounds`, by the name of their variable."""
        return {name: s for phase in self.rounds for name, s in phase.moves.items()}

    @property
    def common(self) -> list[str]:
        """The variables of which one row stands for all nodes."""
        return [name for name, own in self.moves.items() if is_common(own)]

    @property
    def replicas(self) -> tuple[str, ...]:
        """The variables that move by `allreduce`, or by a wrapper of it."""
        return tuple(name for name, own in self.moves.items() if has_replicas(own))


def _checked(
    problem: Problem,
    oracle: Oracle,
    phases: tuple[Phase, ...],
    participants: int | None,
    shared: Shared | None,
    tie: float,
    local_steps: int | None,
) -> _Parts:
    """Check that the arguments of `compose` fit together."""
    _check.kind(problem, Problem, "problem", "dbo.Problem(upper=f, lower=g)")
    _check.kind(oracle, Oracle, "oracle", "dbo.oracles.soba(problem)")
    check_phases(phases, participants, shared)
    moves = {name: own for phase in phases for name, own in phase.moves.items()}
    solver = lower_level(oracle)
    oracle, tied = _joined.oracle(oracle), _tie.checked(tie)
    check_oracle(oracle, moves, tied)
    phases = moving(phases)
    return _Parts(
        problem=problem,
        oracle=oracle,
        solver=solver,
        moves=moves,
        phases=phases,
        participants=participants,
        shared=shared,
        tie=tied,
        local=None if local_steps is None else LocalRounds(phases, shared, local_steps),
        warn_of_bias=pairings.checker(functools.partial(sharing, oracle, moves)),
    )


def _init(parts: _Parts, x: Tree, y: Tree) -> BilevelState:
    """Start the oracle and each strategy at the stacked x and y."""
    x, y = _trees.start(x, y)
    z, memory = nodes.vmap(parts.oracle.init)(x, y)
    starts = {"x": x, "y": y, "z": z}
    strategies = {name: s.init(starts[name]) for name, s in parts.strategies.items()}
    if not all(isinstance(phase, Published) for phase in parts.phases):
        shapes = jax.eval_shape(lambda: starts)
        parts.warn_of_bias(shapes, nodes.count(starts), _trees.is_traced(starts))
    state = BilevelState(x, y, z, memory, strategies, jnp.zeros((), jnp.int32))
    if parts.shared is not None:
        delay = nodes.count(y) if parts.shared.delay is None else parts.shared.delay
        state = state._replace(shared=jnp.zeros(1 + delay))
    return _trees.copied(state)


def _step(
    parts: _Parts,
    key: jax.Array,
    state: BilevelState,
    batch: Tree,
    mask: Participation | None,
) -> Stages[tuple[BilevelState, Metrics]]:
    """Choose the participants, run the phases in turn, and measure the result."""
    oracle, shared, local = parts.oracle, parts.shared, parts.local
    is_own = unweighted(batch) is not batch and is_silent(parts.moves["y"], state.y)
    batch, reading = for_personal(batch) if is_own else (batch, lambda f: f)
    *keys, key_mask, key_shared = numbered_keys(key, len(parts.phases) + 2)
    mask = _participation(parts, key_mask, state, mask)
    if shared is not None:
        state = reading(_agree)(shared, parts.common, key_shared, state, batch)

    directions = at_step(oracle.directions, state.step)
    directions = at_all_nodes(reading(directions), () if local else parts.common)
    if len(parts.phases) > 1 and isinstance(state.step, Tracer):
        directions = jax.jit(directions, inline=True)  # one trace for all phases

    run = local.run if local else run_phase
    traffic = Traffic()
    calls = Calls()
    direction = None
    for phase, key_phase in zip(parts.rounds, keys, strict=True):
        state, sent, along = yield from stages(
            run, directions, phase, key_phase, state, batch, mask, parts.tie
        )
        traffic += sent if local else sent * phase.times
        for name in Variables._fields if keeps_all(state.memory) else phase.moves:
            calls += oracle.calls[Variables._fields.index(name)] * phase.times
        direction = direction if along is None else along
    if shared is not None:
        traffic |= one_number(traffic, nodes.count(state.y))

    state = state._replace(step=state.step + 1)
    return state, reading(measured)(
        parts.problem,
        Variables(state.x, state.y, state.z),
        batch,
        direction,
        traffic,
        calls,
        common=parts.common,
        solution=oracle.solution,
        memory=state.memory,
        only=mask if any(map(is_personal, parts.rounds)) else None,
        mask=mask,
    )


def _described(parts: _Parts, init: Callable, step: Callable) -> Algorithm:
    """Return the method, with the traits that `run` and `minimize` read."""
    flattens = parts.shared is None and _joined.accepted(*parts.strategies.values())
    method = _joined.algorithm(init, step) if flattens else Algorithm(init, step)
    method = method.with_solution(solution_of(parts.oracle))
    local_steps = parts.local.phase.times if parts.local else None
    declare(method.init, method.step, replicas=parts.replicas, local_steps=local_steps)
    one_row_suffices = set(parts.replicas) == set(parts.common)
    declare(method.step, common=bool(parts.participants) and one_row_suffices)

    fixed = [name for name in "xy" if name not in parts.strategies]
    rounds = max(phase.times for phase in parts.phases)
    level = LowerLevel(
        personal=functools.partial(is_silent, parts.moves["y"]),
        inner=parts.solver.inner,
        other=f"does not move {fixed[0]}" if fixed else "",
        rounds=parts.solver.rounds if rounds == 1 else rounds,
    )
    return solving(method, level, parts.problem)


def _for_real_clients(parts: _Parts, method: Algorithm) -> Algorithm:
    """Attach the step that real clients run, if it is one exchange with a server."""
    sides = {name: sides_of(own) for name, own in parts.strategies.items()}
    personal = []
    if is_personal(parts.rounds[0]) and parts.tie is None:
        personal = [name for name in "yz" if declared(parts.moves[name].update).local]
    has_server = all(sides[name] for name in sides if name not in personal)
    is_one_round = sum(phase.times for phase in parts.phases) == 1
    if has_server and is_one_round and parts.shared is None:
        step = _on_clients.server_step_of(
            parts.oracle, sides, parts.participants, parts.tie
        )
        return with_server_step(method, step)
    if not all(sides[name] for name in parts.replicas):
        refusal = functools.partial(_on_clients.refuse, parts.moves)
        declare(method.init, method.step, on_clients=refusal)
    return method


def _check_state(state: BilevelState, init: Callable) -> None:
    """Check that a state has the structure which ``init`` returns."""
    _check.kind(state, BilevelState, "state", "method.init(x, y)")
    expected = jax.tree.structure(jax.eval_shape(init, state.x, state.y))
    if expected != jax.tree.structure(state):
        raise ValueError(
            "`state` is of another method, or was placed on a mesh after "
            "`method.init`. Write `method.init(*dbo.place((x, y), mesh))`. For a "
            "state of an earlier version, `dbo.migrate(state, method.init(x, y))` "
            "returns today's form."
        )


def _participation(
    parts: _Parts, key: jax.Array, state: BilevelState, mask: Participation | None
) -> Participation | None:
    """Check the user's mask, or draw one; None stands for all nodes."""
    if mask is not None:
        _check.kind(mask, Participation, "mask", "dbo.Participation(present, 2)")
        _check.that(mask.mask is not None, "`mask` must name the participants.")
        check_phases((Phase()._replace(**parts.moves),), mask.count, parts.shared)
    elif parts.participants is not None:
        return _participants.drawn(key, parts.participants, (state.x, state.y))
    return mask


def solution_of(oracle: Oracle) -> Callable[[State], tuple[Tree, Tree]]:
    """Return the function that reads x and the oracle's estimate of y*(x)."""
    return lambda state: (state.x, state.z if oracle.solution == "z" else state.y)


def _agree(shared, common, key, state, batch):
    """Measure the shared number at all nodes, and start to use the next result."""
    batch = batch.outer if isinstance(batch, InnerBatches) else batch
    inputs = nodes.keys(key, state.y), state.x, state.y, state.z, state.memory, batch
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
