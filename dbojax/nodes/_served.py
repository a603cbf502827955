"""The two forms of a server's state: whole, or with a row for each worker.

On a mesh, each worker may serve one chunk of the entries. What only the server knows
then has a node axis, and row j is valid in the chunk of worker j. Its other entries are
zero, or copies of the valid ones.
"""

from __future__ import annotations

import re

import numpy as np

MOMENTS = "mu", "nu", "nu_max", "trace", "sum_of_squares"  # fields of optax's states
_PATHS = re.compile(rf"\.(server|down)\b|\]\.optimizer\b.*\.({'|'.join(MOMENTS)})\b")


def differ_in_form(path: str, a: tuple[int, ...], b: tuple[int, ...]) -> bool:
    """Return whether these are the shapes of both forms of the leaf at a path."""
    return a != b and (a == b[1:] or b == a[1:]) and bool(_PATHS.search(path))


def merged(rows: np.ndarray) -> np.ndarray:
    """Return the whole form of a leaf."""
    return np.take_along_axis(rows, np.argmax(rows != 0, 0, keepdims=True), 0)[0, ...]
