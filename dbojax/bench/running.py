"""Run experiments: check them all, compare their methods, and write the report."""

import contextlib
import dataclasses
import functools
import multiprocessing
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from pathlib import Path
from typing import Any, Literal

import jax

from dbojax._helpers import _check, _progress
from dbojax._helpers._text import for_terminal
from dbojax.bench import _costs, _link, directory, report, statistics, sweeps
from dbojax.bench._outcomes import Comparison, on_link
from dbojax.bench.comparing import Job, groups_of, precision
from dbojax.bench.engine import executors
from dbojax.bench.engine.dispatch import Dispatcher
from dbojax.bench.engine.execution import Engine
from dbojax.bench.engine.store import Store
from dbojax.bench.experiment import Experiment
from dbojax.bench.registry import problems
from dbojax.bench.registry.trainers import Trainers
from dbojax.bench.results import Results
from dbojax.distributed._ray_tasks import RayExecutor, spare_accelerators

# Up to so many rows and steps in all, a worker's start would cost more than it saves.
_SMALL_ROWS, _SMALL_STEPS = 2, 2000
_CALLS = 32  # at once on a user's executor, unless `jobs` is given


def run(
    *experiments: Experiment,
    out: str | os.PathLike | None = None,
    resume: bool = True,
    progress: bool | None = None,
    executor: Executor | Literal["ray"] | None = None,
    link: str | None = None,
) -> Results:
    """Compare the methods of each experiment, on the devices of this JAX.

    Each method is tuned on seeds of its own, and scored at the nodes' own models. By
    default the first bilevel method also runs with x frozen, as its control.
    The distillation and quadratic tasks, ``token_weights`` and ``pde`` get no control
    by default, because their scores depend on x alone.

    **Workers.** Their number respects ``jobs``, and the cores and the memory of a
    container or a SLURM job. Each needs ten file descriptors, for which the soft
    limit is raised. Workers get your JAX settings, code and pytree classes, also those
    of a notebook, and return prints, warnings and errors. Results do not depend on them
    beyond rounding. A task's function is called only in your process. Runs stay there,
    too:

    - with ``jobs=1``, several devices, an accelerator or ``jax.disable_jit()``.
      :class:`Experiment` says when the nodes of a run are sharded over the devices;
    - without ``jobs``, for one run, or for at most two rows with 2000 steps in all;
    - for a row that cannot be pickled, which a message names.

    A worker that dies, or has not computed for three minutes, is replaced, and its run
    is repeated once. If memory ran out, half of the workers continue. Pass ``jobs=1``
    if a method must change variables of your process, or to time each run alone.

    **Clusters.** All hosts of an executor need the same Python and packages. Without a
    shared disk, an interrupted run starts again from step 0. On Ray, each run gets a
    GPU or TPU in a new process, so set ``JAX_COMPILATION_CACHE_DIR`` on the hosts. If
    your script runs on one of them, start it with ``JAX_PLATFORMS=cpu``. Workers may
    share a GPU, so they preallocate none of its memory. Nor does your process, unless
    it has already used JAX.

    **Seconds** are those of the steps, without compilation, evaluations, and the first
    call of each program, in which an accelerator loads kernels and connects devices.
    That call counts only for a method or a task that prints or calls Python.

    **Seconds on a link** are the sum of the simulation's seconds, the time of all bytes
    on that link, and a round trip for each round. With ``each``, the computation is
    divided by the number of nodes, and only the busiest node's bytes count; a server's
    own link is not limited. Packet headers are left out, although they dominate
    messages of a few hundred bytes. Another ``link`` reuses the stored runs.

    Args:
        experiments: one or several; ``run(*SYSTEMS)`` is the default benchmark.
        out: directory for tables, figures, the report and each finished run.
            Runs that call back into Python are not stored. A file that you edited
            moves to ``earlier/`` before it is written again.
        resume: use the finished runs in ``out``. False discards them first. An
            unfinished run continues from a checkpoint that is saved every two minutes.
        progress: show what was read from files, the present phase, the progress and the
            time left. By default, only a notebook shows all of them, and a script the
            progress. Unless this is False, a large benchmark first times a few steps of
            each method, and prints the runs, minutes and memory that it needs. It
            does not if ``out`` has runs of every method.
        executor: computes the runs, e.g. Dask's ``client.get_executor()``. ``"ray"`` is
            the cluster that this process has joined, or that of ``RAY_ADDRESS``. By
            default each CPU core of this host gets a worker process.
        link: a bandwidth and a one-way latency, e.g. ``"10mbit,20ms"``, for which the
            seconds are estimated. The nodes share that link and this machine. With a
            third part, ``each``, every node has its own.

    Raises:
        ValueError: before any run, if the parts of an experiment do not fit together,
            if ``out`` is in use, or if it holds a file of ours that we did not write.
        ChildProcessError: after the other runs, if two workers died on the same run.

    Examples:
        >>> experiment = Experiment(
        ...     task="classification", model="linear", methods=["cd_adam"], seeds=1,
        ...     steps=40, step_sizes={"cd_adam": (0, 0.1)})
        >>> frame = run(experiment).to_frame()
        >>> len(frame), bool(frame.test_accuracy.iloc[-1] > 0.5)
        (20, True)
    """
    return compare(
        experiments, out, resume, progress, executor, with_reference=True, link=link
    )


