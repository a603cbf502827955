"""Decide which runs are computed, together with which others, and when."""

from __future__ import annotations

import concurrent.futures as futures
import dataclasses
import itertools
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any, NamedTuple

import jax

from dbojax import _progress, _text, _trees
from dbojax.bench._outcomes import Curve
from dbojax.bench.engine import workers
from dbojax.bench.engine.programs import Run
from dbojax.bench.engine.store import Key, Store
from dbojax.bench.engine.training import Trainer
from dbojax.bench.registry.entries import Entry

_GUESSES = 8  # runs of a search at once: one, and most of its neighbors


@dataclasses.dataclass(eq=False)
class Row:
    """A method of one table, and the steps that were computed for it."""

    trainer: Trainer
    entry: Entry
    group: Any  # of its runs in the store
    environment: Mapping[str, str]
    steps: int = 0

    def key(self, run: Run) -> Key | None:
        """Return the key of a run in the store; None if it cannot be stored."""
        trainer, entry = self.trainer, self.entry
        program = trainer.identity(entry, run)
        code = entry.code, trainer.problems.recipe.code
        alone = trainer.layout.runs == 1  # only then is `seconds` that of one run
        identity = [
            program,
            code,
            entry.method.network,
            alone,
            run.seed,
            dict(run.values),
        ]
        return Key(self.group, identity, self.environment) if program else None


class _Claim(NamedTuple):
    """A run that a row has to compute."""

    run: Run
    key: Key | None
    curve: Future


class Scheduler(workers.Workers):
    """Computes each run of a benchmark once, and stores it as soon as it ends."""

    def __init__(self, store: Store, resume: bool = True):
        super().__init__()
        self.store, self.resume, self.bar = store, resume, _progress.bar(0, False)
        self.computed = self.reused = 0
        self._lock = threading.Lock()
        self._early: list[Future] = []  # compilations while later rows are checked
        self._failed = threading.Event()  # a row has; no further one begins
        self._claimed: dict[Any, Future] = {}  # runs whose curve no row has taken yet

    def expect(self, row: Row, run: Run) -> None:
        """Have an idle core compile a row, unless it has run before."""
        key, trainer, layout = row.key(run), row.trainer, row.trainer.layout
        is_new = not (self.resume and key and self.store.has(row.group))
        if is_new and layout.threads > 1 and layout.width == 1:
            self._early.append(self._runs(row).submit(trainer.compile, row.entry, run))

    def drive(self, outcome: Callable[[Scheduler, Row], Any], row: Row) -> Future:
        """Start a row. One more than there are threads compiles while they run."""
        while self._early:  # from now on, runs come first
            self._early.pop().cancel()
        layout = row.trainer.layout
        rows = 1 if layout.runs == 1 else layout.threads + 1  # a lone run is timed
        return self.pool("rows", rows).submit(self._in_turn, outcome, row)

    def _in_turn(self, outcome: Callable[[Scheduler, Row], Any], row: Row) -> Any:
        if self._failed.is_set():
            return None  # `wait` raises the error
        try:
            return outcome(self, row)
        except BaseException:
            self._failed.set()
            raise

    def wait(self, rows: Sequence[Future]) -> None:
        """Wait for rows, but raise the first error at once."""
        done, _ = futures.wait(rows, return_when=futures.FIRST_EXCEPTION)
        for row in filter(done.__contains__, rows):
            row.result()

    def curves(
        self, row: Row, runs: Sequence[Run], likely: Iterable[Run] | None = None
    ) -> list[Curve]:
        """Return the curves of runs. Idle hardware begins with the ``likely`` ones."""
        layout, pool = row.trainer.layout, self._runs(row)
        batches = max(layout.threads, _trees.ceil_div(len(runs), layout.width))
        width = _trees.ceil_div(len(runs), batches)
        found, claims, started = [], [], []
        for run in runs:
            # Only the data of the runs at work are in memory.
            if not claims and len(started) >= layout.threads:
                started.pop(0).result()
            found.append(self._find(row, run, claims))
            if len(claims) == width and len(found) < len(runs):
                started += self._start(row, claims, width)
                claims = []
        if claims and likely is not None:
            width = max(width, min(layout.width, _GUESSES))
            room = min(width * max(1, pool.idle), _GUESSES)
            for run in itertools.takewhile(lambda _: len(claims) < room, likely):
                self._find(row, run, claims)
        self._start(row, claims, width)
        return [self._take(*each) for each in found]

    def finish(self, row: Row, expected: int) -> None:
        """Correct the bar: stored runs and skipped steps are no speed."""
        with self._lock:
            self.bar.total = max(self.bar.n, self.bar.total + row.steps - expected)

    def _runs(self, row: Row) -> workers.Pool:
        return self.pool("runs", row.trainer.layout.threads)

    def _find(self, row: Row, run: Run, claims: list[_Claim]) -> tuple[Any, Future]:
        """Return a run's name and its curve; claim it if it is not stored or begun."""
        key = row.key(run)
        row.trainer.untrained(run.seed)  # while the seed's data are in memory
        name = key.name if key else (row, repr(run))
        with self._lock:
            if name in self._claimed:
                return name, self._claimed[name]
            curve = Future()
            if (stored := key and self.store.get(key)) is None:
                self._claimed[name] = curve
                claims.append(_Claim(run, key, curve))
            else:
                curve.set_result(stored)
        return name, curve

    def _take(self, name: Any, curve: Future) -> Curve:
        while futures.wait([curve], timeout=0.1).not_done:
            self.check()  # the row that claimed it may have failed
        with self._lock:
            is_first = self._claimed.pop(name, None) is not None
            self.computed += is_first
            self.reused += not is_first
        return curve.result()

    def _start(self, row: Row, claims: list[_Claim], width: int) -> list[Future]:
        """Start runs in batches of equal programs."""
        trainer, alike = row.trainer, {}
        for claim in claims:
            calls = [part.call for part in trainer.parts(row.entry, claim.run)]
            alike.setdefault(jax.tree.structure(calls), []).append(claim)
        started = []
        for group in alike.values():
            for i in range(0, len(group), width):
                batch = group[i : i + width]
                runs = [claim.run for claim in batch]
                if len(alike) == 1:  # another size would be another program
                    runs += runs[-1:] * (width - len(runs))
                trainer.prepare(row.entry, runs)  # while other rows run
                started.append(self._runs(row).submit(self._train, row, runs, batch))
        return started

    def _train(self, row: Row, runs: list[Run], batch: list[_Claim]) -> None:
        def advance(steps: int) -> None:
            self.check()
            with self._lock:
                row.steps += steps
                self.bar.total = max(self.bar.total, self.bar.n + steps)
                self.bar.set_description(_text.for_terminal(row.entry.title), False)
                self.bar.update(steps)

        def place(runs: Sequence[Run]) -> Path | None:
            return self.store.unfinished([row.key(run) for run in runs])

        try:
            curves = row.trainer.train(row.entry, runs, advance, place)
            for (_, key, wanted), curve in zip(batch, curves, strict=False):
                wanted.set_result(self.store.put(key, curve) if key else curve)
        except BaseException as error:  # for whoever waits for these runs
            for claim in batch:
                if not claim.curve.done():
                    claim.curve.set_exception(error)
            raise
