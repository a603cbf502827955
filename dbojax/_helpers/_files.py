"""Locks on files."""

from __future__ import annotations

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
