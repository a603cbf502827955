"""Run or compile the parts of a paper."""

import dataclasses
import functools
import json
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, get_args

from dbojax import data
from dbojax._helpers import _check
from dbojax.bench import _costs, comparing, directory, report, running, sweeps
from dbojax.bench.engine import store, training
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers import reproduction
from dbojax.bench.papers.paper import (
    Claim,
    Difference,
    Figure,
    Measurement,
    Paper,
    Size,
    Table,
)
from dbojax.bench.papers.reproduction import Reproduction
from dbojax.bench.registry import problems
from dbojax.data import catalog


def reproduce(
    paper: Paper,
    size: Size = "default",
    *,
    out: str | os.PathLike | None = None,
    resume: bool = True,
    tune: bool = False,
    progress: Callable[[str], object] | None = None,
    long: bool = False,
) -> Reproduction:
    """Run the experiments that test a paper's claims, and compute their verdicts.

    Args:
        paper: one of ``PAPERS``, or your own.
        size: ``"short"``, ``"default"``, or ``"full"`` for what ``paper.full`` says.
        out: directory for the page, its figures, and a directory for each experiment.
        resume: use the finished runs in ``out``. False discards them first.
        tune: search the step sizes again, instead of using the stored ones.
        progress: is told which part starts, e.g. ``print``; also shows progress bars.
        long: also run the parts of ``paper.long``, and judge their claims.
    """
    _check.kind(paper, Paper, "paper", 'PAPERS["c2dfb"]')
    sizes = get_args(Size)
    _check.that(size in sizes, f"`size` must be one of {sizes}, got {size!r}.")
    path = None if out is None else Path(out).expanduser()
    if path is not None:
        report.require()
    parts = judged_parts(paper, size, long)
    results, environments = {}, []
    names = reproduction.names_of(paper, path) if path else []
    with directory.claimed(path, names) as claimed:
        for name in dict.fromkeys(n for part in parts.values() for n in _data_of(part)):
            if name in catalog.NAMED:  # so that no download fails after hours of work
                data.load(name)
        for name, part in parts.items() if not resume else ():
            _discard(name, part, path)
        for number, (name, part) in enumerate(parts.items(), 1):
            if progress:
                progress(f"Part {number} of {len(parts)}: {name}")
            results[name], environment = _run(name, part, path, tune, progress)
            environments.append(environment)
        reported = list(paper.report(results))
        claims = [each for each in reported if isinstance(each, Claim)]
        exhibits = [each for each in reported if isinstance(each, Table | Figure)]
        differences = [each.text for each in reported if isinstance(each, Difference)]
        environment = running.merged(environments or [store.environment()])
        done = Reproduction(
            paper, size, results, claims, exhibits, environment, differences, long
        )
        if claimed is not None:
            reproduction.write(done, claimed)
    return done


def judged_parts(
    paper: Paper, size: Size, long: bool
) -> dict[str, Experiment | Measurement]:
    """Return the parts that a reproduction runs."""
    skipped = {*paper.optional, *(() if long else paper.long)}
    return {k: v for k, v in paper.parts(size).items() if k not in skipped}


def run_part(
    name: str,
    part: Experiment | Measurement,
    out: Path | None,
    *,
    resume: bool = True,
    tune: bool = False,
    progress: bool = False,
) -> Any:
    """Return the result of a part, as a paper's ``report`` gets it."""
    with directory.claimed(out):
        if not resume:
            _discard(name, part, out)
        tell = functools.partial(print, file=sys.stderr) if progress else None
        return _run(name, part, out, tune, tell)[0]


def compile_part(
    part: Experiment | Measurement, tell: Callable[[str], object] = lambda line: None
) -> bool:
    """Compile the steps of a part without running them; return whether it has any.

    ``tell`` gets the memory and the operations of one run of each method.
    """
    if isinstance(part, Experiment):
        for job in running.jobs_of(_as_run(part, tune=False)):
            trainers = job.trainers
            with comparing.precision(job.experiment):
                for entry in trainers.entries:
                    run = trainers.run(0, job.plans[entry.name].example)
                    steps, scores = trainers[entry].executables(run)
                    tell(
                        f"{entry.label}: step {_needs(steps)}; scores {_needs(scores)}"
                    )
    elif part.compile is None:
        return False
    else:
        part.compile(**part.arguments)
    return True


def cost_of(parts: Mapping[str, Experiment], tune: bool) -> Iterator[str]:
    """Yield the lines of an estimate of these parts, from each row's first steps."""
    jobs = (running.jobs_of(_as_run(part, tune)) for part in parts.values())
    return _costs.estimate(zip(parts, jobs, strict=True))


def _as_run(part: Experiment, tune: bool) -> Experiment:
    """Keep either the stored step sizes, or the search whose result they are."""
    # A paper's protocol has only the centering and the early stopping that it names.
    part = dataclasses.replace(
        part, center=part.center or "none", hold_out=part.hold_out or 0
    )
    if not (part.tune and part.step_sizes):
        return part
    changes = {"step_sizes": {}} if tune else {"search": (), "grid": {}}
    return dataclasses.replace(part, **changes)


def _needs(program: Any) -> str:
    """Say what an executable needs, as far as its compiler does."""
    costs, said = program.cost_analysis() or {}, []
    if size := training.bytes_of(program):
        said.append(f"{size / 1e6:,.1f} MB")
    if "flops" in costs:
        said.append(f"{costs['flops']:.2g} operations")
    return ", ".join(said) or "unknown"


def _data_of(part: Experiment | Measurement) -> Iterator[str]:
    """Yield the names or paths of the data that a part reads."""
    if isinstance(part, Measurement):
        given = [part.data]
    else:
        points = [point for _, point in sweeps.expanded(part)]
        given = [point.data for point in points]
        given += [problems.recipe_of(point).keywords.get("source") for point in points]
    yield from (name for name in given if isinstance(name, str))


def _discard(name: str, part: Experiment | Measurement, out: Path | None) -> None:
    if isinstance(part, Experiment) and out and (out / name).is_dir():
        with directory.claimed(out / name):
            running.discard(part, store.Store(out / name))


def _run(
    name: str,
    part: Experiment | Measurement,
    out: Path | None,
    tune: bool,
    progress: Callable[[str], object] | None,
) -> tuple[Any, dict[str, str]]:
    """Return the result of a part, and the environment in which it was computed."""
    if isinstance(part, Measurement):
        result = part.function(**part.arguments)
        return json.loads(json.dumps(result)), store.environment()
    experiment = _as_run(part, tune)
    results = running.compare(
        [experiment], out and out / name, progress=bool(progress), estimates=False
    )
    if progress and results.reused:
        progress(f"Runs: {results.computed} computed, {results.reused} reused.")
    comparisons = [
        each
        if any(outcome.trials for outcome in each.outcomes) or not part.step_sizes
        else dataclasses.replace(each, tuning=comparing.stored_origin(part.tune))
        for each in results.comparisons
    ]
    return comparisons if part.sweep else comparisons[0], results.environment
