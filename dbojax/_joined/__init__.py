"""Variables as joined vectors, so that programs do not grow with their leaves.

A `Joined` is a pytree with one vector for each dtype of a variable. Code that maps over
leaves therefore works on it unchanged, and is traced once instead of once per leaf.
Methods join their states on entry, and split them on exit. A function gets a `Joined`
only if it is `marked`; all others, and so all functions of users, get the tree.
"""

from dbojax._joined.adapters import (
    accepted,
    algorithm,
    fits,
    joined_state,
    marked,
    on_trees,
    oracle,
    transform,
)
from dbojax._joined.cutting import cut
from dbojax._joined.leafwise import map_leaves, sizes, spread
from dbojax._joined.variables import (
    Joined,
    count,
    in_order,
    is_joined,
    join,
    like,
    shapes,
    split,
)

__all__ = [
    "Joined",
    "accepted",
    "algorithm",
    "count",
    "cut",
    "fits",
    "in_order",
    "is_joined",
    "join",
    "joined_state",
    "like",
    "map_leaves",
    "marked",
    "on_trees",
    "oracle",
    "shapes",
    "sizes",
    "split",
    "spread",
    "transform",
]
