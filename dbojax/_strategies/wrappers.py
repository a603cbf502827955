"""Strategies that are built around another one."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined, nodes
from dbojax._helpers import _check, _printing, _trees
from dbojax._helpers._staging import staged, stages
from dbojax._strategies.parts import (
    is_common,
    projection_of,
    sides_of,
    traits_of,
    with_traits,
)
from dbojax.base import State, Strategy, Tree
from dbojax.nodes.axis import once


class _Average(NamedTuple):
    """Moving average of the directions, and the state of the inner strategy."""

    average: Tree  # (n, ...), at least float32
    strategy: State
    started: jax.Array  # (n,) bool; where False, the next direction is the average


@_printing.as_call
def moving_average(
    strategy: Strategy, weight: float, from_first: bool = False
) -> Strategy:
    r"""Move along :math:`R \leftarrow (1 - \theta) R + \theta D` instead of D.

    Args:
        strategy: gets the moving average R as its direction.
        weight: theta in (0, 1]; with 1, R equals D.
        from_first: start the average at the first direction instead of zero.

    Returns:
        A strategy that sends the same messages as the given one.

    Examples:
        >>> plain = dbo.strategies.allreduce(dbo.channels.server(), optax.sgd(1.0))
        >>> for from_first in (False, True):
        ...     move, v = moving_average(plain, 0.25, from_first), jnp.zeros(2)
        ...     moved, _, _ = move.update(jax.random.key(0), v, v + 8, move.init(v))
        ...     print(moved.tolist())
        [-2.0, -2.0]
        [-8.0, -8.0]
    """
    _check_strategy(strategy, "moving_average")
    _check.positive(weight, "weight", 1)

    def init(v):
        nodes.count(v)  # refuses an empty tree
        started = jnp.full(len(jax.tree.leaves(v)[0]), not from_first)
        return _Average(nodes.zeros(_trees.wide(v)), strategy.init(v), started)

    def averaged(direction, state):
        average = _trees.averaged(weight, state.average, direction)
        return _trees.where(state.started, average, _trees.wide(direction))

    @staged
    @functools.wraps(strategy.update)
    def update(key, v, direction, state, **mask):
        average = averaged(direction, state)
        started = jnp.ones_like(state.started)
        if "mask" in mask:  # absent nodes keep their average
            present = nodes.present(mask["mask"].mask, v)
            average = _trees.where(present, average, state.average)
            started = state.started | present
        direction = optax.tree.cast_like(average, direction)
        v, memory, traffic = yield from stages(
            strategy.update, key, v, direction, state.strategy, **mask
        )
        return v, _Average(average, memory, started), traffic

    def begin(inner, v):
        common, own = inner.init(v)
        zeros = optax.tree.zeros_like(_trees.wide(v))
        return common, _Average(zeros, own, jnp.array(not from_first))

    def send(inner, direction, state):
        average = averaged(direction, state)
        sent, own = inner.send(optax.tree.cast_like(average, direction), state.strategy)
        return sent, _Average(average, own, jnp.array(True))

    if sides := sides_of(strategy):
        sides = sides._replace(
            init=functools.partial(begin, sides), send=functools.partial(send, sides)
        )
    made = with_traits(init, update, **traits_of(strategy) | {"sides": sides})
    return _joined.marked(made, strategy)


@_printing.as_call
def projected(strategy: Strategy, project: Callable[[Tree], Tree]) -> Strategy:
    """Project each node's value after every update.

    A projected y needs :func:`dbojax.oracles.penalty`, and the same projection for z.

    Args:
        strategy: updates the value.
        project: function of one node's tree, e.g. from ``optax.projections``.

    Returns:
        A strategy that sends the same messages as the given one.

    Examples:
        >>> plain = dbo.strategies.allreduce(dbo.channels.server(), optax.sgd(1.0))
        >>> move = projected(plain, optax.projections.projection_l2_ball)
        >>> v = jnp.zeros((2, 2))
        >>> moved, _, _ = move.update(jax.random.key(0), v, v - 3.0, move.init(v))
        >>> bool(jnp.allclose(jnp.linalg.norm(moved, axis=1), 1.0))
        True
    """
    _check_strategy(strategy, "projected")
    project = _joined.on_trees(project)

    @staged
    @functools.wraps(strategy.update)
    def update(*args, **mask):
        v, state, traffic = yield from stages(strategy.update, *args, **mask)
        return each(project)(v), state, traffic

    def move(inner, *args):
        v, state = inner.move(*args)
        return project(v), state

    each = once if is_common(strategy) else nodes.vmap
    earlier = projection_of(strategy)
    both = (lambda v: project(earlier(v))) if earlier else project
    if sides := sides_of(strategy):
        sides = sides._replace(move=functools.partial(move, sides), project=both)
    traits = traits_of(strategy) | {"sides": sides, "projection": both}
    made = with_traits(strategy.init, update, **traits)
    return _joined.marked(made, strategy)


def _check_strategy(strategy, name):
    example = "dbo.strategies.allreduce(channel, optax.sgd(0.1))"
    _check.kind(strategy, Strategy, f"{name}(strategy)", example)
