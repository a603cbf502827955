"""The other forms in which one of our states may have been saved.

Earlier versions had other fields. And where each worker serves a chunk, what only the
server knows has a row for each worker. Row j is valid in the chunk of worker j, and its
other entries are zeros or copies of the valid ones.

Only the template says where our states are. A user's own arrays must match exactly.
"""

import functools
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import jax
import numpy as np

from dbojax._checkpoint._earlier import (
    newton_states,
    personal_states,
    plus_states,
    tuples,
)
from dbojax._helpers import _check
from dbojax.base import Calls, Traffic, Tree
from dbojax.channels._codec import ServerState

_KEY = re.compile(r"\.([^.\[]+)|\['(.*?)'\]|\[<flat index (\d+)>\]|\[(.*?)\]")


def path_of(name: str) -> str:
    """Turn ``.a['b'][0]`` into ``a/b/0/``, which all serializers agree on."""
    return "".join("".join(key).replace("/", "\\/") + "/" for key in _KEY.findall(name))


def _nodes(node: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    yield path, node
    for keys, child in jax.tree.leaves_with_path(node, lambda a: a is not node):
        if keys:
            yield from _nodes(child, path + path_of(jax.tree_util.keystr(keys)))


def as_saved(like: Tree, saved: Collection[str]) -> Tree:
    """Return a template without the velocities of C²DFB+ that these names lack."""

    def is_ours(node: Any) -> bool:
        return hasattr(type(node), "without_velocity")

    def fitted(keys: Any, node: Any) -> Any:
        velocity = path_of(jax.tree_util.keystr(keys)) + "velocity/"
        is_kept = not is_ours(node) or any(
            path_of(n).startswith(velocity) for n in saved
        )
        return node if is_kept else node.without_velocity()

    if not any(map(is_ours, jax.tree.leaves(like, is_ours))):
        return like
    found = jax.tree.map_with_path(fitted, like, is_leaf=is_ours)
    return like if jax.tree.structure(found) == jax.tree.structure(like) else found


class Forms:
    """The differences between a template and a saved tree that can be bridged."""

    def __init__(self, like: Tree):
        self.like = like

    @functools.cached_property
    def nodes(self) -> dict[str, Any]:
        """The subtrees of the template by path."""
        return dict(_nodes(self.like))

    def states(self, *fields: str) -> list[str]:
        """Return the paths of our states that have all these fields.

        ``nnx.state`` and state dicts turn our types into mappings, so ``fields`` must
        spell out enough of a state's nested structure to identify it.
        """
        return [
            path
            for path, node in self.nodes.items()
            if isinstance(node, Mapping) or type(node).__module__.startswith("dbojax.")
            if all(f"{path}{field}/" in self.nodes for field in fields)
        ]

    def unmatched(self, saved: Collection[str], wanted: Collection[str]) -> set[str]:
        """Return the names of retired leaves, and of those that start afresh."""
        gone, new = set(saved) - set(wanted), set(wanted) - set(saved)
        if not gone | new:
            return set()
        paths = set(map(path_of, saved))
        retired, added = plus_states.changes(self.states, paths)
        # Gossip is right with any velocities that sum to zero, also with none.
        velocities = [f"{path}velocity/" for path in self.states("monitor", "gammas")]
        retired, added = retired + velocities, added + velocities
        added += newton_states.added(self.states)
        added += max(tuples.lacking(self.states), key=len)
        # flax writes these constants, which are no leaves.
        retired += [p for p, a in self.nodes.items() if isinstance(a, Traffic | Calls)]
        roots = personal_states.converted(self.states, paths)
        dropped = [root + field for root in roots for field in personal_states.DROPPED]
        dropped += self._stale_broadcasts(paths)
        changes = (gone, retired), (new, added), ({*saved, *wanted}, dropped)
        return {
            name
            for names, prefixes in changes
            for name in names
            if path_of(name).startswith(tuple(prefixes))
        }

    def _stale_broadcasts(self, saved: Collection[str]) -> list[str]:
        """Return a server's last messages that were not yet scaled, or not rotated."""
        return [
            path
            for gained, other in (("exponents", "inner"), ("seed", "words"))
            for path in self.states(gained, other)
            if path.startswith("state/broadcast/") and f"{path}{gained}/" not in saved
        ]

    def is_widened(self, name: str, saved: str) -> bool:
        """Return whether a leaf of this saved dtype is now a tracker in float32."""
        return saved in ("bfloat16", "float16") and path_of(name).startswith(
            self._trackers
        )

    @functools.cached_property
    def _trackers(self) -> tuple[str, ...]:
        owners = self.states("tracker", "direction", "optimizer")
        return tuple(a + b for a in owners for b in ("tracker/", "tracker_channel/"))

    def gained(self, names: Collection[str], count: int) -> set[str]:
        """Return the names that a save of so many unnamed leaves lacks."""
        for lacking in tuples.lacking(self.states):
            new = {name for name in names if path_of(name).startswith(lacking)}
            if len(names) - len(new) == count:
                return new
        return set()

    def averaged(self, saved: Collection[str]) -> dict[str, int]:
        """Return the node axis of each saved leaf whose nodes must become equal."""
        paths = {path_of(name): name for name in saved}
        return {
            name: np.ndim(self.nodes[f"{root}step/"])  # seeds and sweeps come first
            for root in personal_states.converted(self.states, paths)
            for field in personal_states.AVERAGED
            for path, name in paths.items()
            if path.startswith(root + field)
        }

    @functools.cached_property
    def _served(self) -> tuple[str, ...]:
        """The subtrees that may have rows."""
        channels = [p for p, a in self.nodes.items() if isinstance(a, ServerState)]
        # As a mapping, a channel's state is known only by the state around it.
        for path in self.states("key", "skipped", "channel/workers"):
            channels += [f"{path}channel/"]
        for path in self.states("x", "y", "z", "memory", "strategies", "step"):
            own = [f"{path}strategies/{name}/" for name in ("x", "y", "z", "values")]
            channels += own + [f"{strategy}channel/" for strategy in own]
        adam = self.states("exchange/key", "exchange/skipped", "exchange/channel/down")
        return (
            *(f"{path}optimizer/" for path in adam),
            *(f"{path}at_server/" for path in self.states("at_server", "channel/down")),
            *(path + field for path in channels for field in ("server/", "down/")),
        )

    def differ_in_rows(self, name: str, a: tuple[int, ...], b: tuple[int, ...]) -> bool:
        """Return whether these are the shapes of a leaf with and without rows."""
        by_one_axis = a != b and (a == b[1:] or b == a[1:])
        return by_one_axis and path_of(name).startswith(self._served)


def merged(name: str, rows: np.ndarray) -> np.ndarray:
    """Return the whole of a leaf that has rows."""
    whole = np.take_along_axis(rows, np.argmax(rows != 0, 0, keepdims=True), 0)[0, ...]
    _check.that(
        all(((row == 0) | (row == whole) | np.isnan(whole)).all() for row in rows),
        f"The saved rows of `{name}` are not the chunks of one array. Build the same "
        "model and optimizer.",
    )
    return whole
