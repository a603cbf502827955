"""The two calls that the engine makes, in a worker or in the calling process."""

from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax

from dbojax.bench.engine import store
from dbojax.bench.engine.instances import Run
from dbojax.bench.engine.training import Trained, Trainer


class Batch(NamedTuple):
    """Runs of one row that advance together."""

    trainer: Trainer
    runs: Sequence[Run]
    width: int  # of the row's other batches; another one would be another program
    group: str  # of the runs in the store
    code: Any  # digests of a user's files
    stored: Collection[str]  # names of the group's finished runs
    directory: Path | None  # of the store


class Answer(NamedTuple):
    """What became of one run of a batch."""

    name: str | None  # in the store; None if it cannot be stored
    environment: Mapping[str, str]
    structure: Any  # of the tree of its x and y
    trained: Trained | None  # None if it is stored


def check(advance: Callable, trainer: Trainer, run: Run, keep: bool) -> None:
    """Trace a run, which raises if its parts do not fit together."""
    del advance
    trainer.parts(run)
    if not keep:
        trainer.cache.clear()


def compute(advance: Callable[[int], Any], batch: Batch) -> list[Answer]:
    """Train the runs that are not stored."""
    trainer, mesh = batch.trainer, batch.trainer.setting.mesh
    environment = store.environment(mesh.size if mesh else 1)

    def key_of(run: Run) -> store.Key | None:
        program, network = trainer.identity(run), trainer.method.network
        identity = [program, batch.code, network, run.instance.seed, dict(run.values)]
        return store.Key(batch.group, identity, environment) if program else None

    def place(runs: Sequence[Run]) -> Path | None:
        return store.unfinished(batch.directory, list(map(key_of, runs)))

    answers, alike = [], {}
    for number, run in enumerate(batch.runs):
        key, parts = key_of(run), trainer.parts(run)
        structure = jax.tree.structure(parts.solution.results)
        answers.append(Answer(key and key.name, environment, structure, None))
        if answers[-1].name not in batch.stored:
            programs = jax.tree.structure([part.call for part in parts])
            alike.setdefault(programs, []).append(number)
    for numbers in alike.values():
        runs = [batch.runs[number] for number in numbers]
        runs += runs[-1:] * (batch.width - len(runs)) * (len(alike) == 1)
        ends = trainer.train(runs, advance, place)
        for number, trained in zip(numbers, ends, strict=False):
            answers[number] = answers[number]._replace(trained=trained)
    return answers
