"""A variable as one vector for each of its dtypes, and the way there and back."""

import dataclasses
import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._joined.cutting import FEW, cut
from dbojax.base import Tree
from dbojax.nodes.axis import has_other_axes

# Entries at one node above which a tree is not joined. Copying large leaves soon costs
# more time than the compiler saves, and copying a huge tree too much memory.
_MOST_OF_FEW, _MOST_PER_LEAF, _MOST = 2**14, 2**14, 2**25

Shape = tuple[int, ...]


class Layout(NamedTuple):
    """The places of a tree's leaves in its vectors."""

    structure: Any
    shapes: tuple[Shape, ...]  # of the leaves at one node
    members: tuple[tuple[int, ...], ...]  # the numbers of the leaves in each vector

    def shapes_in(self, vector: int) -> tuple[Shape, ...]:
        """Return the shapes of the leaves in a vector."""
        return tuple(self.shapes[i] for i in self.members[vector])


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Joined:
    """The leaves of a tree, side by side on the last axis of a few arrays."""

    vectors: tuple[Any, ...]  # (..., entries); axes in front are e.g. the nodes
    layout: Layout = dataclasses.field(metadata={"static": True})


def is_joined(node: Any) -> bool:
    """Return whether a node of a pytree is a `Joined`."""
    return isinstance(node, Joined)


def holds_joined(tree: Tree) -> bool:
    """Return whether a pytree is or contains a `Joined`."""
    return any(map(is_joined, jax.tree.leaves(tree, is_leaf=is_joined)))


def count(tree: Tree) -> int:
    """Return the number of leaves that a variable has as a tree."""
    return len(tree.layout.shapes if is_joined(tree) else jax.tree.leaves(tree))


def layout_of(tree: Tree, axes: int, large: bool = False) -> Layout | None:
    """Return the layout of a tree with ``axes`` leading axes; None if it stays one."""
    leaves, structure = jax.tree.flatten(tree)
    if len(leaves) < 2 or holds_joined(tree) or not all(map(_is_numeric, leaves)):
        return None
    shapes = tuple(leaf.shape[axes:] for leaf in leaves)
    most = _MOST if large else min(_MOST, len(leaves) * _MOST_PER_LEAF)
    most = _MOST_OF_FEW if len(leaves) <= FEW else most
    if (
        not 0 < sum(map(math.prod, shapes)) <= most
        or len({leaf.shape[:axes] for leaf in leaves}) > 1
        or has_other_axes(leaves)  # which may shard each leaf in its own way
    ):
        return None
    members: dict[Any, list[int]] = {}
    for number, leaf in enumerate(leaves):
        members.setdefault(jnp.result_type(leaf), []).append(number)
    return Layout(structure, shapes, tuple(map(tuple, members.values())))


def _is_numeric(leaf: Any) -> bool:
    is_array = isinstance(leaf, jax.Array | np.ndarray)
    return is_array and jnp.issubdtype(leaf.dtype, jnp.number)


def join(tree: Tree, axes: int = 0, large: bool = False) -> Tree:
    """Return a tree as a `Joined`, or unchanged where that has no advantage.

    Args:
        tree: a variable.
        axes: the number of leading axes that stay, e.g. 1 for the nodes.
        large: join large leaves, too. It is for steps that take minutes to compile
            on trees.
    """
    layout = layout_of(tree, axes, large)
    return tree if layout is None else laid_out(layout, tree)


def laid_out(layout: Layout, tree: Tree) -> Joined:
    """Join a tree whose shapes end with those of the layout."""
    leaves = layout.structure.flatten_up_to(tree)
    vectors = (
        join_leaves([leaves[i] for i in members], layout.shapes_in(k))
        for k, members in enumerate(layout.members)
    )
    return Joined(tuple(vectors), layout)


def like(template: Tree, tree: Tree) -> Tree:
    """Join the parts of a pytree that are joined in the template."""

    def part(model: Any, value: Tree) -> Tree:
        if is_joined(model) and not is_joined(value):
            return laid_out(model.layout, value)
        return value

    if not holds_joined(template):
        return tree
    return jax.tree.map(part, template, tree, is_leaf=is_joined)


def split(tree: Tree) -> Tree:
    """Replace each `Joined` in a pytree by its tree; shapes give shapes."""

    def part(node: Any) -> Tree:
        if not is_joined(node):
            return node
        layout, leaves = node.layout, {}
        for k, vector in enumerate(node.vectors):
            pieces = _pieces(vector, layout.shapes_in(k))
            leaves.update(zip(layout.members[k], pieces, strict=True))
        return layout.structure.unflatten(leaves[i] for i in range(len(leaves)))

    return jax.tree.map(part, tree, is_leaf=is_joined) if holds_joined(tree) else tree


def shapes(tree: Tree) -> Tree:
    """Return the shapes and dtypes of the split tree."""
    return split(jax.eval_shape(lambda: tree))


def in_order(tree: Tree) -> Tree:
    """Return a pytree whose leaves hold all entries in the order of the split tree."""

    def part(node: Any) -> Tree:
        return split(node) if is_joined(node) and len(node.vectors) > 1 else node

    return jax.tree.map(part, tree, is_leaf=is_joined) if holds_joined(tree) else tree


def _pieces(vector: Any, shapes: tuple[Shape, ...]) -> list:
    if isinstance(vector, jax.Array | np.ndarray):
        return split_leaves(vector, shapes)
    front = vector.shape[:-1]
    return [jax.ShapeDtypeStruct(front + shape, vector.dtype) for shape in shapes]


# These two are jitted, so that all trees of a layout share one trace.
@functools.partial(jax.jit, static_argnums=1)
def join_leaves(leaves: list[jax.Array], shapes: tuple[Shape, ...]) -> jax.Array:
    """Concatenate leaves whose last axes have these shapes."""
    front = leaves[0].shape[: leaves[0].ndim - len(shapes[0])]
    dtype = jnp.result_type(*leaves)
    rows = [
        leaf.astype(dtype).reshape(*front, math.prod(shape))
        for leaf, shape in zip(leaves, shapes, strict=True)
    ]
    return jax.lax.concatenate(rows, len(front))


@functools.partial(jax.jit, static_argnums=1)
def split_leaves(vector: jax.Array, shapes: tuple[Shape, ...]) -> list[jax.Array]:
    """Undo :func:`join_leaves`."""
    pieces = cut(vector, tuple(map(math.prod, shapes)))
    return [
        piece.reshape(vector.shape[:-1] + shape)
        for piece, shape in zip(pieces, shapes, strict=True)
    ]
