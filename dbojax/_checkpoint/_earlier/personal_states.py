"""Continue from the states that ``personal(hyper=...)`` had up to dbojax 0.14.

It used gradient tracking also over a server, where it now averages the directions. The
trackers are dropped. The channel starts afresh, since it had carried x
itself. Each node had its own x and optimizer state, which become their means.
"""

from collections.abc import Collection

import jax.numpy as jnp
import numpy as np

from dbojax._checkpoint._earlier.plus_states import States

_OF_X = "strategies/x/"
DROPPED = tuple(
    f"{_OF_X}{field}/"
    for field in ("tracker", "direction", "channel", "tracker_channel")
)
AVERAGED = "x/", f"{_OF_X}optimizer/"


def _untracked(states: States) -> list[str]:
    """Return the paths of the states with an estimator, a server and no tracker."""
    tracking, servers = states(f"{_OF_X}tracker"), states("workers", "server", "down")
    return [
        root
        for root in states("x", "y", "step", "memory/distance", f"{_OF_X}optimizer")
        if root not in tracking
        if any(path.startswith(f"{root}{_OF_X}channel/") for path in servers)
    ]


def converted(states: States, saved: Collection[str]) -> list[str]:
    """Return the paths of the states that have a tracker only in ``saved``."""
    trackers = [path for path in saved if f"{_OF_X}tracker/" in path]
    if not trackers:
        return []
    return [
        root
        for root in _untracked(states)
        if any(path.startswith(root + _OF_X) for path in trackers)
    ]


def with_trackers(states: States, paths: list[str]) -> list[str]:
    """Return the paths of all leaves in 0.10, in order, given those of today."""
    paths = list(paths)

    def under(*prefixes: str) -> list[int]:
        return [i for i, path in enumerate(paths) if path.startswith(prefixes)]

    for root in _untracked(states):
        # All arrays before the optimizer's are dropped, so only their number matters.
        count = 2 * len(under(f"{root}x/")) + len(under(f"{root}{_OF_X}channel/"))
        i = under(f"{root}strategies/", f"{root}step/")[0]
        paths[i:i] = [f"{root}{_OF_X}tracker/{n}/" for n in range(count)]
    return paths


def averaged(leaf: np.ndarray, axis: int) -> np.ndarray:
    """Give each node the mean of all, or the counter or key of the first."""
    if jnp.issubdtype(leaf.dtype, jnp.floating):
        one = leaf.mean(axis, np.float64, keepdims=True).astype(leaf.dtype)
    else:
        one = leaf.take([0], axis)
    return np.broadcast_to(one, leaf.shape)
