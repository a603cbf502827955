"""The side of a worker: make one call as the caller would have made it."""

import contextlib
import gc
import io
import os
import platform
import re
import signal
import threading
import traceback
import warnings
from collections.abc import Callable, Iterator, Mapping
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import jax

from dbojax.base import BiasWarning
from dbojax.bench.engine import parcels
from dbojax.distributed._ray_tasks import spare_accelerators

# ("steps", count), ("stdout", text), ("stderr", text) or ("warning", arguments)
Event = tuple[str, Any]

_OF_HOST = re.compile("platform|device|backend|cache|dump|cpu_|cuda|rocm|pjrt|mock")

_own = threading.local()  # the threads of an executor share nothing
_to_caller: Connection | None = None  # in a process that `enter` has prepared


class Request(NamedTuple):
    """A call of a function, whose first argument takes the steps that it has added."""

    call: bytes
    parcels: Mapping[str, bytes]
    alive: set[str]  # the shared objects that are still needed
    settings: Mapping[str, Any]  # of JAX
    caller: tuple[str, int]  # its host and its process


class Reply(NamedTuple):
    """The result of a call or its error, and the events that were not sent before."""

    result: bytes  # pickled
    # If the result is an error: the file, line and function of its frames. Only the
    # caller has the text of a notebook's cells.
    frames: list[tuple[str, int, str]]
    events: list[Event]


def process() -> tuple[str, int]:
    """Return the host and the number of this process."""
    return platform.node(), os.getpid()


def enter(to_caller: Connection) -> None:
    """Prepare a process of the caller's host, which ends when the caller does."""
    global _to_caller
    _to_caller = to_caller
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the caller ends its workers
    gc.set_threshold(100_000)  # tracing makes many objects; this saves a tenth of it

    def end_with_caller() -> None:
        with contextlib.suppress(EOFError, OSError):
            to_caller.recv()
        os._exit(1)

    threading.Thread(target=end_with_caller, daemon=True).start()


def serve(request: Request) -> Reply:
    """Make a call. An error of this function is one of the worker, not of the call."""
    events: list[Event] = []
    tell = _to_caller.send if _to_caller else events.append
    sending = threading.Lock()  # callbacks print from XLA's threads

    def told(event: Event) -> None:
        with sending:
            tell(event)

    kept = vars(_own).setdefault("kept", {})
    for token in kept.keys() - request.alive:
        del kept[token]
    if is_apart := request.caller != process():
        spare_accelerators()
    try:
        with _settings(request.settings), _captured(told) if is_apart else _NOTHING:
            f, *arguments = parcels.unpack(request.call, request.parcels, kept)
            result = f(lambda steps: told(("steps", steps)), *arguments)
            return Reply(parcels.pack(result)[0], [], events)
    except Exception as error:  # the caller raises it again
        frames: Any = [(*f,)[:3] for f in traceback.extract_tb(error.__traceback__)]
        try:
            parcels.unpack(packed := parcels.pack(error)[0], {}, {})
        except Exception:  # a user's error may fail to unpickle in any way
            packed = parcels.pack(RuntimeError(f"{type(error).__name__}: {error}"))[0]
        return Reply(packed, frames, events)


_NOTHING = contextlib.nullcontext()


@contextlib.contextmanager
def _settings(wanted: Mapping[str, Any]) -> Iterator[None]:
    """Use the caller's settings of JAX; on another host, not those of its hardware."""
    with contextlib.ExitStack() as stack:
        for name, value in jax.config.values.items():
            is_foreign = _to_caller is None and _OF_HOST.search(name)
            if wanted.get(name, value) == value or is_foreign:
                continue
            if callable(block := getattr(jax, name.removeprefix("jax_"), None)):
                stack.enter_context(block(wanted[name]))  # type: ignore[arg-type]
            else:
                jax.config.update(name, wanted[name])
        yield


@contextlib.contextmanager
def _captured(tell: Callable[[Event], Any]) -> Iterator[None]:
    """Turn prints and warnings into events."""

    class Stream(io.TextIOBase):
        def __init__(self, name: str):
            self.kind = name

        def write(self, text: str) -> int:
            tell((self.kind, text))
            return len(text)

    def show(message: Any, category: type, file: str, line: int, *_: Any) -> None:
        modules = "builtins", BiasWarning.__module__  # which the caller can import
        known = next(c for c in category.__mro__ if c.__module__ in modules)
        tell(("warning", (str(message), known, file, line)))

    streams: Any = Stream("stdout"), Stream("stderr")
    with (
        contextlib.redirect_stdout(streams[0]),
        contextlib.redirect_stderr(streams[1]),
        warnings.catch_warnings(action="default"),  # the caller's filters decide
    ):
        warnings.showwarning = show
        yield
