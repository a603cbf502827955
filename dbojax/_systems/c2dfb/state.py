"""The state of C²DFB+, in its two forms: with the velocities of gossip, and without.

A state keeps its form. The velocities are stored beside the channels' states, so that
all other leaves have the same names in both forms.
"""

from typing import NamedTuple

import jax

from dbojax import nodes
from dbojax._compose.compose import BilevelState, Phase, compose
from dbojax._helpers import _trees
from dbojax._systems.c2dfb import agreement
from dbojax._systems.c2dfb.links import Channels, gossip
from dbojax._systems.step_sizes import upper
from dbojax.base import State, Tree
from dbojax.channels._momentum import Accelerated, is_off
from dbojax.strategies import gradient_tracking

Velocities = dict[str, tuple[Tree, Tree]]  # by variable: of its value, and its tracker


class _RuleState(NamedTuple):
    monitor: upper.MonitorState
    numbers: jax.Array  # (1 + delay, entries), oldest first; the oldest are in use
    gammas: jax.Array  # (2,), the largest stable consensus steps of x, and of y and z
    log_norms: Tree  # (n, ...), ℓ of each node's preconditioner; () with the penalty
    channel: State  # of `log_norms`
    power: Tree  # (n, ...), the vectors of the power iterations
    dual: Tree  # (n, ...), ψ: what a node's probes add to ℓ beyond the mean


class WithVelocity(NamedTuple):
    """A `_RuleState`, and the velocities."""

    monitor: upper.MonitorState
    numbers: jax.Array
    gammas: jax.Array
    log_norms: Tree
    channel: State
    power: Tree
    dual: Tree
    velocity: Velocities

    def without_velocity(self) -> _RuleState:
        """Return the other form, which checkpoints find by this method's name."""
        return _RuleState(*self[:-1])


def first(channels: Channels, inner_steps: int, x: Tree, y: Tree) -> BilevelState:
    """Return the state before the first step, given stacked x and y."""
    (plan, rule, mix, *_), plain = channels, channels.plain()
    x_strategy = gradient_tracking(
        gossip(mix, channels.x_compressor), upper.transform(plan)
    )
    y_strategy = gradient_tracking(plain, rule.transform())
    at_rest = compose(
        rule.problem, rule.oracle, Phase(x_strategy, y_strategy, y_strategy)
    )
    state = at_rest.init(nodes.vmap(plan.projected)(x), y)
    zeros = rule.vectors(nodes.zeros(_trees.wide(y)))
    memory = _RuleState(
        monitor=upper.MonitorState.first(),
        numbers=agreement.empty_queue(len(mix.neighbours), inner_steps, x),
        gammas=channels.gammas(x, y),
        log_norms=zeros,
        channel=plain.init(zeros) if channels.has_preconditioner else (),
        power=zeros,
        dual=zeros,
    )
    velocity = None if is_off(channels.momentum) else like_variables(state)
    return merged(state._replace(memory=memory), nodes.zeros(_trees.wide(velocity)))


def split(state: BilevelState) -> tuple[BilevelState, Velocities | None]:
    """Return a state without its velocities, and these if it has them."""
    memory = getattr(state, "memory", None)
    if not isinstance(memory, WithVelocity):
        return state, None
    return state._replace(memory=memory.without_velocity()), memory.velocity


def merged(state: BilevelState, velocity: Velocities | None) -> BilevelState:
    """Undo :func:`split`."""
    if velocity is None:
        return state
    return state._replace(memory=WithVelocity._make([*state.memory, velocity]))


def like_variables(state: BilevelState) -> Velocities:
    """Return the variables in the places of their velocities."""
    return {name: (v, v) for name, v in zip("xyz", state, strict=False)}


def fitted(template: BilevelState, state: State) -> BilevelState:
    """Return the shapes of a first state in the form of another one."""
    velocity = split(state)[1] and like_variables(template)
    return merged(split(template)[0], velocity)


def into_channels(state: BilevelState, velocity: Velocities) -> BilevelState:
    """Give each velocity to its channel, for a step."""
    strategies = {
        name: own._replace(
            channel=Accelerated(own.channel, velocity[name][0]),
            tracker_channel=Accelerated(own.tracker_channel, velocity[name][1]),
        )
        for name, own in state.strategies.items()
    }
    return state._replace(strategies=strategies)


def out_of_channels(state: BilevelState) -> tuple[BilevelState, Velocities]:
    """Undo :func:`into_channels`."""
    strategies, velocity = {}, {}
    for name, own in state.strategies.items():
        value, tracker = own.channel, own.tracker_channel
        velocity[name] = value.velocity, tracker.velocity
        strategies[name] = own._replace(
            channel=value.channel, tracker_channel=tracker.channel
        )
    return state._replace(strategies=strategies), velocity
