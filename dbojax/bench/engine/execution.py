"""The loop that takes runs from the rows, has them computed, and stores them."""

import collections
import dataclasses
import functools
import sys
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import jax
import numpy as np

from dbojax._helpers import _text, _trees
from dbojax.bench.engine import batches
from dbojax.bench.engine.dispatch import Call, Dispatcher, Unsendable
from dbojax.bench.engine.executors import Worker
from dbojax.bench.engine.instances import Instance, Run
from dbojax.bench.engine.store import Store
from dbojax.bench.engine.training import Trained, Trainer

_TRACES = 32  # rows whose traces are kept from their check; the others trace again
_SETUP = 20.0  # seconds to trace and compile a row, until that is measured

Wanted = tuple[int, Mapping[str, Any]]  # a seed, and the hyperparameters


class Finished(NamedTuple):
    """A run, computed or from the store."""

    trained: Trained
    environment: Mapping[str, str]
    shared: bool  # whether other runs were computed at the same time


class Tasks(Protocol):
    """The tasks of the seeds of one or several tables."""

    def instance(self, seed: int) -> Instance:
        """Return the task of a seed."""
        ...

    def release(self) -> None:
        """Drop the tasks that are kept."""


@dataclasses.dataclass(eq=False)
class Row:
    """A method of one table."""

    title: str
    trainer: Trainer
    tasks: Tasks
    context: Callable[[], Any]  # the settings of JAX
    width: int  # most runs in a batch
    example: Wanted  # a run that stands for all in the check
    # Yields the runs that it needs next, is sent them, and returns the row's result.
    needs: Generator[Sequence[Wanted], list[Finished], Any]
    runs: int  # that it expects, with those of its tuning
    expected: int  # steps of all its runs
    group: str  # of its runs in the store
    code: Any  # digests of a user's files
    result: Any = None


@dataclasses.dataclass(eq=False)
class _Progress:
    """The state of a row."""

    row: Row
    is_local: bool = False  # whether it runs in the calling process
    stored: set[str] | None = None  # None until it has begun
    wanted: Sequence[Wanted] = ()
    found: dict[int, Finished] = dataclasses.field(default_factory=dict)
    waiting: list[range] = dataclasses.field(default_factory=list)  # batches of wanted
    width: int = 1
    steps: int = 0