def compare(
    experiments: Sequence[Experiment],
    out: str | os.PathLike | None = None,
    resume: bool = True,
    progress: bool | None = False,
    executor: Executor | Literal["ray"] | None = None,
    with_reference: bool = False,
    link: str | None = None,
    estimates: bool | None = None,
    dry_run: bool = False,
) -> Results:
    """Do what `run` does; the papers need no simple baselines.

    ``estimates`` prints the cost first; by default, only that of a large benchmark.
    A ``dry_run`` ends after that, without workers, files or results.
    """
    _check.that(experiments, "`run` needs an experiment, e.g. `run(*SYSTEMS)`.")
    for experiment in experiments:
        _check.kind(experiment, Experiment, "experiments", "dbojax.bench.Experiment()")
    network = None if link is None else _link.parsed(link)
    path = None if out is None else Path(out).expanduser()
    if path is not None:
        report.require()
    _check.that(
        executor in (None, "ray") or hasattr(executor, "submit"),
        f'`executor` must be a `futures.Executor` or "ray", got {executor!r}.',
    )
    if executor is not None:
        spare_accelerators()
    is_told = _progress.in_notebook() if progress is None else progress
    status = functools.partial(_progress.status, shown=is_told)
    tables, printed = [], {""}
    for number, experiment in enumerate(experiments, 1):
        with status(f"Preparing experiment {number} of {len(experiments)}"):
            if len(tables) == 1 and executor is None and not dry_run:
                _start_workers(tables[0])
            tables.append(list(jobs_of(experiment, executor is None)))
        for text in (job.trainers.problems.report for job in tables[-1]):
            if is_told and text not in printed:
                print(text, end="\n\n", flush=True)
                printed.add(text)
    jobs, store = [job for table in tables for job in table], Store(path)
    rows = [row for job in jobs for row in job.rows]
    is_tuned = any(plan.is_tuned for job in jobs for plan in job.plans.values())
    names = report.names(any(each.sweep for each in experiments), is_tuned)
    with contextlib.ExitStack() as stack:
        with status("Checking the methods"):
            dispatcher = Dispatcher([] if dry_run else _workers(jobs, executor, stack))
            engine = Engine(rows, store, stack.enter_context(dispatcher))
            engine.check()
        claimed = stack.enter_context(
            directory.claimed(None if dry_run else path, names)
        )
        if estimates is None:
            is_resumed = resume and all(store.names(row.group) for row in rows)
            estimates = not (progress is False or is_resumed) and _costs.is_long(jobs)
        if dry_run or (estimates and executor is None):  # a cluster has other devices
            titles = (
                e.title or f"experiment {k}" for k, e in enumerate(experiments, 1)
            )
            for line in _costs.estimate(zip(titles, tables, strict=True)):
                print(for_terminal(line), flush=True)
            for row in rows if dispatcher.workers else ():
                row.trainer.cache.clear()
        if dry_run:
            return Results([], {})
        for experiment in () if resume else experiments:
            discard(experiment, store)
        bar = _progress.bar(sum(row.expected for row in rows), progress is not False)
        # The workers stop first, so that none writes after the lock is gone.
        with _progress.ticking(bar), dispatcher:
            engine.execute(bar)
        with status("Computing the tables" + " and simple baselines" * with_reference):
            groups = [[job.comparison(with_reference) for job in own] for own in tables]
            titled = zip(_titled(experiments, groups), jobs, strict=True)
            results = Results(
                [on_link(each, network, job.busiest_share) for each, job in titled],
                merged(each for job in jobs for each in job.environments),
                engine.computed,
                engine.reused,
            )
        if claimed is not None:
            with status("Writing the report"):
                report.write(results, claimed)
    return results


