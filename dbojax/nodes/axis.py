"""Operations on the node axis, axis 0 of every leaf, on one device or on many.

The type of an array records its mesh, even under ``jit``. The same code therefore runs
on one device, on a mesh with an axis ``"nodes"``, and inside a ``jax.shard_map`` over
that axis.
"""

import contextlib
import contextvars
import functools
import math
from collections.abc import Callable
from typing import Any, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer

from dbojax._helpers import _check, _trees
from dbojax.base import Participation, Tree
from dbojax.nodes import routes
from dbojax.nodes.flooding import Flooding

# Name of the mesh axis of the nodes, and the mesh for arrays whose type has none.
_SETTING = contextvars.ContextVar[Any]("setting", default=("nodes", None))
_FLOODING = contextvars.ContextVar[Flooding | None]("flooding", default=None)


@contextlib.contextmanager
def along(axis: str | None, mesh: Any = None):
    """Set the node axis and the mesh for all code that is traced in a ``with`` block.

    dbojax refuses a ``pmap`` whose axis is not ``"nodes"``. If you mean independent
    runs, call it inside ``with along(None):``.

    Args:
        axis: name of the mesh axis of the nodes; None if each device holds all nodes.
        mesh: mesh for arrays whose type has no mesh.
    """
    token = _SETTING.set((axis, mesh))
    try:
        yield
    finally:
        _SETTING.reset(token)


@contextlib.contextmanager
def forwarding(plan: Flooding):
    """Make `gather` and `mean` send along a graph, within a ``with`` block."""
    token = _FLOODING.set(plan)
    try:
        yield
    finally:
        _FLOODING.reset(token)


def is_forwarding() -> bool:
    """Return whether the caller is inside `forwarding`."""
    return _FLOODING.get() is not None


def is_mapped() -> bool:
    """Return whether the caller sees only the nodes of one device."""
    return _inside() is not None


def devices(tree: Tree) -> int:
    """Return the number of devices among which the nodes are divided."""
    mesh = mesh_of(tree)
    return 1 if mesh is None else mesh.shape[_name()]


def _name() -> Any:
    """Return the node axis; a closure that read `_SETTING` could not be pickled."""
    return _SETTING.get()[0]


def _inside() -> str | None:
    """Return the name of the node axis inside a `shard_map` over it, else None."""
    axis = _name()
    return axis if axis in jax.sharding.get_abstract_mesh().manual_axes else None


def mesh_of(tree: Tree):
    """Return the mesh over which the nodes are sharded, or None on one device."""
    if _inside():
        return jax.sharding.get_abstract_mesh()
    axis, given = _SETTING.get()
    meshes = (jax.typeof(leaf).sharding.mesh for leaf in jax.tree.leaves(tree))
    found = next((mesh for mesh in meshes if axis in mesh.axis_names), given)
    if found is None and axis is not None and (others := _mapped_axes()):
        _refuse_other_axis(axis, next(iter(others)))
    return found


def _mapped_axes() -> dict[Any, int]:
    """Return the lengths of the enclosing axes of `pmap` or `shard_map`, if above 1."""
    mesh = jax.sharding.get_abstract_mesh()
    return {name: mesh.shape[name] for name in mesh.manual_axes if mesh.shape[name] > 1}


def _refuse_other_axis(axis: str, other: Any) -> NoReturn:
    name = "no name" if str(other).startswith("_internal") else f"the name {other!r}"
    raise ValueError(
        f"The axis of this `pmap` or `shard_map` has {name}, so each device would "
        f"solve a separate problem. To connect them, write `axis_name={axis!r}`. "
        "For independent runs, call it inside `with dbo.nodes.along(None):`."
    )


def check_undivided(tree: Tree, clients: int) -> None:
    """Reject the block of clients that `pmap` or `shard_map` gives to one device."""
    devices = math.prod(_mapped_axes().values())
    rows = {jnp.shape(leaf)[:1] for leaf in jax.tree.leaves(tree)}
    _check.that(
        devices == 1 or rows != {(clients / devices,)},
        f"A federated method needs all {clients} clients in one program, but `pmap` or "
        "`shard_map` has divided them. Use a mesh instead: write "
        f"`dbo.place((state, batch), dbo.mesh({clients}), {clients})`.",
    )


def has_other_axes(tree: Tree) -> bool:
    """Return whether a mesh may shard these arrays along more than their nodes."""
    axis, given = _SETTING.get()
    meshes = {jax.typeof(leaf).sharding.mesh for leaf in jax.tree.leaves(tree)}
    meshes |= {jax.sharding.get_abstract_mesh(), given} - {None}
    return any(mesh.explicit_axes or set(mesh.auto_axes) - {axis} for mesh in meshes)


