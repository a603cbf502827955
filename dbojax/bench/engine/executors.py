"""The places where calls run: loky's processes, or an executor of the user's.

Each process has an executor of its own. So a row's runs can return to the process that
compiled them, and the death of one worker ends no other run.
"""

import atexit
import contextlib
import os
import signal
import sys
import time
from collections.abc import Iterator
from concurrent.futures import Executor, Future
from typing import Any

import jax

from dbojax._helpers import _private_jax
from dbojax.bench.engine import layout, parcels, serving

STALLED = 180.0  # seconds without a step or the processor, after which a worker is dead
_IDLE = 300  # seconds after which an unused process ends
_BUSY = 0.01  # share of the time in which a working process has the processor


class Worker:
    """A place for one call at a time, on any executor."""

    is_one_process = False  # whether a call finds what the one before has compiled

    def __init__(self, executor: Executor, sent: set[str] | None = None):
        self.executor = executor
        self.sent = set() if sent is None else sent  # tokens of the parcels

    def request(self, *call: Any) -> serving.Request:
        """Pickle a function and its arguments, with the present settings of JAX."""
        data, new = parcels.pack(call, self.sent)
        if self.is_one_process or getattr(self.executor, "reuses_processes", True):
            self.sent |= new.keys()
        settings = jax.config.values | {"jax_default_device": None}
        return serving.Request(data, new, parcels.alive(), settings, serving.process())

    def submit(self, request: serving.Request) -> Future[serving.Reply]:
        """Start a call."""
        return self.executor.submit(serving.serve, request)

    def events(self) -> Iterator[serving.Event]:
        """Yield the events that the present call has sent so far."""
        return iter(())

    def is_stalled(self) -> bool:
        """Return whether the present call has stopped for good."""
        return False

    def reset(self) -> None:
        """Forget what the worker holds, and end its process if that is ours."""
        self.sent.clear()


class Process(Worker):
    """A process of this host. A call starts it, also after a reset."""

    is_one_process = True

    def __init__(self, variables: dict[str, str]):
        self.variables, self.sent = variables, set()
        self._pool: Any = None
        self._active = 0.0, 0.0  # the last sign of life, and the processor time then

    @property
    def has_started(self) -> bool:
        """True if it holds the descriptors of a process."""
        return self._pool is not None

    def submit(self, request: serving.Request) -> Future[serving.Reply]:
        """Start a call."""
        from loky import BrokenProcessPool

        if self._pool is not None:
            self._active = time.monotonic(), self._processor_seconds()
            with contextlib.suppress(BrokenProcessPool), _without_interrupts():
                return self._pool.submit(serving.serve, request)
            self.reset()  # it died between two calls
        self._start()
        return self.submit(request)

    def _start(self) -> None:
        from loky import ProcessPoolExecutor
        from loky.backend import get_context

        self._pipe, self._other_end = get_context().Pipe()
        self._pool = ProcessPoolExecutor(
            1,
            timeout=_IDLE,
            initializer=serving.enter,
            initargs=(self._other_end,),
            # loky would take compiled programs for a leak, and replace the process.
            env=self.variables | {"LOKY_MAX_MEMORY_LEAK_SIZE": "1e18"},
        )

    def events(self) -> Iterator[serving.Event]:
        """Yield the events that the present call has sent so far."""
        while self._pool and self._pipe.poll():
            self._active = time.monotonic(), self._active[1]
            yield self._pipe.recv()

    def is_stalled(self) -> bool:
        """Return whether the process has neither reported nor computed for minutes."""
        (since, before), now = self._active, time.monotonic()
        if (used := self._processor_seconds()) - before > _BUSY * STALLED:
            self._active = now, used
            return False
        return now - since > STALLED

    def _processor_seconds(self) -> float:
        import psutil

        if (pids := getattr(self._pool, "_processes", None)) is None:  # private in loky
            return time.monotonic()  # as if it always computed
        total = 0.0
        for pid in list(pids):
            with contextlib.suppress(psutil.Error):
                total += sum(psutil.Process(pid).cpu_times()[:4])
        return total

    def reset(self) -> None:
        """End the process."""
        self.sent.clear()
        if self._pool is not None:
            self._pool.shutdown(kill_workers=True)
            self._pipe.close()
            self._other_end.close()
            self._pool = None


@contextlib.contextmanager
def _without_interrupts() -> Iterator[None]:
    """Defer Ctrl-C. A process that starts meanwhile never gets one."""
    if not hasattr(signal, "pthread_sigmask"):
        yield
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


_unused: list[Process] = []
_started_with: Any = None  # what the unused processes have inherited


@contextlib.contextmanager
def processes(count: int) -> Iterator[list[Process]]:
    """Lend at most so many processes. Those of earlier calls serve again."""
    global _started_with
    variables = {}
    if layout.cores() < 2 * count:
        threads = "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", _private_jax.THREADS
        variables = {name: "1" for name in threads if name not in os.environ}
    inherited = dict(os.environ), os.getcwd(), list(sys.path), variables
    if inherited != _started_with:
        _end_unused()
        _started_with = inherited
    count = min(count, len(_unused) + layout.workers_in_memory())
    _unused.sort(key=lambda each: not each.has_started)
    started = sum(each.has_started for each in _unused[:count])
    count = started + layout.workers_with_files(count - started)
    lent = [_unused.pop(0) if _unused else Process(variables) for _ in range(count)]
    try:
        yield lent
    finally:
        _unused[:0] = lent


@atexit.register
def _end_unused() -> None:
    while _unused:
        _unused.pop().reset()
