"""Take a tree apart into named pieces, and put restored leaves together again."""

import bisect
import json
import random
import sys
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from dbojax._checkpoint._forms import Forms
from dbojax._checkpoint.manifest import (
    PYTHON,
    Box,
    Leaf,
    Manifest,
    Piece,
    Rows,
    checksum,
    whole,
)
from dbojax._helpers import _check, _trees, _warnings
from dbojax.base import Tree

_ARRAY = jax.Array | np.ndarray | np.generic | complex
NUMERIC = _ARRAY | int | float
_VALUE = int | float | str
_GENERATOR = (
    np.random.Generator | np.random.RandomState | np.random.BitGenerator | random.Random
)


def snapshot(tree: Tree, step: int) -> tuple[Manifest, list[np.ndarray]]:
    """Return what this process holds of a tree; raise if a leaf cannot be restored."""
    leaves, pieces, arrays, values, common = [], [], [], {}, []
    for name, leaf in named(tree):
        if isinstance(leaf, _ARRAY):
            data = _data(leaf)
            dtype = _dtype(name, data)
            for box, block in _blocks(data).items():
                pieces.append(Piece(len(leaves), box, checksum(block)))
                arrays.append(block)
            if _is_global(data) and data.is_fully_replicated:
                common.append(pieces[-1].checksum)
            leaves.append(Leaf(name, dtype, data.shape))
        elif isinstance(leaf, _VALUE):
            leaves.append(Leaf(name, PYTHON, ()))
            values[name] = leaf
        else:
            _skip(name, leaf)
    group = checksum(json.dumps([jax.process_count(), leaves, common]).encode())
    process = jax.process_index()
    return Manifest(
        step, process, group, tuple(leaves), tuple(pieces), values, {}
    ), arrays


def named(tree: Tree) -> list[tuple[str, Any]]:
    """Return the leaves with their paths."""
    pairs = jax.tree_util.tree_leaves_with_path(tree)
    names = [jax.tree_util.keystr(path) for path, _ in pairs]
    _check.that(len(set(names)) == len(names), "Two leaves have the same path.")
    return [(name, leaf) for name, (_, leaf) in zip(names, pairs, strict=True)]


def _data(leaf: Any) -> Any:
    if _trees.is_key(leaf):
        return jax.random.key_data(leaf)
    return leaf if isinstance(leaf, jax.Array) else np.asanyarray(leaf)


def _is_global(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array) and not leaf.is_fully_addressable


def _blocks(array: Any) -> dict[Box, np.ndarray]:
    """Return the distinct blocks of an array that this process holds."""
    if not _is_global(array):
        return {whole(array.shape): np.asarray(array)}
    shards = {
        _box(shard.index, array.shape): shard for shard in array.addressable_shards
    }
    return {box: np.asarray(shard.data) for box, shard in shards.items()}


def _box(index: Sequence[slice], shape: Sequence[int]) -> Box:
    return tuple(s.indices(n)[:2] for s, n in zip(index, shape, strict=True))


def _dtype(name: str, array: Any) -> str:
    """Return a text from which the dtype of an array can be rebuilt."""
    dtype = array.dtype
    _check.that(not np.ma.isMA(array), _refusal(name, "masked array"))
    plain = not (dtype.hasobject or dtype.names or dtype.name.startswith("void"))
    _check.that(plain, _refusal(name, f"NumPy array of {dtype}"))
    return str(dtype)


def _skip(name: str, leaf: Any) -> None:
    """Leave a leaf to the template: code silently, and options with a warning."""
    if isinstance(leaf, np.dtype | type):
        return
    kind = type(leaf).__name__
    attributes = jax.tree.leaves(list(getattr(leaf, "__dict__", {}).values()))
    weights = jax.Array | np.ndarray if callable(leaf) else jax.Array
    has_state = any(isinstance(a, weights) for a in attributes)
    _check.that(not (has_state or isinstance(leaf, _GENERATOR)), _refusal(name, kind))
    if not callable(leaf):
        message = f"`tree{name}` is a {kind}, which is not saved."
        _warnings.warn(f"{message} `restore` takes it from its template.")


def _refusal(name: str, kind: str) -> str:
    return (
        f"`tree{name}` is a {kind}, which could not be restored. Save arrays, numbers "
        "and strings, e.g. `generator.bit_generator.state` or `nnx.state(model)`."
    )


