"""Run or compile the parts of a paper."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType
from typing import Any, get_args

import jax

from dbojax import _check, data
from dbojax._tracing import fingerprint
from dbojax.bench import comparing, directory, report, running, sweeps
from dbojax.bench.engine import store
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

__all__ = ["compile_part", "reproduce", "run_part"]


def reproduce(
    paper: Paper,
    size: Size = "default",
    *,
    out: str | os.PathLike | None = None,
    resume: bool = True,
    tune: bool = False,
    progress: Callable[[str], object] | None = None,
) -> Reproduction:
    """Run the experiments of a paper, and compute a verdict for each of its claims.

    Args:
        paper: one of ``PAPERS``, or your own.
        size: ``"short"``, ``"default"``, or ``"full"`` for the sizes of the paper.
        out: directory for the page, its figures, and a directory for each experiment.
        resume: use the finished runs in ``out``. False discards them first.
        tune: search the step sizes again, instead of using the stored ones.
        progress: is told which part starts, e.g. ``print``; also shows progress bars.
    """
    _check.kind(paper, Paper, "paper", 'PAPERS["c2dfb"]')
    sizes = get_args(Size)
    _check.that(size in sizes, f"`size` must be one of {sizes}, got {size!r}.")
    path = None if out is None else Path(out).expanduser()
    if path is not None:
        report.require()
    parts = {k: v for k, v in paper.parts(size).items() if k not in paper.optional}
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
            paper, size, results, claims, exhibits, environment, differences
        )
        if claimed is not None:
            reproduction.write(done, claimed)
    return done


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
        for job in running.jobs_of(part):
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


def _needs(program: Any) -> str:
    """Say what an executable needs, as far as its compiler does."""
    used, costs, said = program.memory_analysis(), program.cost_analysis() or {}, []
    if used is not None:
        held = used.argument_size_in_bytes + used.output_size_in_bytes
        size = held - used.alias_size_in_bytes + used.temp_size_in_bytes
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
    if isinstance(part, Measurement):
        store.Store(out).discard(name)
    elif out and (out / name).is_dir():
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
        compute = functools.partial(part.function, **part.arguments)
        loaded = part.data and _digest(data.load(part.data))
        identity = [_described(part.function, {}), dict(part.arguments), loaded]

        def inputs() -> dict[str, str]:
            _described(part.function, read := {})
            return read

        result = store.Store(out).remembered(name, identity, compute, inputs)
        return result, store.environment()
    experiment = part
    if part.tune and part.step_sizes:  # they are the result of the whole search
        changes = {"step_sizes": {}} if tune else {"search": (), "grid": {}}
        experiment = dataclasses.replace(part, **changes)
    results = running.compare([experiment], out and out / name, progress=bool(progress))
    if progress and results.reused:
        progress(f"Runs: {results.computed} computed, {results.reused} reused.")
    comparisons = [
        each
        if any(outcome.trials for outcome in each.outcomes) or not part.step_sizes
        else dataclasses.replace(each, tuning=comparing.stored_origin(part.tune))
        for each in results.comparisons
    ]
    return comparisons if part.sweep else comparisons[0], results.environment


def _described(value: Any, read: dict[str, str], seen: tuple = ()) -> Any:
    """Describe a function by its code, and by the values that it holds.

    ``read`` gets descriptions of the globals that it names. Of the functions of other
    modules, only the names count.
    """
    inside = functools.partial(_described, read=read, seen=(*seen, value))
    if isinstance(value, functools.partial):
        return [inside(value.func), _digest((value.args, value.keywords))]
    if hasattr(value, "__wrapped__") and not inspect.isfunction(value):  # e.g. jitted
        return inside(value.__wrapped__)
    if not inspect.isfunction(value):
        return _digest(value)
    name = [value.__module__, value.__qualname__]
    callers = [each for each in seen if inspect.isfunction(each)]
    if value in callers or (callers and value.__module__ != callers[0].__module__):
        return name
    codes = list(_codes(value.__code__))
    for key in sorted({key for code in codes for key in code.co_names}):
        if key in value.__globals__ and key not in read:
            read[key] = ""  # so that each is described once
            read[key] = _digest(repr(inside(value.__globals__[key])))
    held = [
        *(cell.cell_contents for cell in value.__closure__ or ()),
        *(value.__defaults__ or ()),
        *(value.__kwdefaults__ or {}).values(),
    ]
    texts = [[code.co_code.hex(), code.co_names, _constants(code)] for code in codes]
    file = value.__globals__.get("__digest__")  # of a user's, as it was executed
    return [*name, file, texts, *map(inside, held)]


def _codes(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of a function, and that of the functions in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes(constant)


def _constants(code: CodeType) -> list[str]:
    plain = (each for each in code.co_consts if not isinstance(each, CodeType))
    return [repr(sorted(map(repr, c)) if type(c) is frozenset else c) for c in plain]


def _digest(tree: Any) -> str:
    """Return a digest of the numbers, texts and arrays in a tree."""
    parts = []
    for leaf in jax.tree.leaves(tree):
        if hasattr(leaf, "indptr"):  # a sparse matrix
            parts += leaf.data, leaf.indices, leaf.indptr
        elif hasattr(leaf, "dtype") or isinstance(leaf, int | float | str):
            parts.append(leaf)
    return fingerprint.digest(parts)
