"""The parts in a directory: their names, and which of them are kept.

dbojax moves or deletes only what this module lists.
"""

import functools
import itertools
import re
from collections.abc import Sequence

import jax
import numpy as np
from etils import epath

from dbojax._checkpoint import paths, store
from dbojax._checkpoint._earlier import formats
from dbojax._checkpoint.manifest import Entry, Manifest
from dbojax._helpers import _warnings

KEPT = 2  # steps, by default
_PART = re.compile(r"dbojax-(save|run)-(\d+)-(\d+)-of-(\d+)(?:\.(\d+))?", re.ASCII)
_STATE = re.compile(r"dbojax-training-(\d+)-[0-9a-f]{64}", re.ASCII)


def entries(directory: epath.Path) -> list[Entry]:
    """Return the committed parts of all formats."""
    children = paths.children(directory)
    listed = (_entry(path, path.name) for path in children)
    committed = [e for e in listed if e and store.is_committed(e.paths[0])]
    return committed + formats.entries(children)


def _entry(path: epath.Path, name: str) -> Entry | None:
    opened = functools.partial(store.open_part, path)
    if match := _STATE.fullmatch(name):
        return Entry("training", int(match[1]), (path,), name, opened)
    if match := _PART.fullmatch(name):
        step, process, processes, serial = (int(n or 0) for n in match.groups()[1:])
        writer = process, processes
        return Entry(match[1], step, (path,), name, opened, writer, serial)
    return None


def state_path(directory: epath.Path, step: int, digest: str) -> epath.Path:
    """Return the path of a state of ``dbo.training``."""
    return directory / f"dbojax-training-{step}-{digest}"


def add(
    directory: epath.Path,
    kind: str,
    manifest: Manifest,
    arrays: Sequence[np.ndarray],
    keep: int = KEPT,
) -> None:
    """Commit the part of this process; only then remove what it supersedes."""
    step, writer = manifest.step, (jax.process_index(), jax.process_count())
    directory.mkdir(parents=True, exist_ok=True)
    _remove_uncommitted(directory, kind, writer)
    before = [
        entry for entry in entries(directory) if entry.kind == kind and entry.paths
    ]
    replaced = [e for e in before if (e.step, e.writer) == (step, writer)]
    serial = 1 + max((entry.serial for entry in replaced), default=-1)
    name = f"dbojax-{kind}-{step}-{writer[0]}-of-{writer[1]}"
    store.write(directory / (f"{name}.{serial}" if serial else name), manifest, arrays)

    others = [e for e in before if e.writer != writer or e.step != step]
    later = [e for e in others if e.step >= step and not _is_peer(e, writer)]
    _set_aside(directory, later, step)
    kept = sorted({step} | {e.step for e in before if e.step < step})[-keep:]
    remove(replaced + [entry for entry in before if entry.step < kept[0]])


def _is_peer(entry: Entry, writer: tuple[int, int]) -> bool:
    """Return whether another process of this job may have written a part just now."""
    other = entry.writer
    return other is not None and other != writer and other[1] == writer[1]


def remove(unwanted: Sequence[Entry]) -> None:
    """Delete parts."""
    for entry in unwanted:
        for path in entry.paths:
            store.remove(path)


def _remove_uncommitted(
    directory: epath.Path, kind: str, writer: tuple[int, int]
) -> None:
    """Delete what killed writers left."""
    for path in paths.children(directory):
        name, temporary, _ = path.name.partition(store.UNCOMMITTED)
        entry = _entry(path, name)
        if entry is None or entry.kind != kind or _is_peer(entry, writer):
            continue
        if temporary or not store.is_committed(path):
            store.remove(path)


def _set_aside(directory: epath.Path, later: list[Entry], step: int) -> None:
    """Move parts to a directory that `restore` can read, and that is never cleaned."""
    moved = [path.relative_to(directory) for entry in later for path in entry.paths]
    if not moved:
        return
    steps = sorted({entry.step for entry in later})
    places = (directory / f"set-aside-{steps[-1]}-{n}" for n in itertools.count(1))

    def is_free(place: epath.Path) -> bool:  # a peer may be moving the same parts there
        return not any((place / n).exists() and (directory / n).exists() for n in moved)

    aside = next(filter(is_free, places))
    for name in moved:
        store.move(directory / name, aside / name)
    _warnings.warn(
        f"Saving step {step} moved the checkpoints of steps {steps} to {aside}. "
        "Restore them from there, or delete them."
    )
