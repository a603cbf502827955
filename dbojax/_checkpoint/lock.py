"""Claim a directory for one run, and elect the process that writes its history."""

import contextlib
import os
import secrets
from collections.abc import Iterator
from typing import IO

import filelock
import jax
from etils import epath

from dbojax._checkpoint import paths
from dbojax._helpers import _check, _warnings
from dbojax.nodes._sites import gather

NAME = "dbojax.lock"  # stays after the run, and marks `history.csv` as ours


@contextlib.contextmanager
def claimed(directory: epath.Path) -> Iterator[bool]:
    """Yield whether this process is the one among those that see the directory."""
    first = jax.process_index() == 0
    if paths.is_remote(directory):
        if first:
            (directory / NAME).touch()
        yield first
        return
    token = secrets.token_hex(8)
    with open(directory / NAME, "a", encoding="utf-8") as file:
        if first:
            busy = f"Another run is writing to {directory}. Use another directory."
            _check.that(_lock(file), busy)
            _sign(file, token)
        # On a network file system, a lock may hold on one host only. So the token tells
        # the others whether they share the first one's directory.
        token_of_first = gather(token)[0]
        try:
            yield first or (_read(file) != token_of_first and _lock(file))
        finally:
            if first:
                file.truncate(0)


def _lock(file: IO[str]) -> bool:
    """Lock a file; return False if another process has."""
    try:
        return filelock.lock_descriptor(file.fileno(), blocking=False)
    except OSError:
        message = f"{file.name} cannot be locked. Start only one run there at a time."
        _warnings.warn(message)
        return True


def _read(file: IO[str]) -> str:
    with open(file.name, encoding="utf-8") as again:  # NFS refreshes a file on opening
        return again.read()


def _sign(file: IO[str], token: str) -> None:
    file.truncate(0)
    file.write(token)
    file.flush()
    os.fsync(file.fileno())
