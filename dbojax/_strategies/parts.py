"""The traits of strategies, and the local step that they share."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import _joined, nodes
from dbojax._helpers import _check, _trees
from dbojax._helpers._traits import copy_with, declare, declared, facts
from dbojax._helpers._trees import repeat_numbers
from dbojax._pairings import rules as pairings
from dbojax.base import Channel, State, Strategy, Traffic, Tree


class Sides(NamedTuple):
    """A strategy with a server as its computations around the exchange, at one node."""

    channel: Channel
    init: Callable[[Tree], tuple[State, State]]  # v -> (common state, a worker's)
    send: Callable[[Tree, State], tuple[Tree, State]]  # of a direction, at a worker
    move: Callable[..., tuple[Tree, State]]  # (mean, common state, v) -> (v, state)
    # An optax transform of the mean, whose result the server sends in its place.
    at_server: optax.GradientTransformation | None = None
    project: Callable[[Tree], Tree] = lambda v: v  # the projection within `move`


def with_traits(init: Callable, update: Callable, **traits: Any) -> Strategy:
    """Return a strategy whose two functions have these traits."""
    declare(update, **traits, wrapped=False)
    return Strategy(copy_with(init, **traits), update)


def traits_of(strategy: Strategy) -> dict[str, Any]:
    """Return the facts that either function has, and the substitutes that both have."""
    init, update = declared(strategy.init), facts(strategy)
    return {
        "replicas": update.replicas,
        "projection": update.projection,
        "common": update.common and init.common,
        "sides": update.sides if update.sides is init.sides else None,
    }


def sides_of(strategy: Strategy) -> Sides | None:
    """Return the sides of a strategy, if real clients can run it."""
    return traits_of(strategy)["sides"]


def projection_of(strategy: Strategy) -> Callable[[Tree], Tree] | None:
    """Return the projection with which each update of a strategy ends, if any."""
    return traits_of(strategy)["projection"]


def is_common(strategy: Strategy) -> bool:
    """Return whether one row may stand for all nodes after each update."""
    return traits_of(strategy)["common"]


def has_replicas(strategy: Strategy) -> bool:
    """Return whether a strategy is `allreduce`, or wraps it."""
    return bool(traits_of(strategy)["replicas"])


def is_silent(strategy: Strategy, v: Tree) -> bool:
    """Return whether a strategy sends nothing, given the shapes of its variable."""

    def traffic(v: Tree) -> Traffic:
        return strategy.update(jax.random.key(0), v, v, strategy.init(v))[2]

    return not (is_common(strategy) or any(jax.eval_shape(traffic, v)))


def checked(init: Callable, *rules: pairings.Rule) -> Callable[[Tree], State]:
    """Return an ``init`` that also warns, and so does in every wrapper around it."""
    check = pairings.checker(*rules)

    def init_and_check(v: Tree) -> State:
        state = init(v)
        if jax.tree.leaves(v):
            like = nodes.one(_joined.shapes(v))
            check(like, nodes.count(v), _trees.is_traced(v))
        return state

    return _joined.marked(init_and_check, init)


class _Plain(NamedTuple):
    """State of a strategy that stores nothing but the states of its parts."""

    channel: State
    optimizer: State


def optimizer_states(optimizer, v):
    """Return the transform's initial state at each node, with different random keys."""

    def start(v, node):
        return _trees.reseed(_joined.transform(optimizer).init(v), node)

    return nodes.vmap(start)(v, nodes.own(np.arange(nodes.count(v)), v))


def local_step(optimizer, direction, state, v, **extra):
    """Apply the optax transform at each node; return the step and the new state."""
    n = len(jax.tree.leaves(v)[0])
    update, rows = split_extra(optimizer.update, extra, n)
    return nodes.vmap(update)(rows, direction, repeat_numbers(state, n), v)


def added(v, change):
    """Return ``v + change`` in the dtypes of v; a float64 change would widen them."""
    return jax.tree.map(lambda a, b: (a + b).astype(a.dtype), v, change)


def checked_parts(channel: Channel, optimizer: Any) -> Any:
    """Check the types of two parts; return the optimizer for joined variables."""
    _check.kind(channel, Channel, "channel", "dbo.channels.exact(mix)")
    return _joined.transform(_check.optimizer(optimizer))


def split_extra(
    update: Callable[..., tuple[Tree, State]], extra: dict[str, Any], n: int | None
) -> tuple[Callable[..., tuple[Tree, State]], list[jax.Array]]:
    """Split the extra arguments of an optax transform over ``n`` workers.

    Arrays with n rows are split. Numbers, functions and other arrays are shared; with
    ``n=None`` everything is.

    Returns:
        The function ``(rows, updates, state, params) -> (updates, state)`` of one
        worker, and the stacked ``rows`` of all workers.
    """
    leaves, structure = jax.tree.flatten(extra)
    if n is None:
        split = []
    else:
        _check_value(extra.get("value"), n)
        split = [i for i, leaf in enumerate(leaves) if _has_rows(leaf, n)]

    def update_one(rows, updates, state, params):
        own = list(leaves)
        for i, row in zip(split, rows, strict=True):
            own[i] = row
        return update(updates, state, params, **structure.unflatten(own))

    return update_one, [jnp.asarray(leaves[i]) for i in split]


def _has_rows(leaf, n):
    return isinstance(leaf, jax.Array | np.ndarray) and leaf.shape[:1] == (n,)


def _check_value(value, n):
    """Check that there is one loss, or one for each worker."""
    shape = np.shape(value)  # () for None
    _check.that(
        shape in ((), (n,)),
        f"`value` needs one loss per worker, ({n},), or one number; got {shape}.",
    )
