"""Replicate values over nodes, and place stacked values on a mesh of devices."""

import contextlib
import functools
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any
from zlib import crc32

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils

from dbojax._helpers import _check, _hashing, _trees, _warnings
from dbojax._helpers._traits import declare, facts
from dbojax._tracing import cache as programs
from dbojax.base import Algorithm, InnerBatches, Participation, State, Tree
from dbojax.nodes import _departures, _sites
from dbojax.nodes.axis import along, count, node_mean, one


def replicate(tree: Tree, n: int) -> Tree:
    """Give each of ``n`` nodes a copy of ``tree``.

    Args:
        tree: the value of one node.
        n: number of nodes.

    Returns:
        A tree whose leaves have the node axis first, ``(n, ...)``.

    Examples:
        >>> replicate({"a": jnp.ones(3)}, 4)["a"].shape
        (4, 3)
    """
    _check.count(n, "n")
    tree = _trees.arrays(tree, "tree")
    return jax.tree.map(lambda a: jax.lax.broadcast(a, (n,)), tree)


def consensus_error(tree: Tree) -> jax.Array:
    r"""Disagreement :math:`\|V - \mathbf 1 \bar v^\top\|_F` over all leaves.

    Args:
        tree: stacked values, ``(n, ...)``; the result for an empty tree is 0.

    Returns:
        A scalar, zero (up to rounding) if and only if all nodes have the same value.

    Examples:
        >>> float(consensus_error(jnp.array([[1.0], [3.0]]))) == 2**0.5
        True
    """
    if not jax.tree.leaves(tree):
        return jnp.zeros(())
    tree = _trees.widened(tree)
    squares = _squared_distances(tree, node_mean(tree))
    return _trees.root(count(tree) * node_mean(squares))


@jax.jit  # `run` traces the metrics in each call
def _squared_distances(tree: Tree, centre: Tree) -> jax.Array:
    centred = _trees.difference(tree, jax.tree.map(lambda m: m[None], centre))
    return jax.vmap(_trees.norm)(centred) ** 2


def participation(key: jax.Array, n: int, count: int) -> Participation:
    """Draw ``count`` of ``n`` workers, all subsets equally likely.

    Args:
        key: random key; use a new one in each round.
        n: number of workers.
        count: number of participants, a Python integer, so that the number of bytes is
            known exactly.

    Returns:
        A mask for server channels.

    Examples:
        >>> drawn = participation(jax.random.key(0), 10, 3)
        >>> int(drawn.mask.sum()), drawn.count
        (3, 3)
    """
    _check.count(count, "count", "workers")
    _check.that(count <= n, f"Of {n} workers at most {n} take part; got {count}.")
    if (rows := _hashing.subset(_trees.threefry(key), n, count)) is not None:
        present = jnp.zeros(n, bool).at[rows].set(True)
    else:
        present = jax.random.permutation(_trees.threefry(key), n) < count
    declare(mask := Participation(present, int(count)), is_counted=True)
    return mask


