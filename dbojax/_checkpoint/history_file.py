"""The ``history.csv`` of a run, to which each checkpoint refers by length and hash."""

import hashlib
import io
import os
import tempfile
from typing import Any

import numpy as np
from etils import epath

from dbojax._checkpoint import paths, store
from dbojax._checkpoint.manifest import checksum


class HistoryFile:
    """A file that grows by the rows of each chunk."""

    def __init__(self, path: epath.Path):
        self.path, self.size, self.hash = path, 0, hashlib.sha256()

    def content(self, notes: dict[str, Any]) -> bytes | None:
        """Return the file as it was at a checkpoint; None if it has changed."""
        if "rows" not in notes or not paths.exists(self.path):
            return None
        with self.path.open("rb") as file:
            content = file.read(notes["bytes"])
        return content if checksum(content) == notes["rows"] else None

    def reset(self, content: bytes) -> None:
        """Go back to an earlier content, since later steps will be repeated."""
        self.size, self.hash = len(content), hashlib.sha256(content)
        if not paths.is_remote(self.path) and self.content(self.notes()) is not None:
            os.truncate(self.path, self.size)  # a kill now loses nothing
        else:
            self.path.write_bytes(content)

    def append(self, history: Any, first: int) -> None:
        """Add the rows from ``first`` on; 0 begins the file with its header."""
        with tempfile.TemporaryDirectory() as directory:
            history.to_csv(text := epath.Path(directory, "rows.csv"), first)
            rows = text.read_bytes()
        if first and paths.is_remote(self.path):  # objects can only be replaced
            self.path.write_bytes(self.path.read_bytes() + rows)
        else:
            with store.durable(self.path, "ab" if first else "wb") as file:
                file.write(rows)
        self.size += len(rows)
        self.hash.update(rows)

    def notes(self) -> dict[str, Any]:
        """Return what a checkpoint records of the file."""
        return {"bytes": self.size, "rows": self.hash.hexdigest()}


def parse(content: bytes, steps: int, columns: dict[str, Any]) -> dict[str, np.ndarray]:
    """Return the columns of a history, in little more memory than they need."""
    kinds = [
        (f"f{i}", "U5" if kind == "bool" else kind, tuple(shape))
        for i, (kind, shape) in enumerate(columns.values())
    ]
    header = content.count(b"\n") - steps  # a name may hold line breaks
    table = np.loadtxt(
        io.BytesIO(content),
        kinds,
        None,
        ",",
        skiprows=header,
        ndmin=1,
        encoding="utf-8",
    )
    return {
        name: table[field] == "True" if kind == "U5" else table[field]
        for name, (field, kind, _) in zip(columns, kinds, strict=True)
    }
