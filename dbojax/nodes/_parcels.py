"""The routes of `_staging`: to neighbors, to one node each, and to all nodes."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _trees
from dbojax._helpers._staging import Parcel
from dbojax.base import Tree
from dbojax.nodes.axis import count, exchange, gather, own, transpose


@dataclasses.dataclass(frozen=True, eq=False)
class _Table:
    rows: np.ndarray
    sources: int  # number of rows of the stacked values

    def __call__(self, tree: Tree) -> Tree:
        return exchange(self.rows, tree)

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, _Table)
            and self.sources == other.sources
            and np.array_equal(self.rows, other.rows)
        )

    def __hash__(self) -> int:
        return hash(self.rows.shape)


def to_neighbors(table: np.ndarray, tree: Tree) -> Parcel:
    """Return the parcel of `nodes.exchange`."""
    return Parcel(_Table(table, count(tree)), tree)


def to_each(tree: Tree, receivers: range | None = None) -> Parcel:
    """Return the parcel of `nodes.transpose`; other nodes may receive anything."""
    return Parcel(_TO_EACH, _Rows(tree, receivers or range(count(tree))))


def to_all(tree: Tree, senders: range | None = None) -> Parcel:
    """Return the parcel of `nodes.gather`; other nodes' rows may hold anything."""
    return Parcel(_TO_ALL, _Rows(tree, senders or range(count(tree))), late=True)


@dataclasses.dataclass(frozen=True)
class _Rows:  # a leaf in the content of joined parcels
    tree: Tree
    used: range


def _overlaid(send: Callable, axis: int, content: Any) -> Any:
    """Send trees of equal shapes in one if they use different rows.

    A collective has equal parts for all nodes, of which a small variable fills few.
    """
    parts, structure = jax.tree.flatten(content)
    trees, taken, places = [], [], []
    for part in parts:
        used = np.isin(np.arange(count(part.tree)), part.used)
        for place, tree in enumerate(trees):
            if not (used & taken[place]).any() and _kind(tree) == _kind(part.tree):
                rows = jnp.asarray(used[None]) if axis else own(used, tree)
                trees[place] = _trees.where(rows, part.tree, tree)
                taken[place] |= used
                break
        else:
            place = len(trees)
            trees.append(part.tree)
            taken.append(used)
        places.append(place)
    arrived = send(trees)
    return structure.unflatten(arrived[place] for place in places)


def _kind(tree: Tree) -> tuple:
    leaves, structure = jax.tree.flatten(tree)
    return structure, [(leaf.shape, leaf.dtype) for leaf in leaves]


_TO_EACH = functools.partial(_overlaid, transpose, 1)
_TO_ALL = functools.partial(_overlaid, gather, 0)
