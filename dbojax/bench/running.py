"""Run experiments: check them all, compare their methods, and write the report."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import jax

from dbojax import _check, _progress
from dbojax.bench import directory, report, statistics, sweeps
from dbojax.bench.comparing import Job, groups_of
from dbojax.bench.engine.scheduling import Scheduler
from dbojax.bench.engine.store import Store
from dbojax.bench.engine.training import Trainer
from dbojax.bench.experiment import Experiment
from dbojax.bench.registry import problems
from dbojax.bench.results import Comparison, Results


def run(
    *experiments: Experiment,
    out: str | os.PathLike | None = None,
    resume: bool = True,
    progress: bool = False,
) -> Results:
    """Compare the methods of each experiment, on the devices of this JAX.

    Each method is tuned on seeds of its own, and scored at the nodes' own models. By
    default the first bilevel method also runs with x frozen, as its control.

    Args:
        experiments: one or several; ``run(*SYSTEMS)`` is the default benchmark.
        out: directory for tables, figures, the report and each finished run.
        resume: use the finished runs in ``out``. False discards them first.
        progress: show what was read from files, the progress and the time left.

    Raises:
        ValueError: before any run, if the parts of an experiment do not fit together,
            if ``out`` is in use, or if it holds a file of ours that we did not write.

    Examples:
        >>> experiment = Experiment(
        ...     task="classification", model="linear", methods=["cd_adam"], seeds=1,
        ...     steps=40, step_sizes={"cd_adam": (0, 0.1)})
        >>> frame = run(experiment).to_frame()
        >>> len(frame), bool(frame.test_accuracy.iloc[-1] > 0.5)
        (20, True)
    """
    _check.that(experiments, "`run` needs an experiment, e.g. `run(*SYSTEMS)`.")
    for experiment in experiments:
        _check.kind(experiment, Experiment, "experiments", "dbojax.bench.Experiment()")
    path = None if out is None else Path(out).expanduser()
    if path is not None:
        report.require()
    with Scheduler(Store(path), resume) as scheduler:
        tables = [[_expected(j, scheduler) for j in jobs_of(e)] for e in experiments]
        return _run(experiments, tables, scheduler, path, progress)


def _run(
    experiments: tuple[Experiment, ...],
    tables: list[list[Job]],
    scheduler: Scheduler,
    path: Path | None,
    progress: bool,
) -> Results:
    every = [job for jobs in tables for job in jobs]
    for text in dict.fromkeys(job.trainer.problems.report for job in every):
        if text and progress:
            print(text, end="\n\n", flush=True)
    plans = [plan for job in every for plan in job.plans.values()]
    names = report.names(
        any(e.sweep for e in experiments), any(p.is_tuned for p in plans)
    )
    # The scheduler ends first, so that no run is stored after the lock is gone.
    with directory.claimed(path, names) as claimed:
        for experiment in () if scheduler.resume else experiments:
            discard(experiment, scheduler.store)
        steps = sum(job.steps for job in every)
        with _progress.bar(steps, progress) as scheduler.bar, scheduler:
            compared = _compared(every, scheduler)
            groups = [[next(compared) for _ in jobs] for jobs in tables]
        environment = merged(job.environment for job in every)
        comparisons = list(_titled(experiments, groups))
        results = Results(
            comparisons, environment, scheduler.computed, scheduler.reused
        )
        if claimed is not None:
            report.write(results, claimed)
    return results


def jobs_of(experiment: Experiment) -> Iterator[Job]:
    """Yield a checked job for each point of an experiment's sweep, or for itself."""
    shared: dict[Any, problems.Problems] = {}
    kinds = set()
    for swept, point in sweeps.expanded(experiment):
        with precision(point):
            trainer = Trainer(point, shared.get(source := problems.source_of(point)))
            shared[source] = trainer.problems
            job = Job(trainer, swept, groups_of(point))
        rows = [entry.name for entry in trainer.entries]
        kinds.add((job.main_score, *rows))
        _check.that(
            len(kinds) == 1,
            "The points of a sweep need the same methods and score. Name the `methods` "
            "and `controls`, or run the tasks as separate experiments.",
        )
        yield job


def discard(experiment: Experiment, store: Store) -> None:
    """Delete the stored runs of an experiment's methods, for all seeds and tries."""
    for _, point in sweeps.expanded(experiment):
        for group in groups_of(point).values():
            store.discard(group)


def precision(experiment: Experiment) -> contextlib.AbstractContextManager:
    """Return the context in which an experiment is traced and run."""
    wanted = experiment.precision or problems.recipe_of(experiment).family.precision
    return jax.enable_x64(wanted == "float64") if wanted else contextlib.nullcontext()


def merged(environments: Iterable[Mapping[str, str]]) -> dict[str, str]:
    """Return one record of several; it lists the values that differ."""
    found: dict[str, dict[str, None]] = {}
    for environment in environments:
        for name, value in environment.items():
            found.setdefault(name, {})[value] = None
    return {name: " or ".join(values) for name, values in found.items()}


def _expected(job: Job, scheduler: Scheduler) -> Job:
    with precision(job.trainer.experiment):
        for row in job.rows:
            scheduler.expect(row, job.plans[row.entry.name].run())
    return job


def _compared(jobs: list[Job], scheduler: Scheduler) -> Iterator[Comparison]:
    """Yield the comparisons. Only jobs with equal layouts run at the same time."""
    for _, together in itertools.groupby(jobs, lambda job: job.trainer.layout[:2]):
        started = []
        for job in together:
            with precision(job.trainer.experiment):
                rows = [scheduler.drive(job.outcome, row) for row in job.rows]
            started.append((job, rows))
        scheduler.wait([row for _, rows in started for row in rows])
        for job, rows in started:
            yield job.comparison([row.result() for row in rows])


def _titled(
    experiments: tuple[Experiment, ...], groups: list[list[Comparison]]
) -> Iterator[Comparison]:
    """Give the tables different titles, and the points of a sweep one target."""
    titles = [group[0].heading for group in groups]
    differences = sweeps.differences(titles, experiments)
    for experiment, group, difference in zip(
        experiments, groups, differences, strict=True
    ):
        changes: dict[str, Any] = {"difference": difference}
        if experiment.sweep:
            outcomes = (outcome for each in group for outcome in each.outcomes)
            goal = statistics.near_best(outcomes, group[0].score)
            changes["goal"] = goal if experiment.goal is None else experiment.goal
            changes["sweep"] = dataclasses.replace(experiment)
        yield from (dataclasses.replace(each, **changes) for each in group)
