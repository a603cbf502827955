"""Checkpoints of rounds, which name each state of a client by a random tag."""

import contextlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from etils import epath

from dbojax._checkpoint import listing, loading, save, store
from dbojax._checkpoint.manifest import Entry, Leaf
from dbojax._systems.rabo.client_side import WithFeedback
from dbojax.base import State

INITIAL = 0  # the tag of `protocol.init_client()`


class Tagged(NamedTuple):
    """A state of a client."""

    tag: int
    state: State
    answer: tuple = ()  # the layout and the bytes of the reply that led to it, if known


class _Kept(NamedTuple):
    """A client's checkpoint before it answers: its state before and after the round."""

    tags: np.ndarray  # (2,)
    states: tuple[State, State]
    answer: tuple = ()  # that of the second state; dbojax 0.11 saved none


def template(like: State) -> _Kept:
    """Return the template of a client's checkpoints."""
    return _Kept(np.full(2, INITIAL, np.int64), (like, like))


def saves(place: epath.Path, name: str = ".tags") -> list[tuple[Entry, np.ndarray]]:
    """Return the checkpoints of a client or a server with one leaf, latest first.

    Damaged ones are left out. A failing disk or bucket raises, since it may recover.
    """
    found = []
    for entry in sorted(listing.entries(place), key=lambda e: (-e.step, -e.serial)):
        try:
            manifest, read = entry.open()
            names = [manifest.leaves[piece.leaf].name for piece in manifest.pieces]
            found.append((entry, read([names.index(name)])[0]))
        except Exception as error:  # damaged files raise all kinds
            if store.is_failed_read(error):
                raise OSError(f"{place} could not be read: {error}") from error
    return found


def loaded(place: epath.Path, entries: Sequence[Entry], like: State) -> _Kept | None:
    """Return the latest usable save; error feedback that it lacks starts at zero."""
    if isinstance(like, WithFeedback):
        with contextlib.suppress(ValueError):  # the save has buffers
            if old := loaded(place, entries, like.own):
                before, after = (like._replace(own=own) for own in old.states)
                return old._replace(states=(before, after))

    def with_answer(saved: Sequence[Leaf]) -> _Kept:
        shapes = [leaf.shape for leaf in saved if leaf.name == ".answer[1]"]
        answer = ("", np.empty(shapes[0], np.uint8)) if shapes else ()
        return template(like)._replace(answer=answer)

    found = loading.load(place, entries, template(like), template=with_answer)
    return found and found[1]


def next_number(place: epath.Path) -> int:
    """Number saves in turn, since a restarted server may repeat a round."""
    return 1 + max((entry.step for entry in listing.entries(place)), default=0)


def latest(place: epath.Path) -> int:
    """Return the tag of the latest request whose result a client has saved."""
    return max((int(pair.max()) for _, pair in saves(place)), default=INITIAL)


def find(place: epath.Path, like: State, tags: Sequence[int]) -> Tagged | None:
    """Return the state of the first tag that has an intact one, if any."""
    listed = saves(place)
    for tag in tags:
        for entry in (entry for entry, pair in listed if tag in pair):
            with contextlib.suppress(ValueError):  # another one may hold it, too
                if kept := loaded(place, [entry], like):
                    state = kept.states[kept.tags.tolist().index(tag)]
                    return Tagged(
                        tag, state, kept.answer if kept.tags[1] == tag else ()
                    )
    return None


def add(
    place: epath.Path, before: Tagged, after: Tagged, needed: Sequence[int]
) -> None:
    """Save a client's states; keep the previous save, and one for each needed tag."""
    number = next_number(place)
    tags = np.array([before.tag, after.tag], np.int64)
    kept = _Kept(tags, (before.state, after.state), after.answer)
    save(place, number, kept, keep=number)
    missing, superseded = set(needed) - {INITIAL}, []
    for age, (entry, pair) in enumerate(saves(place)):
        if age >= 2 and missing.isdisjoint(pair.tolist()):
            superseded.append(entry)
        missing -= set(pair.tolist())
    listing.remove(superseded)
