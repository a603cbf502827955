"""Give calls to workers, wait for them, and repeat those whose worker has failed."""

import concurrent.futures as futures
import dataclasses
import signal
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from dbojax._helpers import _warnings
from dbojax.bench.engine import parcels, serving
from dbojax.bench.engine.executors import Worker
from dbojax.bench.engine.training import lacks_memory

_POLL = 0.25  # seconds; on Windows, Ctrl-C does not end a wait


@dataclasses.dataclass(eq=False)
class Call:
    """A call of ``f(advance, *arguments)``, and after it has ended, its result."""

    make: Callable[[], tuple]  # returns the function and its arguments
    context: Callable[[], Any]  # the settings of JAX
    advance: Callable[[int], Any]
    title: str  # of its row
    result: Any = None
    error: BaseException | None = None  # that the function has raised in a worker
    lost: str = ""  # the cause, if the last of its workers has failed
    failures: int = 0
    began: float = 0.0
    company: int = 1  # the number of workers when it began

    def here(self) -> None:
        """Make the call in this process."""
        with self.context(), _warnings.about(self.title):
            f, *arguments = self.make()
            self.result, self.error, self.company = f(self.advance, *arguments), None, 1


class WorkerTraceback(Exception):
    """The traceback of an error in a worker."""


class Unsendable(Exception):
    """A call cannot be pickled."""


class Dispatcher:
    """Workers with their calls. Leaving its ``with`` block ends unfinished calls."""

    def __init__(self, workers: Sequence[Worker]):
        self.workers = list(workers)
        self.busy: dict[Worker, tuple[Call, futures.Future]] = {}
        self._repeats: list[Call] = []
        self._most = len(workers)  # that the memory holds
        self._warned: dict = {}

    def __enter__(self) -> Dispatcher:
        return self

    def __exit__(self, *error: object) -> None:
        for worker, (_, future) in self.busy.items():
            if not worker.is_one_process:
                future.cancel()
            worker.reset()
        self.busy.clear()

    @property
    def is_waiting(self) -> bool:
        """True if a call has begun and not ended."""
        return bool(self.busy or self._repeats)

    def idle(self) -> list[Worker]:
        """Return the workers without a call, after the repeats have got theirs."""
        for worker in [each for each in self.workers if each not in self.busy]:
            if len(self.workers) > self._most:
                self.workers.remove(worker)
                worker.reset()
            elif self._repeats:
                self.start(worker, self._repeats.pop(0))
        return [each for each in self.workers if each not in self.busy]

    def start(self, worker: Worker, call: Call) -> None:
        """Give a call to an idle worker."""
        with call.context():
            made = call.make()
            try:
                request = worker.request(*made)
            except Exception as error:  # a user's object may refuse pickling in any way
                raise Unsendable(error) from error
        call.began, call.company = time.monotonic(), len(self.workers)
        self.busy[worker] = call, worker.submit(request)

    def ended(self) -> Iterator[Call]:
        """Wait a moment, and yield the calls that have ended."""
        running = [future for _, future in self.busy.values()]
        futures.wait(running, _POLL, futures.FIRST_COMPLETED)
        for worker, (call, future) in list(self.busy.items()):
            is_done = future.done()
            if not (is_done and future.exception()):  # a dying one may have sent half
                self._show(call, worker.events())
            if is_done or worker.is_stalled():
                del self.busy[worker]
                if self._has_ended(worker, call, future):
                    yield call

    def _has_ended(self, worker: Worker, call: Call, future: futures.Future) -> bool:
        """Read the reply of a worker. Return False if the call is repeated."""
        if not future.done():
            return self._failed(worker, call, "it stopped computing", False)
        if error := future.exception():
            return self._failed(worker, call, str(error), _may_lack_memory(error))
        reply: serving.Reply = future.result()
        self._show(call, iter(reply.events))
        result = parcels.unpack(reply.result, {}, {})
        if not reply.frames:
            call.result = result
        elif isinstance(result, parcels.Missing):
            worker.sent.clear()
            self.start(worker, call)
            return False
        elif lacks_memory(result) and call.company > 1:
            return self._failed(worker, call, str(result), True)
        else:
            call.error = result
            lines = traceback.format_list([(a, b, c, None) for a, b, c in reply.frames])
            result.__cause__ = WorkerTraceback("".join(["\n", *lines]))
        return True

    def _failed(self, worker: Worker, call: Call, cause: str, is_memory: bool) -> bool:
        """Repeat a call once; for lack of memory, until it has had a host to itself."""
        worker.reset()
        call.failures += 1
        can_shrink = is_memory and worker.is_one_process and call.company > 1
        if can_shrink:
            self._most = min(self._most, call.company // 2)
        if call.failures > 1 and not can_shrink:
            call.lost = cause
            return True
        self._repeats.append(call)
        return False

    def _show(self, call: Call, events: Iterator[serving.Event]) -> None:
        for kind, value in events:
            if kind == "steps":
                call.advance(value)
            elif kind == "warning" and issubclass(value[1], UserWarning):
                with _warnings.about(call.title):
                    _warnings.warn(*value[:2])
            elif kind == "warning":  # filters hide a library's deprecations by module
                warnings.warn_explicit(*value, registry=self._warned)
            else:
                getattr(sys, kind).write(value)


def _may_lack_memory(error: BaseException) -> bool:
    """Return whether a worker has ended as it does when the memory is exhausted."""
    if not hasattr(signal, "SIGKILL") and isinstance(error, futures.BrokenExecutor):
        return True  # on Windows, loky reports no cause
    is_killed = "SIGKILL" in str(error) or "OutOfMemory" in type(error).__name__
    return is_killed or lacks_memory(error)