def other_axes(tree: Tree) -> tuple[str, ...]:
    """Return the automatic axes of the nodes' mesh that may shard one node's leaves."""
    mesh, nodes = mesh_of(tree), _name()
    if mesh is None or mesh.explicit_axes:
        return ()
    return tuple(a for a in mesh.auto_axes if a != nodes and mesh.shape[a] > 1)


def on_blocks(f: Callable, equal: bool = False) -> Callable:
    """Apply ``f`` to the nodes of each device; on one device, to all nodes.

    Args:
        f: function of stacked trees. Keyword arguments are replicated on all devices.
        equal: False if ``f`` returns stacked trees; True if it returns trees of any
            shape that are the same on all devices.
    """

    def mapped(*args, **shared):
        axis, mesh = _name(), mesh_of(args)
        if mesh is None or _inside():
            return f(*args, **shared)
        _check_explicit(mesh, axis, args)
        block = jax.shard_map(
            lambda args, shared: f(*args, **shared),
            mesh=mesh,
            in_specs=(jax.P(axis), jax.P()),
            out_specs=jax.P() if equal else jax.P(axis),
            axis_names={axis},
            check_vma=False,
        )
        # Outside `jit`, `shard_map` fails on a mesh with a second axis. JAX finds the
        # devices in the arguments, so unused arguments must be kept.
        return jax.jit(block, keep_unused=True)(args, shared)

    return mapped


def _check_explicit(mesh: Any, axis: str, args: Tree) -> None:
    """Reject an explicit node axis unless all arrays are already sharded along it."""
    if axis in mesh.explicit_axes:
        specs = (jax.typeof(leaf).sharding.spec for leaf in jax.tree.leaves(args))
        _check.that(
            all(tuple(spec)[:1] == (axis,) for spec in specs),
            f"The mesh axis {axis!r} must be of type Auto; `jax.make_mesh` makes it "
            "Explicit. Write `dbo.place(tree, mesh)` outside `jax.set_mesh`, or make "
            "the mesh with `dbo.mesh(n)`.",
        )


def vmap(f: Callable) -> Callable:
    """Vectorize a per-node function over all nodes; each device maps its own."""
    return on_blocks(functools.partial(_trees.by_row, f))


def once(f: Callable) -> Callable:
    """Like `vmap` for arguments whose rows are equal: each device computes one row."""

    def first_for_all(*args: Tree) -> Tree:
        rows = len(jax.tree.leaves(args)[0])
        result = f(*jax.tree.map(lambda leaf: leaf[0], args))
        return jax.tree.map(
            lambda a: jnp.broadcast_to(a, (rows, *jnp.shape(a))), result
        )

    return on_blocks(first_for_all)


def first(tree: Tree) -> Tree:
    """Return the value of rows that are equal; each device reads its own."""
    return on_blocks(_trees.first, equal=True)(tree)


@on_blocks
def repeated(like: Tree, *, value: Tree) -> Tree:
    """Return a row with ``value`` for each node of a stacked tree, on its device."""
    rows = len(jax.tree.leaves(like)[0])
    return jax.tree.map(lambda a: jnp.broadcast_to(a, (rows, *a.shape)), value)


def count(tree: Tree) -> int:
    """Return the number of nodes on all devices, even inside `shard_map`."""
    leaves = jax.tree.leaves(tree)
    _check.that(
        leaves,
        "A variable that the nodes exchange needs at least one array, got an empty "
        "tree. For a problem without x, pass `jnp.zeros((n, 0))` for n nodes, or use "
        "`dbo.algorithms.single_level`.",
    )
    rows, axis = len(leaves[0]), _inside()
    return rows * jax.lax.axis_size(axis) if axis else rows


def own(table: np.ndarray | jax.Array, tree: Tree) -> jax.Array:
    """Return the rows of a table ``(n, ...)`` that belong to the nodes in ``tree``.

    Inside ``shard_map`` these are the nodes of one device, elsewhere all nodes.
    """
    rows, table = len(jax.tree.leaves(tree)[0]), jnp.asarray(table)
    if len(table) == rows:
        return table
    start = jax.lax.axis_index(_inside()) * rows
    return jax.lax.dynamic_slice_in_dim(table, start, rows)


def present(mask: jax.Array, tree: Tree) -> jax.Array:
    """Return the entries of a mask ``(n,)`` that belong to the nodes in ``tree``."""
    n, shape = count(tree), np.shape(mask)
    _check.that(shape == (n,), f"`mask` needs {n} entries, one per node; got {shape}.")
    return own(jnp.asarray(mask, bool), tree)


