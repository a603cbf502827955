"""Send rows between devices, bit for bit, by rounds of ``ppermute``."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _trees
from dbojax.base import Tree


class Round(NamedTuple):
    """A partial permutation of devices; all senders send the same number of rows."""

    pairs: tuple[tuple[int, int], ...]  # (from, to)
    rows: np.ndarray  # (devices, rows), int32: local numbers of the rows to send


class Route(NamedTuple):
    """A plan for ``rows[index]``, where rows and index are split over devices.

    Each device has a buffer, which begins with its own rows. In each round it appends
    the rows that arrive.
    """

    rounds: tuple[Round, ...]
    positions: np.ndarray  # int32, like the index: indices of the rows in the buffer
    messages: int  # number of rows sent between devices
    gathers: bool  # every device needs every row, so one `all_gather` replaces rounds


def route(index: np.ndarray, n: int, devices: int) -> Route:
    """Plan ``rows[index]`` so that each row is sent at most once to each device.

    Args:
        index: numbers of rows, ``(m, ...)``; axis 0 is split over the devices.
        n: number of rows, which are also split over the devices.
        devices: number of devices.
    """
    index = np.asarray(index)
    block, share = n // devices, len(index) // devices
    needed = np.zeros((devices, n), bool)
    for device in range(devices):
        needed[device, index[device * share : (device + 1) * share].reshape(-1)] = True
        needed[device, device * block : (device + 1) * block] = False
    messages = int(needed.sum())
    if devices > 1 and messages == n * (devices - 1):
        return Route((), index.astype(np.int32), messages, gathers=True)
    rounds, places = _rounds(needed, block)
    owner = np.arange(devices).repeat(share).reshape(-1, *(1,) * (index.ndim - 1))
    return Route(rounds, places[owner, index], messages, gathers=False)


def _rounds(needed, block):
    """Return rounds that send all needed rows, and each row's index in the buffers."""
    devices, n = len(needed), block * len(needed)
    local = np.arange(n) - np.arange(devices)[:, None] * block
    places = np.where((local >= 0) & (local < block), local, -1).astype(np.int32)
    # left[to][sender]: rows still to send, by local number
    parts = needed.reshape(devices, devices, block)
    left = [[np.flatnonzero(row) for row in part] for part in parts]
    rounds, filled = [], block
    while True:
        demand = np.array([[len(rows) for rows in part] for part in left])
        if not demand.any():
            return tuple(rounds), places
        pairs = _matching(demand)
        count = min(int(demand[pair]) for pair in pairs)
        sends = np.zeros((devices, count), np.int32)
        for to, sender in pairs:
            rows, left[to][sender] = left[to][sender][:count], left[to][sender][count:]
            sends[sender] = rows
            places[to, sender * block + rows] = np.arange(filled, filled + count)
        rounds.append(Round(tuple((sender, to) for to, sender in pairs), sends))
        filled += count


def _matching(demand):
    """Choose disjoint pairs of devices for a round.

    Pairs with the busiest devices come first. Among these, pairs with the smallest
    shift ``sender - to`` come first, so that a circulant graph takes one round per
    shift.
    """
    to, sender = np.nonzero(demand)
    busy = np.maximum(demand.sum(axis=1)[to], demand.sum(axis=0)[sender])
    receivers, senders, pairs = set(), set(), []
    for at in np.lexsort((to, (sender - to) % len(demand), -busy)):
        pair = int(to[at]), int(sender[at])
        if pair[0] not in receivers and pair[1] not in senders:
            pairs.append(pair)
            receivers.add(pair[0])
            senders.add(pair[1])
    return pairs


def take(index: np.ndarray, tree: Tree, axis: str) -> Tree:
    """Return ``rows[index]`` on each device, inside `shard_map` over ``axis``.

    A row is sent once to each other device that needs it, bit for bit.
    """
    block, devices = len(jax.tree.leaves(tree)[0]), jax.lax.axis_size(axis)
    plan, me = _plan(index.tobytes(), index.shape, index.dtype.str, block, devices), 0
    if devices > 1:
        me = jax.lax.axis_index(axis)
    if plan.gathers:
        buffer = gather_all(tree, axis)
    else:
        parts = [tree]
        for step in plan.rounds:
            rows = jnp.asarray(step.rows)[me]
            chosen = jax.tree.map(lambda leaf, rows=rows: leaf[rows], tree)
            permute = functools.partial(
                jax.lax.ppermute, axis_name=axis, perm=step.pairs
            )
            parts.append(_linear(permute, chosen))
        buffer = jax.tree.map(lambda *leaves: jnp.concatenate(leaves), *parts)
    positions = plan.positions.reshape(devices, -1, *index.shape[1:])
    mine = jnp.asarray(positions)[me]
    return jax.tree.map(lambda leaf: leaf[mine], buffer)


@functools.lru_cache(maxsize=256)
def _plan(index, shape, dtype, block, devices):
    table = np.frombuffer(index, dtype).reshape(shape)
    return route(table, block * devices, devices)


def gather_all(tree: Tree, axis: str) -> Tree:
    """Gather the rows of all devices, bit for bit, inside `shard_map` over ``axis``."""
    gather = functools.partial(jax.lax.all_gather, axis_name=axis, tiled=True)
    if not spans_processes(jax.sharding.get_abstract_mesh()):
        return _linear(gather, tree)

    def directly(rows: jax.Array) -> jax.Array:
        copies = jnp.concatenate([rows] * jax.lax.axis_size(axis))
        return jax.lax.all_to_all(copies, axis, 0, 0, tiled=True)

    # Between CPUs, `all_gather` goes around a ring, and waits for each of its links.
    return _linear(directly if jax.default_backend() == "cpu" else gather, tree)


