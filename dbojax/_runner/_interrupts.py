"""Interrupts that wait for the end of a chunk."""

import contextlib
import signal
import sys
import threading
from collections.abc import Iterator
from typing import Any

import jax

from dbojax._runner.history import History
from dbojax.base import State


@contextlib.contextmanager
def deferred(last_step: int) -> Iterator[None]:
    """Raise a first interrupt after the block, and a second one at once.

    A handler of the user stays in place. So does the default one with several
    processes, where a chunk may wait for a process that has ended.
    """
    default, is_due = signal.default_int_handler, False

    def note(*_: Any) -> None:
        nonlocal is_due
        is_due = True
        signal.signal(signal.SIGINT, default)
        with contextlib.suppress(RuntimeError, OSError):  # of a stream that is in use
            advice = "Interrupt again to stop at once, and lose the state."
            print(f"Stopping after step {last_step}. {advice}", file=sys.stderr)

    is_main = threading.current_thread() is threading.main_thread()
    is_alone = is_main and jax.process_count() == 1
    if is_alone and signal.getsignal(signal.SIGINT) is default:
        signal.signal(signal.SIGINT, note)
    try:
        yield
    except KeyboardInterrupt:  # the second one
        is_due = False
        raise
    finally:
        if signal.getsignal(signal.SIGINT) is note:
            signal.signal(signal.SIGINT, default)
        if is_due:
            raise KeyboardInterrupt


def attach(stop: Any, state: State | None, history: History, is_saved: bool) -> None:
    """Give an interrupt the work so far, and a message that says how to continue."""
    if is_saved:
        advice = "Repeat the call to continue from the last checkpoint."
    elif state is None:
        advice = "The state is None, since a chunk was overwriting it."
    else:
        advice = "To continue, pass `stop.state` and `resume=stop.history` to `run`."
    stop.state, stop.history = state, history
    stop.args = (
        f"Stopped after step {len(history)} of {history.num_steps}. This exception has "
        "the `state` and the `history`: catch it, or write `import sys; stop = "
        f"sys.last_value` in the next cell. {advice}",
    )
