"""Vectors that successive checkpoints share, so that each is written only once.

A file holds some vectors as the rows of a NumPy array, and is named by its checksum. It
is on the disk before a checkpoint names it, never changes, and goes when none names it.
"""

import collections
import contextlib
import io
import re
import secrets
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from etils import epath

from dbojax._checkpoint import paths, store
from dbojax._checkpoint.manifest import checksum

_DIGITS = 15  # of a name, which then fits int64
_FILE = 2**20  # bytes; one row that is still needed keeps its whole file
_ABSENT = None, 0, 0


class Pool:
    """The vectors of a checkpoint directory. They must not be changed in place.

    An index has a file and a row for each entry of some lists, (lists, entries, 2).
    """

    def __init__(self, directory: epath.Path):
        self.directory = directory / "dbojax-vectors"
        # id -> (vector, file, row). Holding the vector keeps its id from being reused.
        self.written: dict[int, tuple[Any, int, int]] = {id(None): _ABSENT}
        names = (path.name for path in paths.children(self.directory))
        self.files = {
            int(n, 16) for n in names if re.fullmatch("[0-9a-f]" * _DIGITS, n)
        }

    def write(self, lists: Sequence[Sequence[Any]]) -> np.ndarray:
        """Write the new ones, and return the index. A list has one shape, or None."""
        for vectors in lists:
            new = [*{id(v): v for v in vectors if id(v) not in self.written}.values()]
            count = max(1, _FILE // max(1, new[0].nbytes)) if new else 1
            for first in range(0, len(new), count):
                self._add(new[first : first + count])
        used = {id(v) for vectors in lists for v in vectors}
        self.written = {i: self.written[i] for i in used} | {id(None): _ABSENT}
        places = [[self.written[id(v)][1:] for v in vectors] for vectors in lists]
        return np.array(places, np.int64)

    def _add(self, vectors: list[Any]) -> None:
        np.save(buffer := io.BytesIO(), np.stack(vectors))
        buffer.write(secrets.token_bytes(8))  # so that equal rows overwrite no file
        self.files.add(file := _number(content := buffer.getvalue()))
        self.directory.mkdir(parents=True, exist_ok=True)
        with store.durable(self._path(file), "wb") as opened:
            opened.write(content)
        self.written |= {id(v): (v, file, row) for row, v in enumerate(vectors)}

    def read(self, index: np.ndarray) -> dict[int, np.ndarray | None]:
        """Return the vectors of one list by position; None for a damaged one."""
        by_file, found = collections.defaultdict(list), {}
        for position in np.flatnonzero(index[:, 0]).tolist():
            by_file[int(index[position, 0])].append(position)
        for file, positions in by_file.items():
            own = {}
            with contextlib.suppress(FileNotFoundError):
                if _number(content := self._path(file).read_bytes()) == file:
                    rows = np.load(io.BytesIO(content))
                    own = {row: rows[row].copy() for row in set(index[positions, 1])}
            self.written |= {id(v): (v, file, row) for row, v in own.items()}
            found |= {position: own.get(index[position, 1]) for position in positions}
        return found

    def keep_only(self, indices: Iterable[np.ndarray]) -> None:
        """Delete the files that none of these indices names."""
        for file in self.files.difference(
            *(i[..., 0].ravel().tolist() for i in indices)
        ):
            store.remove(self._path(file))
            self.files.remove(file)

    def _path(self, file: int) -> epath.Path:
        return self.directory / f"{file:0{_DIGITS}x}"


def _number(content: bytes) -> int:
    return int(checksum(content)[:_DIGITS], 16)