def _start_workers(jobs: Sequence[Job]) -> None:
    """Let the workers of these jobs import JAX while the other tasks are built."""
    with contextlib.ExitStack() as stack:
        for worker in _workers(jobs, None, stack):
            worker.submit(worker.request(type))


def _workers(
    jobs: Sequence[Job], executor: Any, stack: contextlib.ExitStack
) -> Sequence[executors.Worker]:
    """Return the places for the runs; none if they stay in this process."""
    limits = [job.experiment.jobs for job in jobs if job.experiment.jobs]
    if executor is not None:
        calls, sent = _CALLS, set()
        if executor == "ray":
            executor = stack.enter_context(RayExecutor())
            calls = executor.slots
        return [executors.Worker(executor, sent) for _ in range(min(limits or [calls]))]
    rows = [row for job in jobs for row in job.rows]
    runs = sum(row.runs for row in rows)
    count = min(runs, *(job.trainers.problems.layout.processes for job in jobs))
    steps = sum(row.expected for row in rows)
    if (
        count == 1
        or (len(rows) <= _SMALL_ROWS and steps <= _SMALL_STEPS and not limits)
        or jax.config.jax_disable_jit  # type: ignore[attr-defined]
        or multiprocessing.current_process().daemon  # which may start no process
    ):
        return []
    lent = stack.enter_context(executors.processes(count))
    return lent if len(lent) > 1 else []


def jobs_of(experiment: Experiment, on_devices: bool = True) -> Iterator[Job]:
    """Yield a job for each point of an experiment's sweep, or for itself."""
    shared: dict[Any, problems.Problems] = {}
    kinds, jobs = set(), []
    for swept, point in sweeps.expanded(experiment):
        with precision(point):
            groups = groups_of(point)  # checks the methods before the data are read
            if (source := problems.source_of(point)) not in shared:
                shared[source] = problems.Problems(point, on_devices)
            job = Job(Trainers(point, shared[source]), swept, groups)
        rows = [row.title for row in job.rows]
        kinds.add((job.main_score, *rows))
        _check.that(
            len(kinds) == 1,
            "The points of a sweep need the same methods and score. Name the `methods` "
            "and `controls`, or run the tasks as separate experiments.",
        )
        jobs.append(job)
    # The points of a sweep share one table, and so one score.
    is_shared = len({job.lead for job in jobs}) == 1
    for job in jobs:
        job.main_score = job.lead if is_shared else job.main_score
        yield job


def discard(experiment: Experiment, store: Store) -> None:
    """Delete the stored runs of an experiment's methods, for all seeds and tries."""
    for _, point in sweeps.expanded(experiment):
        for group in groups_of(point).values():
            store.discard(group)


def merged(environments: Iterable[Mapping[str, str]]) -> dict[str, str]:
    """Return one record of several; it lists the values that differ."""
    found: dict[str, dict[str, None]] = {}
    for environment in environments:
        for name, value in environment.items():
            found.setdefault(name, {})[value] = None
    return {name: " or ".join(values) for name, values in found.items()}


def _titled(
    experiments: Sequence[Experiment], groups: list[list[Comparison]]
) -> Iterator[Comparison]:
    """Give the tables different titles, and the points of a sweep one target."""
    titles = [group[0].heading for group in groups]
    differences = sweeps.differences(titles, experiments)
    for experiment, group, difference in zip(
        experiments, groups, differences, strict=True
    ):
        changes: dict[str, Any] = {"difference": difference}
        if experiment.sweep:
            outcomes = [outcome for each in group for outcome in each.outcomes]
            goal = statistics.default_goal(outcomes, group[0].score)
            changes["goal"] = goal if experiment.goal is None else experiment.goal
            changes["sweep"] = sweeps.recorded(
                experiment, [c.experiment for c in group]
            )
        yield from (dataclasses.replace(each, **changes) for each in group)
