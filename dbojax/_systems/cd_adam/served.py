"""The step of CD-Adam+ as an optax transform, and as the strategy of a variable."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax

from dbojax import _joined, nodes
from dbojax._helpers import _trees, _warnings
from dbojax._helpers._memory import if_finite
from dbojax._helpers._staging import Stages, finish, staged
from dbojax._helpers._traits import declare
from dbojax._strategies import parts
from dbojax._systems.cd_adam import in_chunks as _in_chunks
from dbojax._systems.cd_adam.frozen import without_frozen
from dbojax._transforms.absences import counted, nan_if, unless_empty, unless_void
from dbojax._transforms.communicate import (
    Place,
    channel_sides,
    door_of,
    for_users,
    next_key,
)
from dbojax._transforms.guards import guarded, tolerant
from dbojax._transforms.places import entrywise, find_mesh, is_apart
from dbojax._transforms.sides import Sides, with_sides
from dbojax.base import State, Strategy, Traffic, Tree
from dbojax.channels._codec import ServerState
from dbojax.channels._links import Links
from dbojax.channels._serving import has_rows
from dbojax.channels._wires import Turnout, attending
from dbojax.nodes import axis
from dbojax.nodes.routes import spans_processes


class _ServedState(NamedTuple):
    exchange: optax.OptState  # of `communicate`
    optimizer: optax.OptState


def transform(
    step: Callable[..., Stages],
    links: Links,
    optimizer: optax.GradientTransformation,
    chunks: bool,
    place: Place,
) -> optax.GradientTransformationExtraArgs:
    """Return :func:`communicate`, with an optimizer between the two links.

    ``step`` is that of `plus`.
    """
    name, warn_once = place.get("axis_name", "nodes"), _warnings.once()
    guard, door = guarded(optax.identity()), door_of(links.channel(), place)
    chunked = door_of(links._replace(chunks=True).channel(), place)

    def start(params: Tree) -> _ServedState:
        inner = optimizer.init(params)
        mesh = _trees.size(params) and find_mesh(name, place.get("mesh"), params)
        if mesh and (chunks or spans_processes(mesh)):
            memory: Any = chunked.init(params)
            if not has_rows(memory.channel.server, memory.channel.workers):
                return _ServedState(memory, inner)
            if split := _in_chunks.split_of(optimizer, params):
                with nodes.along(name, mesh):
                    return _ServedState(memory, split.with_rows(inner, memory.skipped))
            warn_once(_unsplit(memory.traffic, len(memory.skipped)))
        return _ServedState(door.init(params), inner)

    def init(params: Tree) -> Any:
        return start(params), guard.init(params)

    def moved(steps: Tree, lost: State, params: Tree = None, /, **extra: Any) -> Any:
        steps = without_frozen(optimizer, steps, **extra)
        return if_finite(guard.update, steps, lost)

    def update(
        updates: Tree,
        state: State,
        params: Tree = None,
        *,
        mask: Any = None,
        key: jax.Array | None = None,
        **extra: Any,
    ) -> Any:
        (memory, inner), lost = state
        if not memory and not _trees.size(updates):
            return updates if is_apart(name) else _trees.first(updates), state
        opened = door.opened(updates, memory, params, mask, as_trees=True)
        with opened as (g, finite, mask, memory, void, split):
            key, after = next_key(memory, key)
            # Of a large model, join only the server's arrays, not the workers' n.
            form = _joined.join(g, 1, large=True)
            before = _joined.like(ServerState(0, form, form), memory.channel)
            present, mask = counted(finite, mask)
            turnout = Turnout(present, (mask.least - 0.5) / nodes.count(finite))
            s, channel, moments = finish(
                step(links, optimizer, key, g, params, before, inner, turnout, extra)
            )
            served = unless_void(
                void,
                _ServedState(after._replace(channel=channel), moments),
                _ServedState(memory._replace(channel=before), inner),
            )
            s = unless_empty(mask, s, optax.tree.zeros_like(s))
            s, lost = moved(optax.tree.cast_like(s, form), lost, **extra)
            return _joined.split((nan_if(split, s), (served, lost)))

    def sides() -> Sides:
        after = (entrywise(guard._replace(update=moved), place),)
        first = channel_sides(links.channel(), place)
        return first._replace(at_server=tolerant(optimizer), after=after)

    tx = for_users(optax.GradientTransformationExtraArgs(init, update), place)
    strategy = functools.partial(_strategy, step, links, optimizer, chunks)
    declare(tx.update, strategy=strategy)
    return with_sides(tx, sides)


class _StrategyState(NamedTuple):
    channel: ServerState
    at_server: optax.OptState


def _strategy(
    step: Callable[..., Stages],
    links: Links,
    optimizer: optax.GradientTransformation,
    chunks: bool,
) -> Strategy:
    """Return CD-Adam+ as the strategy of a stacked variable whose rows are equal."""
    channel, warn_once = links.channel(), _warnings.once()
    chunked = links._replace(chunks=chunks or "between processes")

    def init(v: Tree) -> _StrategyState:
        params, zeros = _joined.split(axis.first(nodes.common(v))), nodes.zeros(v)
        memory, inner = chunked.init(zeros), optimizer.init(params)
        if not has_rows(memory.server, memory.workers):
            return _StrategyState(memory, inner)
        if split := _in_chunks.split_of(optimizer, params):
            return _StrategyState(memory, split.with_rows(inner, v))
        traffic = jax.eval_shape(channel.exchange, jax.random.key(0), v, memory)[2]
        warn_once(_unsplit(traffic, nodes.count(v)))
        return _StrategyState(channel.init(zeros), inner)

    def added(v: Tree, steps: Tree) -> Tree:
        return parts.added(v, without_frozen(optimizer, steps))

    @staged
    def update(
        key: jax.Array, v: Tree, direction: Tree, state: State, mask: Any = None
    ) -> Stages[tuple[Tree, _StrategyState, Traffic]]:
        g, turnout = attending(mask, direction)
        s, memory, inner = yield from step(
            links, optimizer, key, g, axis.first(v), *state, turnout, {}
        )
        steps, traffic = links.delivered(s, g, nodes.one(g), mask)
        return axis.once(added)(v, steps), _StrategyState(memory, inner), traffic

    sides = parts.Sides(
        channel,
        init=lambda v: ((), ()),
        send=lambda direction, state: (direction, state),
        move=lambda steps, state, v: (added(v, steps), state),
        at_server=tolerant(optimizer),
    )
    made = parts.with_traits(init, update, replicas=("v",), common=True, sides=sides)
    return _joined.marked(made)


def _unsplit(traffic: Traffic, n: int) -> str:
    sent, reported = (n - 1) * traffic.message, traffic.message + traffic.down
    return (
        "`cd_adam_plus` cannot split this optimizer among the workers, so each sends "
        f"its message to all others: up to {sent} bytes per step, which is "
        f"{sent / reported:.1f} times what `Traffic` reports. Use an optimizer that "
        "treats each entry by itself, such as AdamW. Put `optax.clip_by_global_norm` "
        "first in its chain, and chain other transforms after `cd_adam_plus`."
    )
