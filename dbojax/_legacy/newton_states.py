"""States of Newton's method from version 0.5.0, in which x kept its first units."""

from __future__ import annotations

from collections.abc import Iterable

_ADDED = {".unit", ".first_error"}  # their initial values hold for such a state


def migrates(saved: Iterable, wanted: Iterable) -> bool:
    """Return whether the names of saved leaves are those of such a state."""
    return ".server.point.x" in saved and set(wanted) == {*saved, *_ADDED}
