"""Placement of the workers: on one device, on a mesh, or inside ``shard_map``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from zlib import crc32

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined
from dbojax import nodes as node_axis
from dbojax._helpers import _check, _trees, _warnings
from dbojax._transforms.conventions import differentiated
from dbojax.base import Participation, Traffic, Tree
from dbojax.channels import server
from dbojax.nodes.placing import automatic

ONE_PER_DEVICE = (
    "Inside `jax.shard_map`, each device must hold one worker, and get the specs "
    "`dbo.optim.specs(tx, params, axis_name)` for the state. With `jax.pmap`, call "
    "`init` inside it. Its state differs between devices, so map it in and out, and "
    "save that of all devices."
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


def counted(finite: jax.Array, mask: Any, shared: bool) -> tuple[jax.Array, int]:
    """Return whether each worker's update counts, and how many workers are selected.

    Args:
        finite: stacked, whether the update of each worker is finite.
        mask: a `Participation`, the workers that the user selects; None selects all.
        shared: whether the channel has a server.
    """
    if mask is None:
        return finite, node_axis.count(finite)
    _check.kind(mask, Participation, "mask", "dbo.participation(key, n, count)")
    _check.that(shared, "Only channels with a server take a `mask`.")
    return finite & node_axis.present(mask.mask, finite), mask.count


def leave_out(
    rows: Tree, finite: jax.Array, mask: Any, shared: bool
) -> tuple[Tree, Participation]:
    """Overwrite the rows that are not `counted`: with NaN, over a graph with zeros."""
    present, count = counted(finite, mask, shared)
    absent = optax.tree.full_like(rows, jnp.nan if shared else 0)
    return _trees.where(present, rows, absent), Participation(None, count)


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
