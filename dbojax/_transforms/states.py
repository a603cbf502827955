"""Support of ``optax.tree`` and flax for the states of optimizers."""

import functools
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax.base import Channel, Traffic, Tree


def is_placeholder(params: Tree) -> bool:
    """Return whether ``optax.tree.map_params`` calls ``init``.

    It passes a single node without leaves, which is no Python container.
    """
    container = params is None or isinstance(params, tuple | list | dict)
    structure = jax.tree.structure(params)
    return not container and structure.num_nodes == 1 and structure.num_leaves == 0


def state_like(kind: type, **like_params: Any) -> Any:
    """Return a state that tells ``optax.tree.map_params`` which fields to map.

    Args:
        kind: type of the state, a named tuple.
        like_params: fields with placeholders instead of trees like the parameters. All
            other fields are 0.
    """
    others = dict.fromkeys(kind._fields, 0)
    return kind(**others | like_params)


class _OneLeaf(NamedTuple):
    """Parameters that can be found again in a state."""

    leaf: jax.Array


def memory_like(channel: Channel, placeholder: Any) -> Any:
    """Return the state of a channel for :func:`state_like`.

    Over a graph it is 0: without parameters the number of nodes is not known.
    """
    if channel.kind != "server":
        return 0

    def like_params(node):
        return isinstance(node, _OneLeaf)

    memory = jax.eval_shape(channel.init, _OneLeaf(jnp.zeros((1, 1))))
    return jax.tree.map(
        lambda node: placeholder if like_params(node) else 0,
        memory,
        is_leaf=like_params,
    )


def for_nnx(init: Callable, update: Callable) -> optax.GradientTransformationExtraArgs:
    """Return a transform whose stacked state hides the parameters' NNX annotations.

    ``nnx.Optimizer`` would apply the sharding of a kernel's rows to the worker axis.
    """

    def hiding_init(params: Tree) -> Any:
        return _renamed(init(params), "out_sharding", "row_sharding", params)

    @functools.wraps(update)
    def hiding_update(updates: Tree, state: Any, *args: Any, **extra: Any) -> Any:
        shown = _renamed(state, "row_sharding", "out_sharding")
        updates, new = update(updates, shown, *args, **extra)
        if shown is not state:
            new = jax.tree.structure(state).unflatten(jax.tree.leaves(new))
        return updates, new

    return optax.GradientTransformationExtraArgs(hiding_init, hiding_update)


def _renamed(state: Any, old: str, new: str, params: Tree = ()) -> Any:
    """Rename an annotation, except in variables that are like one of ``params``."""
    variable: Any = getattr(sys.modules.get("flax.nnx"), "Variable", ())

    def has_it(node: Any) -> bool:
        return isinstance(node, variable) and old in node.get_metadata()

    def kinds(tree: Tree) -> list[tuple[Any, tuple]]:
        found = filter(has_it, jax.tree.leaves(tree, has_it))
        return [(node, (node.get_metadata(old), node.shape)) for node in found]

    kept, copy = [kind for _, kind in kinds(params)], jax.tree.map(lambda a: a, state)
    stacked = [node for node, kind in kinds(copy) if kind not in kept]
    for node in stacked:
        node.set_metadata(new, node.get_metadata(old))
        node.del_metadata(old)
    return copy if stacked else state


@functools.cache
def register_with_flax() -> None:
    """Let ``flax.serialization`` save and restore `Traffic`, if flax is installed."""
    try:
        from flax import serialization
    except ImportError:
        return
    # The sizes of today's messages hold, as with the serializers that skip them.
    serialization.register_serialization_state(
        Traffic,
        Traffic._asdict,
        lambda like, old: like if any(like) else Traffic(**old),
    )
