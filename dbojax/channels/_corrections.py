"""Control variates of workers with a server; `_drift` has their equations."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import nodes
from dbojax._helpers import _check, _trees
from dbojax._helpers._staging import Stages, staged, stages, together
from dbojax._helpers._traits import declared, refuse_wrappers
from dbojax.base import Channel, State, Tree
from dbojax.channels import _drift
from dbojax.channels._codec import DENSE, Link
from dbojax.nodes import axis


class _Worker(NamedTuple):
    control: Tree  # an estimate of its own gradient
    total: Tree  # the sum of its corrected gradients since the last exchange
    steps: jax.Array  # their number


class Corrections(NamedTuple):
    """State of the control variates, around that of their channel."""

    workers: _Worker  # (n, ...)
    common: Tree  # the moving average of the mean gradients
    channel: State


def _loses_nothing(link: Link) -> bool:
    keeps_rest = link.residual and link.decay == 1
    return not link.rate and (link.compressor is DENSE or keeps_rest)


def channel_of(given: Channel, option: str) -> Channel:
    """Return the channel of a pair: a signal and its uncompressed sizes."""
    links = declared(given.exchange).links
    if not declared(given.exchange).codecs:
        refuse_wrappers(f"`{option}`", "the channel", given)
    _check.that(
        links and declared(given.exchange).ends and all(map(_loses_nothing, links)),
        f"`{option}` needs a `channel` that loses nothing: `server()`, or "
        "`ef14` without `decay`, `per_sender` and `chunks`. On a graph, take "
        "`c2dfb_plus`.",
    )
    up, down = (link.compressor for link in links)
    signals = _drift.channel(up, down, chunks="between processes")
    numbers = _drift.channel(rides=up is not DENSE)

    @staged
    def exchange(key: jax.Array, v: tuple, state: State, mask: Any = None) -> Stages:
        signal, sizes = v
        both = (
            stages(signals.exchange, key, signal, state, mask),
            stages(numbers.exchange, key, sizes, numbers.init(sizes), mask),
        )
        (mean, state, sent), (sizes, _, more) = yield from together(both)
        return (mean, sizes), state, sent | more

    return Channel(lambda known: signals.init(known[0]), exchange, "server")


def first(zeros: Tree) -> Corrections:
    """Return the first state without the channel's, given stacked zeros."""
    steps = nodes.zeros(nodes.vmap(_trees.norm)(zeros))
    return Corrections(_Worker(zeros, zeros, steps), axis.first(zeros), ())


def corrected(state: Corrections, gradients: Tree) -> Tree:
    """Return the workers' gradients minus their corrections."""
    own = optax.tree.sub(state.workers.control, _trees.as_row(state.common))
    return optax.tree.cast_like(optax.tree.sub(gradients, own), gradients)


def after_step(state: Corrections, gradients: Tree, taken: jax.Array) -> Corrections:
    """Add the corrected gradients of the workers that have ``taken`` their step."""
    control, total, steps = state.workers
    total = _trees.where(taken, optax.tree.add(total, gradients), total)
    total = optax.tree.cast_like(total, control)
    return state._replace(workers=_Worker(control, total, steps + taken))


def message(
    state: Corrections, changes: Tree, idle: Tree = None
) -> tuple[Tree, jax.Array]:
    """Return the workers' signals and sizes, given anchor minus parameters."""

    def of_worker(worker: _Worker, change: Tree, idle: Tree) -> tuple[Tree, jax.Array]:
        direction = _trees.scaled(1 / jnp.maximum(worker.steps, 1), worker.total)
        move, idle = _trees.scaled(-1, change), _trees.scaled(worker.steps, idle)
        along, sizes = _drift.summary(direction, move, None, idle)
        return along, _drift.with_count(_trees.ravel(sizes))

    return nodes.vmap(of_worker)(state.workers, changes, idle)


def stand_ins(state: Corrections, like: tuple[Tree, jax.Array]) -> tuple:
    """Return the `message` of workers that rest, and whose gradient is ``common``."""
    common = _trees.as_row(state.common)
    sizes = _drift.with_count(jnp.zeros_like(like[1][0, :-1]))
    return corrected(state, common), sizes


def received(
    state: Corrections, signals: Tree, sums: tuple, present: jax.Array | None
) -> tuple[Tree, Corrections]:
    """Return the mean change and the new state, given the channel's result."""
    mean, sizes, share = _drift.of_present(*sums)
    numbers = jax.tree.map(lambda a: jax.ShapeDtypeStruct((), a.dtype), mean)
    sizes = _trees.unravel(sizes, _drift.Sizes(numbers, numbers))
    before, common = state.workers.control, state.common
    after = _drift.tracked(before, signals, _trees.as_row(common))
    control = _trees.where(present, after, before)
    workers = _Worker(control, *nodes.zeros(state.workers[1:]))
    state = state._replace(
        workers=workers, common=_drift.tracked(common, mean, common, share)
    )
    return _trees.scaled(-1, _drift.common_move(mean, sizes, None)), state