def summed(tree: Tree, axis: str) -> Tree:
    """Return ``psum``. Between CPUs, each leaf would take round trips of its own."""
    mesh, leaves = jax.sharding.get_abstract_mesh(), jax.tree.leaves(tree)
    joins = spans_processes(mesh) and jax.default_backend() == "cpu"
    if not joins or len(mesh.axis_names) > 1 or len({a.dtype for a in leaves}) != 1:
        return jax.lax.psum(tree, axis)
    return _trees.unravel(jax.lax.psum(_trees.ravel(tree), axis), tree)


def spans_processes(mesh: Any) -> bool:
    """Return whether a mesh, which may be abstract, has devices of other processes."""
    return jax.process_count() > 1 and mesh.size > jax.local_device_count()


def distribute(tree: Tree, axis: str) -> Tree:
    """Send row j to the device of node j, inside `shard_map` over ``axis``.

    Leaves ``(n, block, ...)`` become ``(block, n, ...)``, where each device has
    ``block`` nodes: each node of this device gets one entry from each of the n nodes.
    """
    send = functools.partial(
        jax.lax.all_to_all, axis_name=axis, split_axis=0, concat_axis=0, tiled=True
    )

    def by_receiver(leaf):
        block = leaf.shape[1]
        parts = leaf.reshape(-1, block, *leaf.shape[1:]).swapaxes(0, 1)
        return parts.reshape(block, -1, *leaf.shape[2:])

    return jax.tree.map(by_receiver, _linear(send, tree))


def _linear(send: Callable, tree: Tree) -> Tree:
    """Send a tree as unsigned integers, and its tangents as floats."""

    @jax.custom_jvp
    def moved(tree):
        by_leaf = functools.partial(_by_leaf, send)
        # A second mesh axis may shard the leaves, which then need separate buffers.
        if len(jax.sharding.get_abstract_mesh().axis_names) > 1:
            return by_leaf(tree)
        # The compilers for GPUs and TPUs combine small exchanges themselves.
        return jax.lax.platform_dependent(
            tree,
            cpu=functools.partial(_in_one, send),
            tpu=functools.partial(_in_words, send),
            default=by_leaf,
        )

    @moved.defjvp
    def _(primals, tangents):
        arrived = moved(*primals)

        def follow(tangent, like):
            if tangent.dtype == jax.dtypes.float0:
                return np.zeros(like.shape, jax.dtypes.float0)
            return send(tangent)

        return arrived, jax.tree.map(follow, *tangents, arrived)

    return moved(tree)


def _by_leaf(send: Callable, tree: Tree) -> Tree:
    """Send each leaf by itself."""
    # As integers, since some back ends send float16 and bfloat16 as float32.
    return jax.tree.map(lambda leaf: send(_bits(leaf)).view(leaf.dtype), tree)


def _in_one(send: Callable, tree: Tree) -> Tree:
    """Send all leaves in one buffer, which costs the latency of only one message."""
    leaves, structure = jax.tree.flatten(tree)
    bits, rows = list(map(_bits, leaves)), len(leaves[0])
    unit = min((part.dtype for part in bits), key=lambda dtype: dtype.itemsize)
    parts = [part.reshape(rows, -1).view(unit) for part in bits]
    ends = np.cumsum([part.shape[1] for part in parts])
    received = jnp.split(send(jnp.concatenate(parts, axis=1)), ends[:-1], axis=1)

    def restored(part, leaf):
        return part.view(leaf.dtype).reshape(len(part), *leaf.shape[1:])

    return jax.tree.unflatten(structure, map(restored, received, leaves, strict=True))


def _in_words(send: Callable, tree: Tree) -> Tree:
    """Send each leaf, short integers in words of 32 bits; zeros fill the last ones.

    XLA takes minutes to compile an exchange of single bytes between TPUs. Byte k of
    word w is byte w + k W of W words: a TPU would pad neighboring bytes to 128.
    """

    def as_rows(words):
        # Otherwise XLA may gather one long vector, by a sum that sends twice the bytes.
        return send(jax.lax.optimization_barrier(words))

    def sent(leaf):
        bits = _bits(leaf)
        pieces = 4 // bits.dtype.itemsize
        if pieces < 2:
            return as_rows(bits).view(leaf.dtype)
        flat = bits.reshape(len(bits), -1)
        full = jnp.pad(flat, ((0, 0), (0, -flat.shape[1] % pieces)))
        shifts = 8 * bits.dtype.itemsize * np.arange(pieces, dtype=np.uint32)
        parts = [part.astype(np.uint32) for part in jnp.split(full, pieces, axis=1)]
        words = as_rows(
            functools.reduce(jnp.add, map(jnp.left_shift, parts, shifts, strict=True))
        )
        parts = [(words >> shift).astype(bits.dtype) for shift in shifts]
        arrived = _side_by_side(parts)[:, : flat.shape[1]]
        return arrived.reshape(len(words), *leaf.shape[1:]).view(leaf.dtype)

    return jax.tree.map(sent, tree)


def _side_by_side(parts: list[jax.Array]) -> jax.Array:
    """Return ``jnp.hstack`` of integer matrices of equal shape.

    For ``jnp.hstack`` itself, a TPU reserves memory from the start of the program.
    """
    width, last = parts[0].shape[1], len(parts) - 1
    padded = [
        jnp.pad(part, ((0, 0), (k * width, (last - k) * width)))
        for k, part in enumerate(parts)
    ]
    return functools.reduce(jnp.bitwise_or, padded)


def _bits(leaf):
    """Return a leaf as unsigned integers of the same width."""
    return leaf.view(f"uint{8 * leaf.dtype.itemsize}")
