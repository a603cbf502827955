"""Compute and keep the results of one version, in a process that imports it."""

import importlib.metadata
import json
import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax

from benchmarks.against import survey, training, yardstick
from benchmarks.common.versions import digest, results_directory, run_worker

Program = training.Program | survey.Program | yardstick.Program
# Each has a `Program`, the function `rows_of`, and the `SOURCES` that it depends on.
_MODULES = {module.__name__: module for module in (training, survey, yardstick)}
_LIBRARIES = "jax", "jaxlib", "optax", "flax", "numpy"
# Compiling takes most of the time of such small programs.
_FLAGS = "--xla_backend_optimization_level=1 --xla_cpu_multi_thread_eigen=false"


def results_of(
    folder: Path, programs: Sequence[Program], seeds: Sequence[int], out: Path
) -> list[dict[str, Any] | None]:
    """Return each program's result with the package in ``folder``; None if it raised.

    A file in ``out`` is named by all that its result depends on, so none is stale.
    """
    directory = results_directory(folder, out)
    setting = [*map(importlib.metadata.version, _LIBRARIES), str(list(seeds))]

    def file_of(p: Program) -> Path:
        sources = _MODULES[p.__module__].SOURCES
        texts = [(Path(__file__).parent / name).read_text("utf-8") for name in sources]
        return directory / f"{digest([p.name, *texts, *setting])}.json"

    files = {p: file_of(p) for p in programs}
    jobs = [
        (p.__module__, p, list(seeds), str(file))
        for p, file in files.items()
        if not file.exists()
    ]
    if jobs:
        run_worker(__name__, jobs, folder, out, XLA_FLAGS=_FLAGS)
    return [json.loads(f.read_bytes()) if f.exists() else None for f in files.values()]


def _compute(program: Program, seeds: Sequence[int], file: Path) -> None:
    begin = time.process_time()
    try:
        rows = _MODULES[program.__module__].rows_of(program, seeds)
    except Exception:  # any error of a version is a finding, and the others still run
        traceback.print_exc()
        return
    partial = file.with_suffix(".partial")
    seconds = time.process_time() - begin
    partial.write_text(json.dumps({"rows": rows, "seconds": seconds}))
    partial.replace(file)


def _work() -> None:
    jobs = json.load(sys.stdin)
    for number, (module, fields, seeds, file) in enumerate(jobs, 1):
        program = _MODULES[module].Program(*fields)
        print(f"  {number} of {len(jobs)}: {program.name}", file=sys.stderr)
        _compute(program, seeds, Path(file))
        jax.clear_caches()


if __name__ == "__main__":
    _work()
