"""Claim a directory for one run, and elect the process that writes its history."""

from __future__ import annotations

import contextlib
import os
import platform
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
    token = f"{platform.node()} {secrets.token_hex(8)}"
    with open(directory / NAME, "a+", encoding="utf-8") as file:
        if first:
            busy = f"Another run is writing to {directory}. Use another directory."
            _check.that(_lock(file), busy)
            _sign(file, token)
        token_of_first = gather(token)[0]
        writes = first or (_read(file) != token_of_first and _lock(file))
        if writes and not first:
            _sign(file, token)
        try:
            yield writes
        finally:
            if writes:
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
    """Write the host, since on network file systems a lock may hold on one only."""
    file.seek(0)  # on Windows, only the holder of the lock can read
    host = file.read().rpartition(" ")[0]
    if host not in ("", platform.node()):
        _warnings.warn(
            f"A run on the host {host} wrote to {os.path.dirname(file.name)} and did "
            "not end. Check that it is not running anymore."
        )
    file.truncate(0)
    file.write(token)
    file.flush()
    os.fsync(file.fileno())