def mesh(
    n: int, *, devices: Sequence[Any] | None = None, **axes: int
) -> jax.sharding.Mesh:
    """Make a mesh whose axis ``"nodes"`` splits ``n`` nodes into equal blocks.

    Args:
        n: number of nodes.
        devices: devices to use; by default all, of all processes.
        axes: further axes by name and length, e.g. ``model=2``, along which the leaves
            of one node may be sharded.

    Returns:
        A mesh of as many devices as possible whose number divides ``n``. A warning
        reports the devices that stay idle. To silence it, pass only the ``devices``
        that the mesh uses.

    Raises:
        ValueError: if there are too few devices, or if devices of several processes
            would stay idle.
        RuntimeError: in a process of ``dbojax launch`` that has not called
            ``dbo.processes.start``.

    Examples:
        >>> dict(mesh(16).shape), dict(mesh(6).shape), dict(mesh(2, model=4).shape)
        ({'nodes': 8}, {'nodes': 6}, {'nodes': 2, 'model': 4})
    """
    given = None if devices is None else list(devices)
    found, available = largest_mesh(n, given, axes), given or jax.devices()
    if idle := len(available) - found.size:
        blocks, rest = divmod(len(available), found.size // found.shape["nodes"])
        advice = f"Take a multiple of {blocks} nodes"
        if rest:
            advice = f"Take axes whose lengths multiply to {len(available)}"
        _warnings.warn(
            f"`mesh` leaves {idle} of {len(available)} devices idle, because each "
            f"device needs an equal share of the {n} nodes. {advice}, or confirm this "
            f"mesh with `dbo.mesh(..., devices=jax.devices()[:{found.size}])`."
        )
    return found


def largest_mesh(
    n: int, devices: Sequence[Any] | None = None, axes: Mapping[str, int] = {}
) -> jax.sharding.Mesh:
    """Return the result of `mesh` without its warning."""
    if "DBOJAX_PROCESS" in os.environ:
        raise RuntimeError(
            "`dbojax launch` started several processes, and this one has not joined "
            "the others. Call `dbo.processes.start()` at the beginning of the script."
        )
    _check.count(n, "n")
    available = list(jax.devices() if devices is None else devices)
    others = int(np.prod(list(axes.values()), dtype=int))
    if "nodes" in axes or not 1 <= others <= len(available):
        raise ValueError(
            "`mesh` needs axes with other names than 'nodes', whose lengths multiply "
            f"to at most {len(available)}, the number of devices; got {axes}."
        )
    length = max(k for k in range(1, 1 + len(available) // others) if n % k == 0)
    several = len({device.process_index for device in available}) > 1
    if several and length * others < len(available):
        raise ValueError(
            f"With several processes, all {len(available)} devices must be used. Take "
            f"a multiple of {len(available) // others} nodes; got {n}."
        )
    shape = {"nodes": length, **axes}
    return _arranged(available[: length * others], shape)


def _arranged(devices: list[Any], shape: dict[str, int]) -> jax.sharding.Mesh:
    """Return a mesh in which neighbors share a fast link."""
    names, lengths = tuple(shape), tuple(shape.values())
    kinds = (jax.sharding.AxisType.Auto,) * len(shape)
    slices = [getattr(device, "slice_index", 0) for device in devices]
    if len(set(slices)) == 1:  # each GPU host is a slice, and JAX rejects several
        # JAX knows the links of whole TPU topologies, and rejects parts of them.
        with contextlib.suppress(AssertionError, NotImplementedError, ValueError):
            return jax.make_mesh(lengths, names, axis_types=kinds, devices=devices)
    by_slice = np.array(devices)[np.argsort(slices, kind="stable")]
    return jax.sharding.Mesh(by_slice.reshape(lengths), names, kinds)


def place(
    tree: Tree, mesh: jax.sharding.Mesh, n: int | None = None, axis: int = 0
) -> Tree:
    """Place stacked arrays on a mesh, so that computations use all its devices.

    With several processes, each one passes arrays of the full shape. Only the rows of
    its own nodes are used, and none are sent. So the others may hold anything.

    Args:
        tree: variables, a state or a batch. Shapes from ``jax.eval_shape`` get a
            placement, too, so that a program can be compiled without the devices.
        mesh: from :func:`mesh` or ``jax.make_mesh``; explicit axes become automatic.
        n: number of nodes; by default the length of ``axis`` in the first array. Arrays
            in which that axis has another length are copied to every device.
        axis: the node axis; 1 where the runs of a sweep come first.

    Returns:
        The tree with global arrays. Arrays that are already on this mesh keep their
        sharding along its further axes.

    Raises:
        ValueError: if the mesh has no axis ``"nodes"`` whose length divides ``n``.

    Examples:
        >>> held = place({"x": jnp.ones((4, 3)), "step": jnp.zeros(())}, mesh(4))
        >>> held["x"].sharding.spec, held["step"].sharding.is_fully_replicated
        (P('nodes',), True)
    """
    if isinstance(tree, InnerBatches):  # in `inner`, the rounds come before the nodes
        n = _length(tree.outer, axis) if n is None else n
        parts = (place(part, mesh, n, axis + k) for k, part in enumerate(tree))
        return InnerBatches(*parts)
    n = _length(tree, axis) if n is None else n
    mesh = _checked_mesh(mesh, n)

    def put(leaf):
        sharding = jax.NamedSharding(mesh, _spec(leaf, n, axis))
        if isinstance(leaf, jax.ShapeDtypeStruct):
            return leaf.update(sharding=sharding)
        before = getattr(leaf, "sharding", None)
        if isinstance(before, jax.NamedSharding) and before.mesh == mesh:
            wanted = tuple(sharding.spec)
            if tuple(before.spec[: len(wanted)]) == wanted:
                return leaf
            axes = _further_axes(leaf, mesh)[len(wanted) :]
            sharding = jax.NamedSharding(mesh, _ending(sharding.spec, axes, leaf.ndim))
        if _trees.is_key(leaf) and not sharding.is_fully_addressable:
            data = _put(jax.random.key_data(leaf), sharding)
            return jax.random.wrap_key_data(data, impl=jax.random.key_impl(leaf))
        return _put(leaf, sharding)

    return jax.tree.map(put, tree)


def _put(leaf: Any, sharding: jax.NamedSharding) -> jax.Array:
    """Move an array to its devices; over several processes, send no rows."""
    # JAX may use the memory of a NumPy array, which its owner may change.
    leaf = leaf.copy() if isinstance(leaf, np.ndarray) else leaf
    if sharding.is_fully_addressable or not getattr(leaf, "is_fully_addressable", True):
        return jax.device_put(leaf, sharding)
    # Here, `device_put` would send all rows to all processes, to compare them.
    rows = np.asarray(leaf)
    if sharding.is_fully_replicated:
        if rows.size <= 1:  # `device_put` keeps the weak type of a number
            return jax.device_put(leaf, sharding)
        message = "An array without a node axis must be the same in all processes."
        with _departures.exchange():
            multihost_utils.assert_equal(np.uint32(crc32(rows.tobytes())), message)
    return jax.make_array_from_callback(rows.shape, sharding, rows.__getitem__)


def start(
    method: Algorithm, x: Tree, y: Tree, mesh: jax.sharding.Mesh, n: int | None = None
) -> State:
    """Initialize a method on a mesh; no device holds the variables of all nodes.

    If leaves of x or y are sharded along further axes of the mesh, the state is, too.
    An array of the state is sharded like a leaf if its key path and its shape end with
    those of that leaf at one node, as in trackers, moments and control variates. If a
    leaf of x and one of y both fit, the first counts under a field or key ``x`` or
    ``upper``, and the second elsewhere.

    Args:
        method: the method.
        x: upper variables: of one node if ``n`` is given, else stacked.
        y: lower variables: of one node if ``n`` is given, else stacked.
        mesh: from :func:`mesh`.
        n: number of nodes.

    Returns:
        The state of ``method.init``, placed as by :func:`place`.

    Raises:
        ValueError: if nodes or processes differ, beyond rounding, in a variable that
            the method keeps equal at all nodes.

    Examples:
        >>> task, channel = dbo.tasks.quadratic(n=4), dbo.channels.server()
        >>> method = dbo.algorithms.soba(
        ...     task.problem, channel=channel, upper_step=0.1, lower_step=0.1)
        >>> state = start(method, task.x0, task.y0, mesh(4), n=4)
        >>> state.x.shape[0], len(state.x.sharding.device_set)
        (4, 4)
    """
    nodes = _length(x) if n is None else n
    mesh = _checked_mesh(mesh, nodes)

    of_x, of_y = (_layouts(v, mesh, stacked=n is None) for v in (x, y))

    def sharding(path: tuple, leaf: jax.Array) -> jax.NamedSharding:
        spec = _spec(leaf, nodes, 0)
        for k in range(len(path) + 1):  # the longest ending first
            names = jax.tree_util.keystr(path[:k], simple=True, separator=" ").split()
            for layouts in (
                (of_x, of_y) if {"x", "upper"} & set(names) else (of_y, of_x)
            ):
                shape, axes = layouts.get(path[k:], ((), ()))
                if shape and leaf.shape[-len(shape) :] == shape:
                    return jax.NamedSharding(mesh, _ending(spec, axes, leaf.ndim))
        return jax.NamedSharding(mesh, spec)

    def placed(tree):
        shardings = jax.tree.map_with_path(sharding, tree)
        return jax.lax.with_sharding_constraint(tree, shardings)

    @jax.jit
    def begin(x, y):
        x, y = (x, y) if n is None else replicate((x, y), n)
        with along("nodes", mesh):
            return placed(method.init(*placed({"x": x, "y": y}).values()))

    if not _trees.is_traced((x, y)):
        _compare_starts(method, {"x": x, "y": y}, mesh, n, begin)
    cached = programs.initializer(begin)
    # It passes the arrays of `init` as arguments, which must be free to reach the mesh.
    read = [array for array in cached.read(x, y) if isinstance(array, jax.Array)]
    is_bound = _trees.is_traced((x, y, read)) or any(a.committed for a in read)
    return begin(x, y) if is_bound else cached(x, y)


def _compare_starts(
    method: Algorithm, starts: dict, mesh: jax.sharding.Mesh, n: int | None, begin: Any
) -> None:
    """Require equal starts of replicas, which `init` cannot check under `jit`."""
    remote = _sites.spans_all(jax.NamedSharding(mesh, jax.P()))
    if n is not None and not remote:
        return
    replicas, items, averaged = facts(method).replicas, {}, []
    if remote:
        state = begin.eval_shape(*starts.values())
        items = {"`n`": str(n), "The state of `method`": _sites.shapes(state)}
        rows = {v: jax.tree.leaves(getattr(state, v, ())) for v in starts}
        averaged = [v for v in starts if any(a.shape[:1] == (1,) for a in rows[v])]
        if n is None:  # the rows of other processes may hold anything
            starts, averaged = place(starts, mesh), []
    names = {v: f"The initial `{v}`" for v in starts if v in (*replicas, *averaged)}
    items |= {name: _sites.summary(starts[v], n is None) for v, name in names.items()}
    found = _sites.differences(_sites.gather(items) if remote else [items])
    text = " ".join(found.values())
    _check.that(
        found.keys() <= {names[v] for v in averaged if v not in replicas},
        f"{text} All nodes must start at the same values, with the same method.",
    )
    if found:
        _warnings.warn(f"{text} The server starts at the mean.")


def _layouts(tree: Tree, mesh: jax.sharding.Mesh, stacked: bool) -> dict[tuple, tuple]:
    """Return the shape and the mesh axes of each leaf at one node, by its key path."""
    return {
        path: (np.shape(leaf)[stacked:], _further_axes(leaf, mesh)[stacked:])
        for path, leaf in jax.tree.leaves_with_path(tree)
    }


def _further_axes(leaf: Any, mesh: jax.sharding.Mesh) -> tuple:
    """Return the mesh axes, other than the nodes, that shard each axis of an array."""
    spec = tuple(getattr(getattr(leaf, "sharding", None), "spec", ()))
    further = set(mesh.axis_names) - {"nodes"}
    spec += (None,) * (np.ndim(leaf) - len(spec))
    groups = (entry if isinstance(entry, tuple) else (entry,) for entry in spec)
    return tuple(tuple(a for a in group if a in further) or None for group in groups)


def _ending(spec: jax.P, axes: tuple, ndim: int) -> jax.P:
    """Return ``spec`` with these mesh axes for the last axes of an array, if any."""
    front = (*spec, *(None,) * ndim)[: ndim - len(axes)]
    return jax.P(*front, *axes) if any(axes) else spec


def load(read: Callable[[int], Tree], n: int, mesh: jax.sharding.Mesh) -> Tree:
    """Load the data of each node in the process whose devices hold that node.

    Args:
        read: maps a node's number to its data, a tree of NumPy arrays with the same
            shapes for all nodes.
        n: number of nodes.
        mesh: from :func:`mesh`.

    Returns:
        Global arrays ``(n, ...)``.

    Raises:
        ValueError: if nodes differ in the shapes or dtypes of their data, also
            between processes. So all processes of the mesh must call it together.

    Examples:
        >>> load(lambda node: np.full(2, node), 4, mesh(4))[:, 0].tolist()
        [0, 1, 2, 3]
    """
    mesh = _checked_mesh(mesh, n)
    sharding = jax.NamedSharding(mesh, jax.P("nodes"))
    blocks: dict[range, list[Any]] = {}  # devices along a further axis share a block
    for device, index in sharding.addressable_devices_indices_map((n,)).items():
        if index:
            blocks.setdefault(range(n)[index[0]], []).append(device)
    first, parts, like, rows = min(map(min, blocks)), [], None, None
    for block in sorted(blocks, key=min):
        for row, node in enumerate(block):
            data = jax.tree.map(np.asarray, read(node))
            if like is None:  # shapes and dtypes of the first node
                like = one(jax.tree.map(lambda leaf: leaf[None], data))
            _check.like(data, like, f"read({node})", f"read({first})")
            if row == 0:
                rows = jax.tree.map(functools.partial(_empty, len(block)), like)
            jax.tree.map(
                lambda stack, leaf, i=row: stack.__setitem__(i, leaf), rows, data
            )
            del data  # frees its memory before the next node is read
        parts += [jax.device_put(rows, device) for device in blocks[block]]

    if _sites.spans_all(sharding):
        _sites.require_shapes(like, "`read(node)`")

    def joined(*parts):
        shape = (n, *parts[0].shape[1:])
        return jax.make_array_from_single_device_arrays(shape, sharding, parts)

    return jax.tree.map(joined, *parts)


def unload(tree: Tree) -> dict[int, Tree]:
    """Return the rows of this process's nodes, as the inverse of ``dbo.load``.

    Use it to read a site's own y in a state. Between processes, ``y[site]`` gives the
    sum of all rows, since JAX assumes that all processes pass the same index.

    Args:
        tree: stacked arrays ``(n, ...)``. Beside them, an array of one row belongs to
            all nodes, like the x of RABO.

    Returns:
        A tree of NumPy arrays for each node's number. Nothing is sent, so a process may
        call it alone. A single process holds all nodes.

    Raises:
        ValueError: if the leaves differ in their number of rows, or if a row is divided
            among processes.

    Examples:
        >>> rows = unload(load(lambda node: np.full(2, node), 4, mesh(4)))
        >>> list(rows), rows[3].tolist()
        ([0, 1, 2, 3], [3, 3])
    """
    leaves, structure = jax.tree.flatten(tree)
    lengths = [_check.stacked(leaf, "tree") for leaf in leaves]
    n, message = max(lengths, default=0), "The arrays of `tree` need equally many rows"
    _check.that(set(lengths) <= {1, n}, f"{message}, got {sorted(set(lengths))}.")
    rows = [
        own if length == n else dict.fromkeys(range(n), own[0])
        for own, length in zip(map(_held_rows, leaves), lengths, strict=True)
    ]
    held = sorted(set(range(n)).intersection(*rows))
    return {
        node: _trees.refitted(structure.unflatten([own[node] for own in rows]))
        for node in held
    }


class _OwnRows(np.ndarray):
    """A stacked array in which the rows of other processes are NaN."""

    held: tuple[int, ...] | None = (
        None  # the rows of this one; unknown in derived arrays
    )


def at_this_process(tree: Tree) -> Tree:
    """Replace stacked arrays of several processes by ones that each may index alone."""

    def of_leaf(leaf: Any) -> Any:
        if getattr(leaf, "is_fully_addressable", True) or leaf.is_fully_replicated:
            return leaf
        own, rows = np.full(leaf.shape, np.nan, leaf.dtype), _held_rows(leaf)
        own[list(rows)] = list(rows.values())
        own = own.view(_OwnRows)
        own.held = tuple(rows)
        return own

    return jax.tree.map(of_leaf, tree)


def _held_rows(leaf: Any) -> dict[int, np.ndarray]:
    if isinstance(leaf, _OwnRows):
        return {node: np.array(leaf[node]) for node in leaf.held or range(len(leaf))}
    if getattr(leaf, "is_fully_addressable", True):
        return dict(enumerate(np.array(leaf)))
    rows, entries = {}, 0
    for shard in {str(each.index): each for each in leaf.addressable_shards}.values():
        (span, *place), block = shard.index, np.asarray(shard.data)
        for node, part in zip(range(len(leaf))[span], block, strict=True):
            rows.setdefault(node, np.empty(leaf.shape[1:], leaf.dtype))[*place] = part
        entries += block.size
    is_whole = entries == sum(row.size for row in rows.values())
    _check.that(is_whole, "Other processes hold parts of this process's rows.")
    return rows


def _empty(length: int, like: np.ndarray) -> np.ndarray:
    """Return an uninitialized array that JAX can use on CPU without a copy."""
    dtype = jax.dtypes.canonicalize_dtype(like.dtype)
    size = length * like.size * dtype.itemsize
    raw = np.empty(size + 64, np.uint8)
    raw = raw[-raw.ctypes.data % 64 :][:size]
    return raw.view(dtype).reshape(length, *like.shape)


def _checked_mesh(mesh: jax.sharding.Mesh, n: int) -> jax.sharding.Mesh:
    """Return the mesh on which n nodes are placed."""
    _check.kind(mesh, jax.sharding.Mesh, "mesh", "dbo.mesh(n)")
    length = mesh.shape.get("nodes")
    if not length or n % length:
        raise ValueError(
            f"{n} nodes need a mesh with an axis 'nodes' whose length divides {n}; got "
            f"{dict(mesh.shape)}. Write `dbo.mesh({n})`, or `dbo.place(tree, mesh, n)` "
            f"if {n} is not the number of nodes."
        )
    # Under `jax.set_mesh`, all arrays must have the axis types of that mesh.
    return mesh if jax.sharding.get_abstract_mesh().explicit_axes else automatic(mesh)


def automatic(mesh: Any) -> Any:
    """Return a mesh with Auto instead of Explicit axes, on the same devices."""
    if not mesh.explicit_axes:
        return mesh
    return mesh.update(axis_types=(jax.sharding.AxisType.Auto,) * len(mesh.shape))


def _length(tree: Tree, axis: int = 0) -> int:
    lengths = [
        np.shape(leaf)[axis] for leaf in jax.tree.leaves(tree) if np.ndim(leaf) > axis
    ]
    _check.that(lengths, "No array has a node axis. Write `dbo.place(tree, mesh, n)`.")
    return lengths[0]


def _spec(leaf, n, axis):
    stacked = np.ndim(leaf) > axis and np.shape(leaf)[axis] == n
    return jax.P(*(None,) * axis, "nodes") if stacked else jax.P()


def of_this_process(data: Tree) -> tuple[Tree, Sequence[int] | None]:
    """Return the rows that this process can read, and their nodes unless it is all."""

    def blocks(leaf: Any) -> dict[int, Any]:
        if getattr(leaf, "is_fully_addressable", True) or leaf.is_fully_replicated:
            return {}
        return {
            shard.index[0].start or 0: shard.data for shard in leaf.addressable_shards
        }

    def rows(leaf: Any) -> np.ndarray:
        own = [block for _, block in sorted(blocks(leaf).items())]
        return np.concatenate(own) if own else np.asarray(leaf)[numbers]

    first = next(filter(None, map(blocks, jax.tree.leaves(data))), None)
    if first is None:
        return data, None
    numbers = [start + i for start in sorted(first) for i in range(len(first[start]))]
    return jax.tree.map(rows, data), numbers