def match(like: Tree, saved: Sequence[Leaf], where: Any) -> list[int | None]:
    """Return for each leaf of ``like`` its position in ``saved``; None for code."""
    leaves = named(like)
    advice = "Use another checkpoint, or build the same model and optimizer."
    if saved and saved[0].name is None:
        counts = f"{len(saved)} arrays, but this run has {len(leaves)}"
        new = Forms(like).gained([name for name, _ in leaves], len(saved))
        old = [(name, leaf) for name, leaf in leaves if name not in new]
        _check.that(len(saved) == len(old), f"{where} holds {counts}. {advice}")
        places = {name: i for i, (name, a) in enumerate(old) if isinstance(a, NUMERIC)}
        return [places.get(name) for name, _ in leaves]
    positions = {str(leaf.name): i for i, leaf in enumerate(saved)}
    wanted = {name for name, leaf in leaves if isinstance(leaf, _ARRAY | _VALUE)}
    known = Forms(like).unmatched(positions, wanted)
    for names, fault in (
        (wanted - positions.keys() - known, "lacks `{}`"),
        (positions.keys() - wanted - known, "holds `{}`, which this run lacks"),
    ):
        first = min(names, default="")
        _check.that(not names, f"{where} {fault.format(first)}. {advice}")
    return [None if name in known else positions.get(name) for name, _ in leaves]


def describe(leaf: Any) -> tuple[str, tuple[int, ...]]:
    """Return the dtype and the shape under which a leaf would be saved."""
    if not isinstance(leaf, _ARRAY):
        return PYTHON, ()
    is_key = _trees.is_key(leaf)
    data = jax.eval_shape(jax.random.key_data, leaf) if is_key else _data(leaf)
    return str(data.dtype), data.shape


def rows_needed(leaf: Any) -> list[Rows]:
    """Return the rows of a leaf that each process holds; a scalar is one row."""
    shape = describe(leaf)[1]
    length = shape[0] if shape else 1
    if not _is_global(leaf) or leaf.is_fully_replicated:
        return [range(length)] * jax.process_count()
    held = np.zeros((jax.process_count(), length), bool)
    for device, index in leaf.sharding.devices_indices_map(leaf.shape).items():
        held[device.process_index, index[0]] = True
    return [np.flatnonzero(each) for each in held]


def placed(value: Any, like: Any) -> Any:
    """Return a leaf with the type and the placement of ``like``.

    Args:
        value: a Python value, or the rows that this process needs.
        like: the leaf in the template.
    """
    if isinstance(like, _ARRAY) and not isinstance(value, np.ndarray):
        value = np.asarray(value, describe(like)[0])
    if isinstance(like, np.ndarray | np.generic):
        return value if isinstance(like, np.ndarray) else value[()]
    if not isinstance(like, jax.Array):
        value = value.item() if isinstance(value, np.ndarray) else value
        return type(like)(value) if isinstance(like, type(value)) else value
    shape = describe(like)[1]
    if _is_global(like):
        rows = rows_needed(like)[jax.process_index()]

        def block(index: Any) -> np.ndarray:
            if not shape:
                return value
            span = index[0].indices(shape[0])[:2]
            first, stop = (bisect.bisect_left(rows, row) for row in span)
            return value[first:stop, *index[1:]]

        array = jax.make_array_from_callback(shape, like.sharding, block)
    else:
        array = jax.device_put(value, like.sharding if like.committed else None)
    if _trees.is_key(like):
        return jax.random.wrap_key_data(array, impl=jax.random.key_impl(like))
    return array


def rebuilt(like: Tree, leaves: Sequence[Any], contents: Sequence[Any]) -> Tree:
    """Return ``like`` with new leaves, in which shared nodes are still shared.

    ``jax.tree.unflatten`` would give tied nnx weights a variable each.

    Args:
        like: the template.
        leaves: the new leaves.
        contents: their values on the host. Nodes are shared only if these are equal,
            since a template such as ``(params, params)`` stands for two trees.
    """

    def build(node: Any, first: int, seen: dict[int, Any]) -> tuple[Any, int]:
        children, structure = jax.tree.flatten(node, lambda child: child is not node)
        if jax.tree_util.all_leaves([node]):
            return leaves[first], first + 1
        if id(node) in seen:
            _, result, span = seen[id(node)]
            stop = first + span.stop - span.start
            if all(map(_equal, contents[span], contents[first:stop], strict=True)):
                return result, stop
            _warn_if_tied(node, like, first)
            return build(node, first, {})
        stop = first
        for i, child in enumerate(children):
            children[i], stop = build(child, stop, seen)
        result = jax.tree.unflatten(structure, children)
        seen[id(node)] = node, result, slice(first, stop)  # `node` keeps its id alive
        return result, stop

    return build(like, 0, {})[0]


def _equal(a: Any, b: Any) -> bool:
    if isinstance(a, np.ndarray) and isinstance(b, np.ndarray):
        return checksum(a) == checksum(b)  # NaN equals NaN
    return a is b or (type(a) is type(b) and a == b)


def _warn_if_tied(node: Any, like: Tree, position: int) -> None:
    nnx = sys.modules.get("flax.nnx")
    if nnx and isinstance(node, nnx.Variable):
        name = named(like)[position][0]
        message = f"`{name}` is tied in this model, but was not in the checkpoint."
        _warnings.warn(f"{message} It is restored as a separate weight.")