def without_absent(mask: Participation | None, v: Tree) -> Tree:
    """Replace the values of absent workers by NaN."""
    if mask is None or mask.mask is None:
        return v
    absent = jax.tree.map(lambda a: jnp.full_like(a, jnp.nan), v)
    return _trees.where(present(mask.mask, v), v, absent)


def keys(key: jax.Array, tree: Tree) -> jax.Array:
    """Return one PRNG key per node, derived from ``key`` and the node's index.

    The keys do not depend on the number of devices. An ``rbg`` or ``unsafe_rbg`` key
    yields ``threefry2x32`` keys.
    """
    numbers = own(np.arange(count(tree)), tree)
    return jax.vmap(jax.random.fold_in, (None, 0))(_trees.threefry(key), numbers)


def exchange(table: np.ndarray, tree: Tree) -> Tree:
    """Return ``leaf[table]`` for each leaf: node i receives the rows ``table[i]``.

    A row is sent once to each other device that needs it, bit for bit.
    """

    def taken(tree):
        if axis := _inside():
            return routes.take(table, tree, axis)
        return jax.tree.map(lambda leaf: leaf[table], tree)

    return on_blocks(taken)(tree)


def transpose(tree: Tree) -> Tree:
    """Send row j of each node to node j: ``leaf.swapaxes(0, 1)`` for (n, n, ...)."""
    _check.that(
        _FLOODING.get() is None,
        "A relay forwards whole messages, not one per receiver. Omit `chunks=True`.",
    )

    def swapped(tree):
        tree = jax.tree.map(lambda leaf: leaf.swapaxes(0, 1), tree)
        return routes.distribute(tree, axis) if (axis := _inside()) else tree

    return on_blocks(swapped)(tree)


def gather(tree: Tree) -> Tree:
    """All-gather: return the rows of all nodes on every device."""
    plan = _FLOODING.get()
    gather_all = routes.gather_all if plan is None else plan.gather

    def gathered(tree):
        return gather_all(tree, axis) if (axis := _inside()) else tree

    return on_blocks(gathered, equal=True)(tree)


def node_mean(tree: Tree) -> Tree:
    r"""Average over the node axis, :math:`\bar v = \frac1n \sum_i v_i`.

    Args:
        tree: stacked values, ``(n, ...)``.

    Returns:
        The mean, without the node axis. It is summed in at least float32 and returned
        in the dtype of the leaf; the mean of integers is a float.

    Examples:
        >>> float(node_mean(jnp.array([1.0, 2.0, 6.0])))
        3.0
    """
    if (axis := _inside()) is None:
        return _trees.node_mean(tree)
    like = jax.eval_shape(_trees.node_mean, tree)
    mean = _trees.node_mean(optax.tree.cast_like(tree, _trees.wide_shapes(like)))
    # `pmean` divides after the sum, which may overflow.
    devices = jax.lax.axis_size(axis)
    shares = jax.tree.map(lambda leaf: leaf / devices, mean)
    return optax.tree.cast_like(routes.summed(shares, axis), like)


def zeros(tree: Tree) -> Tree:
    """Return zeros like ``tree`` on the same devices."""
    # `jit` would not place the constant `zeros_like(a)` on the mesh of `a`. With the
    # condition `a == a` the result depends on `a`.
    return jax.tree.map(lambda a: jnp.where(a == a, 0, jnp.zeros_like(a)), tree)


def scale(weights: jax.Array | np.ndarray, tree: Tree) -> Tree:
    """Multiply the row of each node by its weight, ``(n,)``."""

    def scaled(leaf):
        weight = own(weights, leaf).reshape((-1,) + (1,) * (leaf.ndim - 1))
        return _trees.times(weight, leaf)

    return jax.tree.map(scaled, tree)


def common(start: Tree) -> Tree:
    """Return initial values after checking that they are the same at all nodes.

    A server averages only directions, so differences between initial values would
    remain. Traced values are not checked.
    """
    same = {"rtol": 1e-3, "atol": 1e-6, "equal_nan": True}
    with jax.ensure_compile_time_eval():  # `jit` may close over a concrete start
        good = all(
            isinstance(leaf, Tracer) or jnp.allclose(leaf, leaf[:1], **same)
            for leaf in jax.tree.leaves(start)
        )
    advice = (
        "A server averages only directions. Use `dbo.replicate(value, n)` for each "
        "shared variable, or a rule that sends values, like `gradient_tracking`."
    )
    _check.that(good, f"All nodes must start at the same x, y and z. {advice}")
    return start


def one(tree: Tree) -> Tree:
    """Return the shapes and dtypes of one node's slice of a stacked tree."""
    shapes = jax.tree.map(lambda a: jax.ShapeDtypeStruct(a.shape[1:], a.dtype), tree)
    return _trees.refitted(shapes)