class Engine:
    """Computes each run of a benchmark once, and stores it as soon as it ends.

    Without workers, all runs are computed in this process, row by row.
    """

    def __init__(self, rows: Sequence[Row], store: Store, dispatcher: Dispatcher):
        self.store, self.dispatcher = store, dispatcher
        self.computed = self.reused = 0
        self._open = [_Progress(row, not dispatcher.workers) for row in rows]
        self._calls: dict[Call, tuple[_Progress, range]] = {}
        self._lost: list[str] = []
        self._traced: dict[Trainer, Worker] = {}
        self._compiled: dict[Trainer, set[Worker]] = collections.defaultdict(set)
        self._seconds: dict[Trainer, tuple[float, float]] = {}  # of its setup; of a run
        self._bar: Any = None
        self._compiling: dict[_Progress, str] = {}  # rows before their first step

    def check(self) -> None:
        """Trace each row, and raise the error of one whose parts do not fit together.

        A row that works only in this process, e.g. since it cannot be pickled, stays.
        """
        calls, unchecked, last = {}, list(self._open), {}
        kept = set(self._open[:_TRACES])
        while unchecked or self.dispatcher.is_waiting:
            for worker in self._idle():
                if not unchecked:
                    break
                # The rows of a table share the executables of their batches and scores.
                own = self._nearest(unchecked, worker, last)
                unchecked.remove(own)
                make = functools.partial(_check, own.row, own in kept)
                call = Call(make, own.row.context, lambda steps: None, own.row.title)
                last[worker] = own.row.tasks
                calls[call] = own
                if worker is not None:
                    self._traced[own.row.trainer] = worker
                if not self._start(worker, own, call):
                    self._check_here(own, call)
            for call in self.dispatcher.ended():
                if call.lost:
                    self._give_up(calls[call], "its check", call.lost)
                elif call.error:
                    self._check_here(calls[call], call)

    def _idle(self) -> Sequence[Worker | None]:
        """Return the workers without a call; None is this process."""
        return self.dispatcher.idle() if self.dispatcher.workers else [None]

    def _nearest(
        self, rows: list[_Progress], worker: Worker | None, last: Mapping[Any, Any]
    ) -> _Progress:
        """Return a row of the worker's last table, or else of one that none has."""
        return min(
            rows,
            key=lambda own: (
                self._traced.get(own.row.trainer, worker) is not worker,
                own.row.tasks is not last.get(worker),
                own.row.tasks in last.values(),
            ),
        )

    def _check_here(self, own: _Progress, call: Call) -> None:
        cause = call.error
        try:
            call.here()
        except (ValueError, TypeError) as error:
            error.add_note(f"This concerns the method {own.row.title}.")
            raise
        own.is_local = True
        if cause:
            message = f"{own.row.title} runs in this process, not in a worker: {cause}"
            print(_text.for_terminal(message), file=sys.stderr)

    def _start(self, worker: Worker | None, own: _Progress, call: Call) -> bool:
        """Give a call to a worker; return False if it has to be made here."""
        if worker is None or own.is_local:
            return False
        try:
            self.dispatcher.start(worker, call)
        except Unsendable as error:
            call.error = error
            return False
        return True

    def execute(self, bar: Any) -> None:
        """Give each row its result.

        Raises:
            ChildProcessError: after all other rows, if two workers failed on a run.
        """
        self._bar = bar
        while self._open or self.dispatcher.is_waiting:
            self._begin_rows()
            for worker in self._idle():
                if own := self._next(worker):
                    self._compute(own, worker)
            for call in self.dispatcher.ended():
                self._finish(call)
        if self._lost:
            advice = "The other runs have finished. `jobs=1` runs without workers."
            raise ChildProcessError("\n".join([*self._lost, advice]))

    def _begin_rows(self) -> None:
        """Begin each row, but only after earlier ones that may have the same runs."""
        groups = set()
        for own in list(self._open):
            group = own.row.group
            if own.stored is None and group not in groups:
                own.stored = self.store.names(own.row.group)
                self._ask(own, None)
            groups.add(group)

    def _ask(self, own: _Progress, found: Any) -> None:
        """Give a row its finished runs, and queue the next ones in equal batches."""
        try:
            with own.row.context():
                own.wanted, own.found = own.row.needs.send(found), {}
        except StopIteration as end:
            own.row.result = end.value
            self._close(own)
            return
        count = len(own.wanted)
        parts = _trees.ceil_div(count, own.row.width)
        own.width = _trees.ceil_div(count, parts)
        own.waiting = [
            range(count)[i : i + own.width] for i in range(0, count, own.width)
        ]

    def _next(self, worker: Worker | None) -> _Progress | None:
        """Return the row whose next batch a worker should take."""
        ready = [own for own in self._open if own.waiting]
        if worker is None:
            return next(iter(ready), None)

        def rank(own: _Progress) -> tuple:
            compiled = self._compiled[own.row.trainer]
            is_traced = self._traced.get(own.row.trainer) is worker
            return (
                worker not in compiled,
                bool(compiled),
                not is_traced,
                -own.row.expected,
            )

        worthwhile = (own for own in ready if self._may_join(own, worker))
        return min(worthwhile, key=rank, default=None)

    def _may_join(self, own: _Progress, worker: Worker) -> bool:
        """Return whether a row has work enough for a further worker to compile it."""
        trainer = own.row.trainer
        others = self._compiled[trainer] & self.dispatcher.busy.keys()
        if not (others and worker.is_one_process) or worker in self._compiled[trainer]:
            return True
        if trainer not in self._seconds:
            began = min(self.dispatcher.busy[other][0].began for other in others)
            return time.monotonic() - began > _SETUP
        setup, run = self._seconds[trainer]
        waiting = sum(len(o.waiting) for o in self._open if o.row.trainer is trainer)
        return waiting * run > setup * len(others)

    def _compute(self, own: _Progress, worker: Worker | None) -> None:
        row, numbers = own.row, own.waiting.pop(0)

        def make() -> tuple:
            runs = [_run(row, own.wanted[number]) for number in numbers]
            place = row.group, row.code, own.stored or (), self.store.runs
            return batches.compute, batches.Batch(row.trainer, runs, own.width, *place)

        call = Call(make, row.context, functools.partial(self._advance, own), row.title)
        self._calls[call] = own, numbers
        if row.trainer not in self._seconds and not own.stored:
            self._compiling[own] = _text.for_terminal(row.title)
            self._show_compiling(at_once=True)
        if worker and self._start(worker, own, call):
            self._compiled[row.trainer].add(worker)
        else:
            call.here()
            self._finish(call)

    def _show_compiling(self, at_once: bool) -> None:
        names = ", ".join(self._compiling.values())
        self._bar.set_postfix_str(names and f"compiling {names}", refresh=at_once)

    def _advance(self, own: _Progress, steps: int) -> None:
        own.steps += steps
        if self._compiling.pop(own, None):
            self._show_compiling(at_once=False)
        self._bar.total = max(self._bar.total, self._bar.n + steps)
        self._bar.set_description(_text.for_terminal(own.row.title), False)
        self._bar.update(steps)

    def _finish(self, call: Call) -> None:
        """Store the runs of a call; once a row has all that it wanted, tell it."""
        own, numbers = self._calls.pop(call)
        if call.error:
            raise call.error
        if call.lost:
            seed, values = own.wanted[numbers[0]]
            self._give_up(own, f"seed {seed} with {dict(values)}", call.lost)
            return
        shared = call.company > 1 or own.width > 1
        for number, answer in zip(numbers, call.result, strict=True):
            if finished := self._finished(own, answer, shared):
                own.found[number] = finished
            else:  # its file is damaged
                own.waiting.append(range(number, number + 1))
        if computed := [each.trained for each in call.result if each.trained]:
            run = sum(each.curve["seconds"][-1] for each in computed)
            setup = time.monotonic() - call.began - run
            setup = self._seconds.get(own.row.trainer, [setup])[0]
            self._seconds[own.row.trainer] = setup, run
        if len(own.found) == len(own.wanted):
            self._ask(own, [own.found[number] for number in sorted(own.found)])

    def _finished(
        self, own: _Progress, answer: batches.Answer, shared: bool
    ) -> Finished | None:
        """Store a computed run, or read a stored one."""
        name, environment, structure, trained = answer
        assert own.stored is not None
        if trained:
            self.computed += 1
            if name:
                value = trained._asdict() | {"solution": None, "shared": shared}
                self.store.put(name, environment, value, _by_path(trained.solution))
                own.stored.add(name)
            return Finished(trained, environment, shared)
        assert name
        if (found := self.store.get(name)) is None:
            own.stored.discard(name)
            return None
        self.reused += 1
        value, arrays = found
        solution = structure.unflatten(arrays.values()) if arrays else None
        further = value.get("cpu_seconds", ()), value.get("bypassing")
        trained = Trained(value["curve"], value["untrained"], solution, *further)
        return Finished(trained, environment, value["shared"])

    def _give_up(self, own: _Progress, what: str, cause: str) -> None:
        self._lost.append(f"Two workers failed on {own.row.title}, {what}: {cause}")
        if own in self._open:
            self._close(own)

    def _close(self, own: _Progress) -> None:
        """Free what a row holds. Stored runs and skipped steps are no speed."""
        self._open.remove(own)
        self._compiling.pop(own, None)
        if all(other.row.trainer is not own.row.trainer for other in self._open):
            own.row.trainer.release()
        if all(other.row.tasks is not own.row.tasks for other in self._open):
            own.row.tasks.release()
        if (bar := self._bar) is not None:
            bar.total = max(bar.n, bar.total + own.steps - own.row.expected)


def _run(row: Row, wanted: Wanted) -> Run:
    return Run(row.tasks.instance(wanted[0]), wanted[1])


def _check(row: Row, keep: bool) -> tuple:
    return batches.check, row.trainer, _run(row, row.example), keep


def _by_path(solution: Any) -> dict[str, np.ndarray]:
    """Name the arrays of x and y, e.g. ``x['Dense_0']['bias']``."""
    return {
        name + jax.tree_util.keystr(path): leaf
        for name, tree in zip("xy", solution or (), strict=False)
        for path, leaf in jax.tree_util.tree_leaves_with_path(tree)
    }
