"""End a process that waits in an exchange for another one, which has left its script.

That one waits in JAX's exit handler for all others, with its links open. All processes
enter our exchanges in the same order, so it tells the coordinator how many it entered.
Whoever waits in a later one will never get an answer.
"""

import atexit
import contextlib
import os
import sys
import threading
from collections.abc import Iterator
from typing import NoReturn

import jax

from dbojax._helpers import _private_jax

GRACE = 10.0  # seconds that a process has to end by itself
_PATIENCE = 5.0  # seconds in one exchange between two questions to the coordinator
_DIRECTORY = "dbojax/left/"
# Without an answer, JAX's own time limits apply.
_NO_COORDINATOR = jax.errors.JaxRuntimeError

_entered: int | None = None  # exchanges since `watch`


def watch() -> None:
    """Start to count exchanges, and report their number when this process exits."""
    global _entered
    _entered = 0
    atexit.register(announce, jax.process_index())  # it runs before JAX's handler


def announce(process: int) -> None:
    """Tell the coordinator that this process enters no further exchange."""
    with contextlib.suppress(_NO_COORDINATOR):
        if client := _private_jax.coordinator():  # unless the script has shut it down
            client.key_value_set(f"{_DIRECTORY}{process}", str(_entered))


@contextlib.contextmanager
def exchange(of_all: bool = True) -> Iterator[None]:
    """Mark code that all processes enter, if ``of_all``, and that waits for them."""
    global _entered
    if _entered is None or not of_all:
        yield
        return
    _entered += 1
    done = threading.Event()
    threading.Thread(target=_guard, args=(_entered, done), daemon=True).start()
    try:
        yield
    except BaseException:  # also an interrupt; it is raised again
        _entered -= 1  # the others may still wait in it
        raise
    finally:
        done.set()


def _guard(number: int, done: threading.Event) -> None:
    while not done.wait(_PATIENCE):
        if gone := _left_before(number):
            print(
                f"dbojax: process {gone[0]} has left its script, and this one waits "
                "for it. Start all processes again to resume from the last checkpoint.",
                file=sys.stderr,
            )
            # This releases the other process, which ends with its own status. On CPUs,
            # the exchange then raises an error.
            threading.Thread(target=jax.distributed.shutdown, daemon=True).start()
            if not done.wait(GRACE):
                fail()


def _left_before(number: int) -> list[str]:
    """Return the processes that have left without entering an exchange."""
    client = _private_jax.coordinator()
    try:
        counts = client.key_value_dir_get(_DIRECTORY) if client else []
    except _NO_COORDINATOR:
        return []
    return [key.rpartition("/")[2] for key, count in counts if int(count) < number]


def fail() -> NoReturn:
    """End this process without JAX's exit handler, which waits for all others."""
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(1)
