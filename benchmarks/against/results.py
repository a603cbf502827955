"""Compute and keep the results of one version, in a process that imports it."""

import hashlib
import importlib.metadata
import json
import subprocess
import sys
import time
import traceback
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import jax

from benchmarks.against import survey, training
from benchmarks.common.versions import environment

Program = training.Program | survey.Program
# Each has a `Program`, the function `rows_of`, and the `SOURCES` that it depends on.
_MODULES = {module.__name__: module for module in (training, survey)}
_LIBRARIES = "jax", "jaxlib", "optax", "flax", "numpy"
# Compiling takes most of the time of such small programs.
_FLAGS = "--xla_backend_optimization_level=1 --xla_cpu_multi_thread_eigen=false"
if jax.__version__.startswith("0.10."):  # later ones refuse it
    _FLAGS += " --xla_cpu_use_fusion_emitters=false"


def _digest(parts: Iterable[str]) -> str:
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16]


def results_of(
    folder: Path, programs: Sequence[Program], seeds: Sequence[int], out: Path
) -> list[dict[str, Any] | None]:
    """Return each program's result with the package in ``folder``; None if it raised.

    A file in ``out`` is named by all that its result depends on, so none is stale.
    """
    package = sorted((folder / "dbojax").rglob("*.py"))
    directory = out / _digest(file.read_text("utf-8") for file in package)
    directory.mkdir(parents=True, exist_ok=True)
    setting = [*map(importlib.metadata.version, _LIBRARIES), str(list(seeds))]

    def file_of(p: Program) -> Path:
        sources = _MODULES[p.__module__].SOURCES
        texts = [(Path(__file__).parent / name).read_text("utf-8") for name in sources]
        return directory / f"{_digest([p.name, *texts, *setting])}.json"

    files = {p: file_of(p) for p in programs}
    jobs = [
        (p.__module__, p, list(seeds), str(file))
        for p, file in files.items()
        if not file.exists()
    ]
    if jobs:
        options = {
            "JAX_PLATFORMS": "cpu",
            "JAX_ENABLE_X64": "0",
            "JAX_COMPILATION_CACHE_DIR": str(out / "executables"),
            "XLA_FLAGS": _FLAGS,
        }
        worker = subprocess.run(
            [sys.executable, "-P", "-m", __name__],
            input=json.dumps(jobs).encode(),
            env=environment(folder) | options,
            check=False,
        )
        if worker.returncode:
            raise SystemExit("The programs were cut short. The same command resumes.")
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
