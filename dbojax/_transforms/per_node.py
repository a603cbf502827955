"""Optax transforms that act on each node by itself."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from dbojax._helpers import _printing, _trees
from dbojax._helpers._trees import repeat_numbers
from dbojax._strategies.parts import split_extra
from dbojax._transforms.conventions import (
    differentiated,
    explicit_mesh,
    keeping_specs,
    zeros_for_shapes,
)


@_printing.as_call
def per_node(
    optimizer: optax.GradientTransformation,
    nodes: int | None = None,
    *,
    axis_name: str | None = "nodes",
) -> optax.GradientTransformationExtraArgs:
    """Apply an optax transform to the update of each node.

    Extra arguments of ``update``, e.g. ``value=``, are those of each node: arrays with
    n rows are split, and all others are shared. Inside your own ``jax.shard_map``, use
    the transform itself.

    Args:
        optimizer: transform for the tree of one node.
        nodes: number of nodes, if they share their parameters. None: each node has its
            own parameters, ``(n, ...)``.
        axis_name: with ``nodes``, the explicit mesh axis over which the state's rows
            are sharded. On a mesh without it, every device holds all rows.

    Returns:
        An optax transform. Its updates and its state have the node axis first.

    Examples:
        >>> tx = per_node(optax.clip_by_global_norm(1.0), nodes=2)
        >>> gradients = jnp.array([[3.0, 4.0], [0.6, 0.8]])
        >>> clipped, _ = tx.update(gradients, tx.init(jnp.zeros(2)))
        >>> bool(jnp.allclose(clipped, jnp.array([[0.6, 0.8]])))
        True
    """
    optimizer = optax.with_extra_args_support(optimizer)
    params_axis = 0 if nodes is None else None

    def init(params) -> Any:
        def start(params, number):  # random transforms draw different numbers
            return _trees.reseed(optimizer.init(params), number)

        params = zeros_for_shapes(params)
        numbers = jnp.arange(nodes or _length(params))
        start_all = jax.vmap(start, (params_axis, 0))
        if _trees.size(params) and (mesh := explicit_mesh(params)):
            # `vmap` shards the rows of the state like these numbers.
            spec = jax.typeof(jax.tree.leaves(params)[0]).sharding.spec[:1]
            if nodes is not None:
                spec = {axis_name} & set(mesh.explicit_axes)
            numbers = jax.sharding.reshard(
                numbers, jax.NamedSharding(mesh, jax.P(*spec))
            )
            start_all = jax.jit(start_all, keep_unused=True)  # for their devices
        return start_all(params, numbers)

    def update(updates, state, params=None, **extra) -> Any:
        n = nodes or _length(updates)
        update_one, rows = split_extra(optimizer.update, extra, n)
        update_all = jax.vmap(update_one, (0, 0, 0, params_axis), axis_size=n)
        if mesh := explicit_mesh((updates, state)):
            update_all = keeping_specs(update_all, mesh, (updates, state))
        params = differentiated(params, updates)
        return update_all(rows, updates, repeat_numbers(state, n), params)

    return optax.GradientTransformationExtraArgs(init, update)


def _length(tree):
    """Return the length of axis 0; 1 for a tree without leaves."""
    leaves = jax.tree.leaves(tree)
    return len(leaves[0]) if leaves else 1
