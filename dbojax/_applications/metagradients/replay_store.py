"""Stored states of ``dbo.training``, in host memory or in a directory."""

import collections
import functools
import weakref
from collections.abc import Callable
from typing import NamedTuple

import jax
import numpy as np
from etils import epath
from jax.core import Tracer

from dbojax._applications.metagradients import training_states
from dbojax._checkpoint import listing, store, trees
from dbojax._checkpoint._earlier import formats
from dbojax._helpers import _trees, _warnings
from dbojax._tracing.fingerprint import digest
from dbojax.base import State, Tree

_USED: collections.Counter[epath.Path] = collections.Counter()  # live runs of each part


class Origin(NamedTuple):
    """The directory of a training run, and all that determines its first step."""

    directory: epath.Path
    method: str  # digest of the traced step
    x: Tree
    rows: Tree  # of the first step
    definition: tuple[Callable, Callable, int]  # loss, x -> optimizer, number of steps


def _release(used: list[epath.Path], complete: list[bool]) -> None:
    """Delete the parts of a run, except those that another run needs.

    An interrupted run keeps its parts; its list ``complete`` is empty.
    """
    for path in used:
        _USED[path] -= 1
        if complete and not _USED[path]:
            store.remove(path)


def _read(path: epath.Path) -> list[np.ndarray]:
    part = store.open_part(path)
    return part.read(range(len(part.manifest.pieces)))


def _attempt(path: epath.Path, read: Callable) -> list[np.ndarray] | None:
    """Read what an interrupted run left; None if it is absent or damaged."""
    try:
        return read(path)
    except Exception as error:  # damaged files raise all kinds
        if store.is_failed_read(error):
            raise
        if path.exists():
            message = f"{path} is damaged, and is computed again: {error}"
            _warnings.warn(message)
        return None


@jax.tree_util.register_static
class States:
    """States at the starts of segments.

    The name of a state is a digest of everything that led to it. So an interrupted run
    finds the states that it has computed, and only those.
    """

    def __init__(self, state: State, origin: Origin | None):
        leaves, self.structure = jax.tree.flatten(state)
        self.keys = [_trees.is_key(k) and jax.random.key_impl(k) for k in leaves]
        self.places = [_place(leaf) for leaf in leaves]
        self.like = self.on_host(state)
        self.directory = origin and origin.directory
        self.names, self.old_names = [""], []  # the latter in formats 1 and 2
        if origin:
            self.names = [digest(origin.method, origin.x, state, origin.rows)]
            if formats.has_training_states(origin.directory):
                start = origin.x, state, origin.rows
                self.old_names = [
                    training_states.first_name(*origin.definition, *start)
                ]
        self.readers: dict[int, Callable[[], list[np.ndarray]]] = {}  # by segment
        self.used: list[epath.Path] = []
        self.complete: list[bool] = []  # empty until the run is complete
        weakref.finalize(self, _release, self.used, self.complete)

    def add(self, state: State, rows: Tree, first: int, last: int) -> State | None:
        """Store the state before the steps ``first`` to ``last - 1``.

        Returns:
            The state after these steps, if an interrupted run has stored it.
        """
        number = len(self.names) - 1
        for names in filter(None, (self.names, self.old_names)):
            names.append(digest(names[-1], rows))
        if self.directory is None:
            self.readers[number] = self.on_host(state).copy
            return None
        path = listing.state_path(self.directory, first, self.names[number])
        self.use(path)
        if self.old_names:
            self.use(self.directory / self.old_names[number])
        if number not in self.readers:
            store.remove(path)
            self.directory.mkdir(parents=True, exist_ok=True)
            store.write(path, *trees.snapshot(state, first))
            self.readers[number] = functools.partial(_read, path)
        sources = {listing.state_path(self.directory, last, self.names[-1]): _read}
        if self.old_names:
            read_old = functools.partial(training_states.read_state, like=self.like)
            sources[self.directory / self.old_names[-1]] = read_old
        for path, read in sources.items():
            if (leaves := _attempt(path, read)) is not None:
                self.readers[number + 1] = functools.partial(read, path)
                return self.on_device(leaves)
        return None

    def use(self, path: epath.Path) -> None:
        """Delete a part when this run is complete and no other one needs it."""
        self.used.append(path)
        _USED[path] += 1

    def read(self, number: int) -> State:
        """Return the state before a segment, on the devices."""
        return self.on_device(self.readers[number]())

    def on_host(self, state: State) -> list[np.ndarray]:
        """Return the leaves of a state as NumPy arrays."""
        return [
            np.asarray(jax.random.key_data(leaf) if _trees.is_key(leaf) else leaf)
            for leaf in jax.tree.leaves(state)
        ]

    def on_device(self, leaves: list[np.ndarray]) -> State:
        """Return a state from its leaves, on the devices where the first one was."""
        placed = jax.device_put(leaves, self.places)
        typed = [
            jax.random.wrap_key_data(leaf, impl=impl) if impl else leaf
            for leaf, impl in zip(placed, self.keys, strict=True)
        ]
        return jax.tree.unflatten(self.structure, typed)


def _place(leaf: jax.Array) -> jax.sharding.Sharding | None:
    """Return where an array lies; None if JAX may move it, and for random keys."""
    return leaf.sharding if leaf.committed and not _trees.is_key(leaf) else None


class Progress:
    """The cotangents of a backward pass after its latest segment.

    It does nothing without a directory, or if ``jax.vmap`` traces the cotangents.
    """

    def __init__(self, states: States, start: Tree):
        self.states, self.paths, self.old = states, [], None
        traced = any(isinstance(leaf, Tracer) for leaf in jax.tree.leaves(start))
        if states.directory is None or traced:
            return
        name = digest(states.names[-1], start)
        # One for each number of segments left, so that none is ever overwritten.
        for left in range(len(states.names) - 1):
            self.paths.append(states.directory / f"dbojax-backward-{left}-{name}")
            states.use(self.paths[-1])
        if states.old_names:
            self.old = states.directory / f"{digest(states.old_names[-1], start)}.back"
            states.use(self.old)

    def read(self, left: int, tree: Tree) -> tuple[int, Tree]:
        """Return the segments left and the stored tree; without any, the arguments."""
        stored = None
        for number, path in enumerate(self.paths):
            if (stored := _attempt(path, _read)) is not None:
                left = number
                break
        if stored is None and self.old is not None:
            old = _attempt(self.old, training_states.read_progress)
            left, stored = (left, None) if old is None else (int(old[0]), old[1:])
        if stored is None:
            return left, tree
        like, structure = jax.tree.flatten(tree)
        leaves = jax.device_put(stored, [_place(leaf) for leaf in like])
        return left, jax.tree.unflatten(structure, leaves)

    def write(self, left: int, tree: Tree) -> None:
        """Store the cotangents, then delete those of the segment before."""
        if not self.paths:
            return
        store.remove(self.paths[left])
        store.write(self.paths[left], *trees.snapshot(tree, left))
        for path in self.paths[left + 1 : left + 2]:
            store.remove(path)
