"""The description of a part: what one process saved at one step."""

import hashlib
import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from etils import epath

FORMAT = 3
PYTHON = "python"  # the dtype of a number or a string in `Manifest.values`

Box = tuple[tuple[int, int], ...]  # start and stop along each axis
Rows = range | np.ndarray  # all rows of an array, or the indices of some


class Leaf(NamedTuple):
    """A leaf of the saved tree, over all processes."""

    name: str | None  # its path; format 2 of `dbo.save` has positions only
    dtype: str
    shape: tuple[int, ...]


class Piece(NamedTuple):
    """A block of an array."""

    leaf: int  # position in `Manifest.leaves`
    box: Box
    checksum: str = ""  # earlier formats check their data while they read them


class Manifest(NamedTuple):
    """The contents of a part."""

    step: int
    process: int
    group: str  # equal in the parts of one save, and tells them from other runs
    leaves: tuple[Leaf, ...]
    pieces: tuple[Piece, ...]
    values: dict[str, Any]  # Python numbers and strings, by name
    notes: dict[str, Any]  # whatever the writer needs to resume

    def dumps(self) -> str:
        """Return JSON with a checksum."""
        fields = self._asdict() | {"format": FORMAT}
        return json.dumps(fields | {"checksum": checksum(json.dumps(fields).encode())})

    @classmethod
    def loads(cls, text: str) -> Manifest:
        """Parse and verify the result of `dumps`."""
        fields = json.loads(text)
        if fields.pop("checksum") != checksum(json.dumps(fields).encode()):
            raise ValueError("The manifest does not match its checksum.")
        if (version := fields.pop("format")) != FORMAT:
            raise ValueError(f"Format {version} needs a later version of dbojax.")
        leaves = (
            Leaf(n, dtype, tuple(shape)) for n, dtype, shape in fields.pop("leaves")
        )
        pieces = (
            Piece(leaf, tuple(map(tuple, box)), digest)
            for leaf, box, digest in fields.pop("pieces")
        )
        return cls(**fields, leaves=tuple(leaves), pieces=tuple(pieces))


class Part(NamedTuple):
    """A part whose manifest was read."""

    manifest: Manifest
    # Positions in `manifest.pieces` -> their arrays. Raises if they are damaged.
    read: Callable[[Sequence[int]], list[np.ndarray]]


class Entry(NamedTuple):
    """A part in the listing of a directory."""

    kind: str  # its writer: "save", "run" or "training"
    step: int
    paths: tuple[epath.Path, ...]  # what dbojax may move or delete; maybe nothing
    label: str  # its name in messages
    open: Callable[[], Part]  # raises if the part is damaged
    writer: tuple[int, int] | None = None  # process, and number of processes
    serial: int = -1  # counts the parts that one writer saved at this step


def checksum(content: bytes | np.ndarray) -> str:
    """Return the SHA-256 of bytes, or of the entries of an array."""
    data = content if isinstance(content, bytes) else as_bytes(content).data
    return hashlib.sha256(data).hexdigest()


def as_bytes(array: np.ndarray) -> np.ndarray:
    """Return the entries of an array as a vector of bytes, without a needless copy."""
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8)


def as_block(data: np.ndarray, leaf: Leaf, box: Box) -> np.ndarray:
    """Undo `as_bytes` for a piece of a leaf."""
    shape = [stop - start for start, stop in box]
    return as_bytes(data).view(jnp.dtype(leaf.dtype)).reshape(shape)


def whole(shape: Sequence[int]) -> Box:
    """Return the box of a whole array."""
    return tuple((0, length) for length in shape)
