"""Placement of the workers: on one device, on a mesh, or inside ``shard_map``."""

from collections.abc import Callable, Mapping
from typing import Any
from zlib import crc32

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import _joined
from dbojax import nodes as node_axis
from dbojax._helpers import _check, _trees, _warnings
from dbojax._transforms.conventions import differentiated
from dbojax.base import Participation, State, Traffic, Tree
from dbojax.channels import server
from dbojax.nodes.placing import automatic

ONE_PER_DEVICE = (
    "Inside `jax.shard_map`, each device must hold one worker, and get the specs "
    "`dbo.optim.specs(tx, params, axis_name)` for the state. With `jax.pmap`, call "
    "`init` inside it. Its state differs between devices, so map it in and out."
)


def find_mesh(
    axis: str | None, given: jax.sharding.Mesh | None, params: Tree, *others: Tree
):
    """Return the mesh of the workers; None if every device holds all workers.

    Args:
        axis: mesh axis of the workers.
        given: the mesh, if the user names it. Otherwise it is that of the arrays, or
            that of the context.
        params: the parameters.
        others: updates and state; none in ``init``.
    """
    context = jax.sharding.get_abstract_mesh()
    if axis is None or axis in context.manual_axes:
        return None
    leaves = jax.tree.leaves((params, others))
    if given is not None:
        meshes = [given]
    else:
        meshes = [*(jax.typeof(leaf).sharding.mesh for leaf in leaves), context]
    for mesh in meshes:
        if axis in mesh.axis_names:
            return automatic(mesh)  # as the axes are within `as_in_optax`
    if names := next(filter(None, (mesh.axis_names for mesh in meshes)), None):
        raise ValueError(
            f"The updates lie on a mesh with axes {names}. Name the workers' axis: "
            f"`axis_name={names[0]!r}`."
        )
    if others and _trees.is_traced(leaves) and jax.device_count() > 1:
        _warnings.warn(
            "The optimizer sees no mesh, so every device computes all workers. If your "
            "batch is sharded, create it with `mesh=mesh`."
        )
    return None


def entrywise(
    tx: optax.GradientTransformation, place: Mapping[str, Any]
) -> optax.GradientTransformationExtraArgs:
    """Compute a transform that treats all entries alike on joined vectors."""

    def update(updates: Tree, state: Any, params: Tree = None, **extra: Any) -> Any:
        params = differentiated(params, updates)
        with node_axis.along(place.get("axis_name", "nodes"), place.get("mesh")):
            updates = _joined.join(updates, large=True)
        if _joined.is_joined(updates):
            state = _joined.like(jax.eval_shape(tx.init, updates), state)
            params = None if params is None else _joined.like(updates, params)
        return _joined.split(tx.update(updates, state, params, **extra))

    return optax.GradientTransformationExtraArgs(tx.init, update)


def is_apart(axis: str | None) -> bool:
    """Return whether the caller is inside the user's `shard_map` over the workers."""
    if axis not in jax.sharding.get_abstract_mesh().manual_axes:
        return False
    # With `check_vma=True`, the type of the index says that it varies over the workers.
    unchecked = jax.typeof(jax.lax.axis_index(axis)) == jax.typeof(jnp.int32(0))
    _check.that(
        unchecked,
        "Write `jax.shard_map(..., check_vma=False)` around the optimizer: otherwise "
        "JAX sums the gradients over the workers before they are compressed.",
    )
    return True


def numbers(stacked: Tree) -> jax.Array:
    """Return the number of each worker of a stacked tree, on its device."""
    every = np.arange(node_axis.count(stacked), dtype=np.int32)
    return node_axis.on_blocks(lambda rows: rows)(node_axis.own(every, stacked))


def unless_copied(
    worker: jax.Array, axis: Any, memory: State, start: Callable[[], State]
) -> tuple[jax.Array, State]:
    """Restart the memories of all workers if one has got the state of another.

    Flax's usual checkpoint under ``pmap`` holds only the state of device 0. Copies of
    its control variate or tracker do not add up to the mean that the others rely on.

    Args:
        worker: (1,), the number of the worker whose state this device has got.
        axis: of the ``pmap``.
        memory: the state of the channel or strategy.
        start: returns its initial value.

    Returns:
        This worker's number, and its memory. Optimizers within it keep their states.
    """

    def renewed(path: tuple, old: jax.Array, new: jax.Array) -> jax.Array:
        names = {getattr(key, "name", None) for key in path}
        return old if names & {"optimizer", "at_server"} else new

    own = jnp.full_like(worker, jax.lax.axis_index(axis))
    copies = jax.lax.psum(jnp.sum(worker != own, dtype=jnp.int32), axis)
    return own, jax.lax.cond(
        copies, lambda: jax.tree.map_with_path(renewed, memory, start()), lambda: memory
    )


def dense_mean(rows: Tree, mask: Participation | None = None) -> tuple[Tree, Traffic]:
    """Average over the workers that are present, without compression."""
    channel = server()
    mean, _, traffic = channel.exchange(
        jax.random.key(0), rows, channel.init(rows), mask=mask
    )
    return _trees.first(mean), traffic


def own_key(seed: int | jax.Array, params: Tree) -> jax.Array:
    """Return a random key that differs between the groups of `optax.partition`."""
    paths = [path for path, _ in jax.tree_util.tree_leaves_with_path(params)]
    names = [jax.tree_util.keystr(path) for path in paths]
    return jax.random.fold_in(jax.random.key(seed), crc32(str(names).encode()))


def check_copies(transform: str, tree: Tree, n: int | None = None) -> None:
    """Check that all leaves have one row per worker."""
    shapes = [jnp.shape(leaf) for leaf in jax.tree.leaves(tree)]
    lengths = {shape[:1] for shape in shapes}
    if n is None:
        good = len(lengths) == 1 and () not in lengths
        name, got = "n", ", ".join(map(str, shapes))
    else:
        good = lengths == {(n,)}
        name = n
        got = next((str(shape) for shape in shapes if shape[:1] != (n,)), "no arrays")
    _check.that(
        good,
        f"{transform} acts on one copy of the parameters per worker, ({name}, ...)"
        f"; got {got}. Write `dbo.replicate(params, {name})`.",
    )
