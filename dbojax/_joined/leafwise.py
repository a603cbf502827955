"""Functions of whole leaves, traced once for each distinct shape of a `Joined`."""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _memory
from dbojax._joined.variables import Joined, Layout, is_joined
from dbojax.base import Tree


def map_leaves(f: Callable, *trees: Tree, rows: jax.Array | None = None) -> Any:
    """Like ``jax.tree.map`` on the split trees of one node, but joined ones stay so.

    Args:
        f: returns an array of any shape, or a tuple of arrays. The result is then a
            tuple of trees.
        trees: all joined, or none.
        rows: has a row for each leaf, e.g. a key, which is the last argument of f.
    """
    tables = [] if rows is None else [rows]
    if is_joined(trees[0]):
        return _by_shape(jax.jit(lambda *a: f(*a), inline=True), trees, tables)
    structure = jax.tree.structure(trees[0])
    results = list(map(f, *map(structure.flatten_up_to, trees), *tables, strict=True))
    if results and isinstance(results[0], tuple):
        return tuple(map(structure.unflatten, zip(*results, strict=True)))
    return structure.unflatten(results)


def sizes(tree: Tree) -> Tree:
    """Return the number of entries of each leaf, as `map_leaves` would."""
    if not is_joined(tree):
        return jax.tree.map(lambda leaf: leaf.size, tree)
    each = np.array(list(map(math.prod, tree.layout.shapes)), np.int32)
    vectors = tuple(each[list(members)] for members in tree.layout.members)
    return Joined(vectors, tree.layout._replace(shapes=((),) * len(each)))


def spread(numbers: Tree, like: Tree) -> Tree:
    """Return a number for each leaf in a form that broadcasts against ``like``."""
    if not is_joined(like):
        return numbers
    like = jax.tree.map(lambda a: jnp.zeros(a.shape, a.dtype), like)
    return map_leaves(lambda a, number: jnp.full(a.shape, number), like, numbers)


def _by_shape(f: Any, trees: tuple[Joined, ...], tables: list[jax.Array]) -> Any:
    """Apply f to the leaves of each shape together."""
    layout = trees[0].layout
    groups: dict[tuple, list[int]] = {}  # (vector, shapes in all trees) -> leaves
    for k, members in enumerate(layout.members):
        for i in members:
            shapes = tuple(tree.layout.shapes[i] for tree in trees)
            groups.setdefault((k, shapes), []).append(i)

    kinds: list[Any] = [None] * len(layout.shapes)  # of the results for each leaf
    for (k, shapes), leaves in groups.items():
        dtypes = (tree.vectors[k].dtype for tree in trees)
        row = (jax.ShapeDtypeStruct(table.shape[1:], table.dtype) for table in tables)
        kind = f.eval_shape(
            *map(jax.ShapeDtypeStruct, shapes, dtypes, strict=True), *row
        )
        for i in leaves:
            kinds[i] = kind
    each = zip(*map(jax.tree.leaves, kinds), strict=True)
    results = [_result(layout, own) for own in each]
    cpu, others = (
        functools.partial(a, f, groups, results) for a in (_in_turn, _at_once)
    )
    vectors = jax.lax.platform_dependent(trees, tables, cpu=cpu, default=others)
    joined = (
        Joined(tuple(a), like.layout) for a, like in zip(vectors, results, strict=True)
    )
    return jax.tree.structure(kinds[0]).unflatten(joined)


def _at_once(
    f: Any, groups: dict, results: list[Joined], trees: tuple, tables: list
) -> list[list]:
    """Stack the leaves of each shape; a loop would launch kernels for each leaf."""
    given, found = list(map(_flat_leaves, trees)), [{} for _ in results]
    for (_, shapes), leaves in groups.items():
        stacks = (
            jax.lax.concatenate([own[i] for i in leaves], 0).reshape(
                len(leaves), *shape
            )
            for own, shape in zip(given, shapes, strict=True)
        )
        rows = jax.vmap(f)(*stacks, *(table[np.array(leaves)] for table in tables))
        for own, a in zip(found, jax.tree.leaves(rows), strict=True):
            parts = jax.lax.split(a.ravel(), [a.size // len(a)] * len(a))
            own.update(zip(leaves, parts, strict=True))
    members = trees[0].layout.members
    return [
        [jax.lax.concatenate([own[i] for i in m], 0) for m in members] for own in found
    ]


def _flat_leaves(tree: Joined) -> dict[int, jax.Array]:
    """Return the entries of each leaf, by its number."""
    leaves = {}
    for k, members in enumerate(tree.layout.members):
        sizes = list(map(math.prod, tree.layout.shapes_in(k)))
        leaves.update(zip(members, jax.lax.split(tree.vectors[k], sizes), strict=True))
    return leaves


def _in_turn(
    f: Any, groups: dict, results: list[Joined], trees: tuple, tables: list
) -> list[list]:
    """Loop over the leaves of each shape, and write the results in place."""
    vectors = [
        list(map(_memory.empty, trees[0].vectors, own.vectors, strict=True))
        for own in results
    ]
    for (k, shapes), leaves in groups.items():
        sources = [tree.vectors[k] for tree in trees]
        reads = [_starts(tree.layout)[leaves] for tree in trees]
        writes = [_starts(own.layout)[leaves] for own in results]
        given = reads, writes, [table[np.array(leaves)] for table in tables]
        targets = _loop(f, sources, shapes, [own[k] for own in vectors], given)
        for own, target in zip(vectors, targets, strict=True):
            own[k] = target
    return vectors


def _loop(f: Callable, sources: list, shapes: tuple, targets: list, given: Any) -> list:
    def read(source: jax.Array, start: jax.Array, shape: tuple) -> jax.Array:
        return jax.lax.dynamic_slice(source, [start], [math.prod(shape)]).reshape(shape)

    def write(target: jax.Array, start: jax.Array, leaf: jax.Array) -> jax.Array:
        return jax.lax.dynamic_update_slice(target, leaf.ravel(), [start])

    def one(targets: list, own: Any) -> tuple[list, None]:
        reads, writes, row = own
        results = f(*map(read, sources, reads, shapes, strict=True), *row)
        return list(
            map(write, targets, writes, jax.tree.leaves(results), strict=True)
        ), None

    return jax.lax.scan(one, targets, given)[0]


def _result(layout: Layout, kinds: tuple) -> Joined:
    """Return the shapes of the vectors for leaves of other shapes and dtypes."""
    vectors: Any = tuple(
        jax.ShapeDtypeStruct((sum(kinds[i].size for i in own),), kinds[own[0]].dtype)
        for own in layout.members
    )
    return Joined(vectors, layout._replace(shapes=tuple(kind.shape for kind in kinds)))


def _starts(layout: Layout) -> np.ndarray:
    """Return the offset of each leaf in its vector."""
    starts = np.zeros(len(layout.shapes), np.uint32)
    for k, members in enumerate(layout.members):
        sizes = list(map(math.prod, layout.shapes_in(k)))
        starts[list(members)] = np.cumsum([0, *sizes[:-1]])
    return starts
