"""Placement of the workers: on one device, on a mesh, or inside ``shard_map``."""

from __future__ import annotations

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
from dbojax.channels._codec import ServerState
from dbojax.nodes.placing import automatic

ONE_PER_DEVICE = (
    "Inside `jax.shard_map`, each device must hold one worker, and get the specs "
    "`dbo.optim.specs(tx, params, axis_name)` for the state. With `jax.pmap`, call "
    "`init` inside it. Its state differs between devices, so map it in and out."
)
PATIENCE = 10  # `failures` of a worker, as many as `guarded` allows in a row
_FORGIVEN = 100  # steps for each failure that is forgotten
_GONE_AFTER = 10  # usual waits, as at a server of real clients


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


def counted(finite: jax.Array, mask: Any) -> tuple[jax.Array, Participation]:
    """Return whether each worker's update counts, and the mask for the channel.

    Args:
        finite: stacked, whether the update of each worker is finite.
        mask: a `Participation`, the workers that the user selects; None selects all.
            The exchange is void unless all of them count.
    """
    if mask is None:
        n = node_axis.count(finite)
        return finite, Participation(np.ones(n, bool), n)  # pyright: ignore
    _check.kind(mask, Participation, "mask", "dbo.participation(key, n, count)")
    chosen = True if mask.mask is None else node_axis.present(mask.mask, finite)
    return finite & chosen, Participation(mask.mask, mask.count)


def unless_empty(mask: Participation | None, new: Tree, old: Tree) -> Tree:
    """Return ``new``, or ``old`` if the mask names no worker."""
    if mask is None or mask.mask is None:
        return new
    return optax.tree.where(jnp.asarray(mask.mask).any(), new, old)


def leave_out(rows: Tree, finite: jax.Array, mask: Any) -> tuple[Tree, Participation]:
    """Overwrite the rows that are not `counted` with NaN."""
    present, mask = counted(finite, mask)
    return _trees.where(present, rows, optax.tree.full_like(rows, jnp.nan)), mask


def with_departed(
    rows: Tree, finite: jax.Array, mask: Any, state: Any
) -> tuple[Tree, jax.Array, Any, jax.Array]:
    """Return the first three arguments with stand-ins for workers that have left.

    A stand-in sends the mean of the control variates. Its own variate then tends to
    that of the others, and no longer moves the solution. The fourth result is the new
    ``skipped``, which counts the steps of an absence downward from zero.
    """
    skipped = jnp.maximum(state.skipped, 0) + ~finite
    parts = jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, ServerState))
    mean = next((a.server for a in parts if isinstance(a, ServerState)), ())
    if getattr(mask, "mask", None) is None or not jax.tree.leaves(mean):
        return rows, finite, mask, skipped
    chosen = node_axis.present(mask.mask, finite)
    skipped = jnp.where(chosen, skipped, jnp.minimum(state.skipped, 0) - 1)
    gone = skipped < -_GONE_AFTER * len(mask.mask) // mask.least
    mean = jax.tree.map(lambda m, a: jnp.broadcast_to(m, a.shape), mean, rows)
    rows = _trees.where(gone, optax.tree.cast_like(mean, rows), rows)
    # A stand-in must not make up for a participant whose update is not finite.
    sound = unless_empty(mask, node_axis.gather(finite | ~chosen).all(), False)
    return rows, sound & (chosen | gone), Participation(None, mask.count), skipped


def failures(before: jax.Array, finite: jax.Array, step: jax.Array) -> jax.Array:
    """Count each worker's steps without a finite gradient, but forget rare ones.

    A worker that skips many steps would silently lose that share of its weight.
    """
    forgets = finite & (before > 0) & (step % _FORGIVEN == 0)
    return jnp.minimum(before + ~finite - forgets, PATIENCE + 1)


def tolerates_failures(mask: Any) -> bool:
    """Check a mask on a graph, and return whether it allows any number of `failures`.

    A node without a gradient still gossips, so the others find their own optimum.
    """
    _check.that(
        mask is None or (isinstance(mask, Participation) and mask.mask is None),
        "Only channels with a server take a `mask` that names nodes. On a graph, pass "
        "`dbo.Participation(None, n)`, and NaN as the gradient of an absent node.",
    )
    return mask is not None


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
