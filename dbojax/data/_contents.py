"""The contents of a user's files, as a reader returns them."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from dbojax.data.formats import Labeled


class Contents(NamedTuple):
    """Training and test samples, before their classes and clients are numbered."""

    parts: list[Labeled]  # training samples, and any test samples
    notes: Sequence[str] = ()  # on what was filled in, left out or guessed
    clients: Sequence[np.ndarray] = ()  # of each sample, for the parts that tell
    roles: Mapping[str, str] = {}  # of the columns of a table
    label_type: str | None = None  # if the reader decided it
    spellings: Mapping[float, str] = {}  # of a table's classes that are numbers
    origin: Any = None  # of a table's training samples
    files: Sequence[tuple[str, int]] = ()  # name and number of samples, in their order


def listed(names: Iterable[object], most: int = 8) -> str:
    """Join the first names, and count the others."""
    words = list(map(str, names))
    more = f" and {len(words) - most} more" * (len(words) > most)
    return ", ".join(words[:most]) + more


def coded(values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the sorted distinct values, and the number of each given one.

    The cells of tables are Python's strings. They are sorted regardless of case.
    """
    if values.dtype != object:
        return np.unique(values, return_inverse=True)
    names = sorted(set(values), key=str.casefold)
    numbers = {name: number for number, name in enumerate(names)}
    return np.array(names, object), np.fromiter(map(numbers.get, values), int)
