"""A composed phase with local steps, and the control variates of `local_updates`."""

import functools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import nodes
from dbojax._compose import tie as _tie
from dbojax._compose.phases import run_phase
from dbojax._helpers import _check, _schedules, _trees
from dbojax._helpers._staging import Stages, staged, stages, together
from dbojax._helpers._traits import declare, refuse_wrappers
from dbojax._pairings import rules as pairings
from dbojax._strategies.parts import Sides, checked, projection_of, sides_of
from dbojax.base import (
    Channel,
    InnerBatches,
    Participation,
    State,
    Strategy,
    Traffic,
    Tree,
)
from dbojax.channels import _corrections, _drift
from dbojax.nodes import _participants, axis


class _State(NamedTuple):
    """What a variable keeps in place of its strategy's state."""

    corrections: _corrections.Corrections
    optimizer: State  # (n, ...), each node's own
    sender: State  # (n, ...), e.g. of a moving average


class _Variable(NamedTuple):
    """A strategy with a server, which each node runs alone between two exchanges."""

    sides: Sides
    channel: Channel
    project: Any

    def init(self, v: Tree) -> _State:
        zeros = nodes.zeros(_trees.wide(nodes.common(v)))
        first = _corrections.first(zeros)
        memory = self.channel.init(_corrections.message(first, zeros))
        return _State(first._replace(channel=memory), *nodes.vmap(self.sides.init)(v))

    def update(
        self, key: jax.Array, v: Tree, direction: Tree, state: _State, mask: Any = None
    ) -> tuple[Tree, _State, Traffic]:
        """Take one local step."""

        def step(own: tuple, direction: Tree) -> tuple[tuple, tuple]:
            v, workers, optimizer, sender = own
            known = state.corrections._replace(workers=workers)
            direction, sender = nodes.vmap(self.sides.send)(direction, sender)
            direction = _corrections.corrected(known, direction)
            v, optimizer = nodes.vmap(self.sides.move)(direction, optimizer, v)
            everybody = jnp.ones_like(workers.steps, bool)
            workers = _corrections.after_step(known, direction, everybody).workers
            return (), (v, workers, optimizer, sender)

        own = v, state.corrections.workers, state.optimizer, state.sender
        _, (v, workers, *own) = _participants.at_present(step, mask, own, direction)
        return v, _State(state.corrections._replace(workers=workers), *own), Traffic()

    declare(update, local=True)

    def alone(self, name: str) -> Strategy:
        """Return the strategy of the local steps."""
        rule = functools.partial(pairings.of_local_projection, name, self.project)
        init = checked(self.init, rule) if self.project else self.init
        return Strategy(init, self.update)

    def unforced(self, v: Tree, state: _State) -> Tree:
        """Return each node's move without any direction."""

        def update(updates: Tree, state: State, params: Tree = None) -> tuple:
            new, state = self.sides.move(updates, state, params)
            return _trees.difference(new, params), state

        tx = optax.GradientTransformation(
            lambda params: self.sides.init(params)[0], update
        )
        return nodes.vmap(functools.partial(_drift.unforced, tx))(state.optimizer, v)

    def exchange(
        self,
        key: jax.Array,
        start: Tree,
        end: Tree,
        state: _State,
        idle: Tree,
        mask: Any,
    ) -> Stages[tuple[Tree, _State, Traffic]]:
        """Return the common value after the nodes have gone from start to end."""
        old, changes = (
            state.corrections,
            _trees.difference(*_trees.widened((start, end))),
        )
        message = _corrections.message(old, changes, idle)
        sums, memory, sent = yield from stages(
            self.channel.exchange, key, message, old.channel, mask
        )
        present = mask and nodes.own(mask.mask, start)
        change, new = _corrections.received(old, message[0], axis.first(sums), present)
        v = optax.apply_updates(axis.first(start), _trees.scaled(-1, change))
        v = axis.repeated(start, value=self.project(v) if self.project else v)
        return v, state._replace(corrections=new._replace(channel=memory)), sent


class LocalRounds:
    """The phase of `compose` with ``local_steps``."""

    def __init__(self, phases: Sequence[Any], shared: Any, count: int):
        _check.count(count, "local_steps", "steps")
        moves: Mapping[str, Strategy] = phases[0].moves
        sides: dict[str, Any] = {name: sides_of(own) for name, own in moves.items()}
        for name in (name for name in moves if not sides[name]):
            refuse_wrappers("`local_steps`", f"the strategy of {name}", moves[name])
        _check.that(
            sum(phase.times for phase in phases) == 1 and all(sides.values()),
            "`local_steps` needs one `Phase` of one round, whose strategies are "
            "`dbo.strategies.allreduce` without `known`. On a graph, take "
            "`c2dfb_plus(local_steps=...)`.",
        )
        _check.that(shared is None, "`local_steps` cannot be used with `shared`.")
        _check.that(
            not any(own.at_server for own in sides.values()),
            "`local_steps` cannot be used with `cd_adam_plus`, whose optimizer runs at "
            "the server. Pass a plain optimizer, and compress with `ef14`.",
        )
        self.variables = {
            name: _Variable(
                own,
                _corrections.channel_of(own.channel, "local_steps"),
                projection_of(moves[name]),
            )
            for name, own in sides.items()
        }
        alone = {n: v.alone(n) for n, v in self.variables.items()}
        self.phase = phases[0]._replace(**alone, times=count, restart=False)

    @staged
    def run(
        self,
        directions: Any,
        phase: Any,
        key: jax.Array,
        start: State,
        batch: Tree,
        mask: Participation | None,
        tie: Any,
    ) -> Stages[tuple[State, Traffic, Tree]]:
        """Return what `run_phase` does, after all local steps and one exchange."""
        key, *keys = jax.random.split(key, 1 + len(self.variables))
        if isinstance(batch, InnerBatches) and phase.times == 1:
            batch = _trees.first(batch.inner)
        if mask is not None:
            states = _schedules.caught_up(start.strategies, start.step * phase.times)
            start = start._replace(strategies=states)
        end, _, _ = run_phase(
            directions, phase, key, start, batch, mask, tie, is_measured=False
        )
        idle = {
            name: v.unforced(getattr(end, name), end.strategies[name])
            for name, v in self.variables.items()
        }
        if idle.get("y") is not None:
            idle["y"] = _tie.move(tie, idle["y"], end.y, end.z)
        results = yield from together(
            v.exchange(
                key,
                getattr(start, name),
                getattr(end, name),
                end.strategies[name],
                idle[name],
                mask,
            )
            for (name, v), key in zip(self.variables.items(), keys, strict=True)
        )
        values, states, sent = (
            dict(zip(self.variables, part, strict=True))
            for part in zip(*results, strict=True)
        )
        of_x = end.strategies.get("x")
        return (
            end._replace(strategies=states, **values),
            functools.reduce(Traffic.__or__, sent.values()),
            of_x and _trees.scaled(1 / phase.times, of_x.corrections.workers.total),
        )
