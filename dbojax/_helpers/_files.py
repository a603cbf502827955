"""Locks on files."""

from __future__ import annotations

import importlib
from typing import IO


def lock(file: IO) -> bool | None:
    """Take a lock that ends with the process.

    Returns False if another one has it, and None if the system cannot lock this file.
    """
    try:
        import fcntl

        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except (ImportError, OSError):
        return None
    return True


def lock_on_windows(file: IO) -> bool | None:
    """Take a lock like `lock`, for a file that is not renamed while it is open."""
    msvcrt = importlib.import_module("msvcrt")  # type checkers on Linux lack its names
    file.seek(2**30)  # beyond the end, since nobody else can read a locked byte
    try:
        msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
    except OSError as error:
        return False if isinstance(error, PermissionError) else None
    return True
