"""Gradient tracking in which a user's optimizer meets the noise of pooled batches.

A tracker holds its node's newest gradient whole, and so n times the variance of the
nodes' mean. Adam divides by that noise, and would take steps √n times too short.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined
from dbojax._helpers import _trees
from dbojax._helpers._staging import staged, stages
from dbojax.base import Channel, State, Strategy, Tree
from dbojax.strategies import gradient_tracking

LONGEST = 4  # the largest lag k; with more, the nodes would step too far apart


def tracking(value: Channel, optimizer: Any, tracker: Channel, n: int) -> Strategy:
    """Track a moving average with the variance of a mean of n, and undo its lag.

    The average lags by k = (n - 1) / 2 rounds, which momentum tolerates badly. So the
    node stays k updates ahead. For a linear optimizer, both changes cancel exactly.
    """
    lag = min((n - 1) / 2, LONGEST)
    strategy = gradient_tracking(value, _ahead(optimizer, lag), tracker)

    @staged
    def update(key: jax.Array, v: Tree, direction: Tree, state: State) -> Any:
        mean = _trees.averaged(1 / (1 + lag), state.direction, direction)
        given = key, v, mean, state
        return (yield from stages(strategy.update, *given, previous=state.tracker))

    return Strategy(strategy.init, update)


def _ahead(optimizer: Any, lag: float) -> optax.GradientTransformationExtraArgs:
    """Return the transform u + k (u - u⁻), for the updates u of an optimizer.

    The optimizer's state stays one update behind, and gives u⁻ again from the
    ``previous`` tracker. That saves storing another model.
    """

    def update(updates: Tree, state: State, params: Any = None, **extra: Tree) -> Any:
        previous = extra["previous"]
        taken = optimizer.update(previous, state, params)
        has_begun = jnp.array([a.any() for a in jax.tree.leaves(previous)]).any()
        last, state = optax.tree.where(
            has_begun, taken, (optax.tree.zeros_like(taken[0]), state)
        )
        move, _ = optimizer.update(updates, state, params)
        return optax.tree.add_scale(move, lag, optax.tree.sub(move, last)), state

    return _joined.marked(optax.GradientTransformationExtraArgs(optimizer.init, update))
