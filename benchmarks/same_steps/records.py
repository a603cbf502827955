"""Record and keep the steps of one version, in a process that imports it."""

import contextlib
import importlib.metadata
import json
import os
import platform
import sys
import time
import traceback
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from benchmarks.common.versions import digest, results_directory, run_worker
from benchmarks.same_steps import settings
from benchmarks.same_steps.hashes import hashed, of_array, of_program

Record = dict[str, Any]  # by aspect, and the "seconds" of tracing
TRACED, COMPILED = ("trees", "program", "cpu_program"), ("bits", "memory")
_SOURCES = "hashes.py", "records.py", "settings.py"
_LIBRARIES = "jax", "jaxlib", "optax", "numpy"
# Compiling takes most of the time. The level concerns LLVM, not fusions or buffers.
_FLAGS = "--xla_backend_optimization_level=1 --xla_cpu_multi_thread_eigen=false"


def records_of(
    folder: Path, names: Sequence[str], compiles: bool, out: Path
) -> list[Record | None]:
    """Return each setting's record with the package in ``folder``; None if it raised.

    A file in ``out`` is named by all that its record depends on, so none is stale.
    """
    directory = results_directory(folder, out)
    shared = [(Path(__file__).parent / name).read_text("utf-8") for name in _SOURCES]
    shared += [*map(importlib.metadata.version, _LIBRARIES), platform.machine()]
    files = {name: directory / f"{digest([name, *shared])}.json" for name in names}

    def stored(file: Path) -> Record | None:
        record = json.loads(file.read_bytes()) if file.exists() else None
        return record if record and ("bits" in record or not compiles) else None

    if jobs := [(n, compiles, str(f)) for n, f in files.items() if not stored(f)]:
        variables = {
            "JAX_NUM_CPU_DEVICES": str(settings.N),
            "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
            "XLA_FLAGS": _FLAGS,
        }
        run_worker(__name__, jobs, folder, out, **variables)
    return [*map(stored, files.values())]


def recorded(loop: settings.Loop, compiles: bool) -> Record:
    """Trace a loop's step, and take its steps if it ``compiles``."""
    step, state, is_traceable = loop
    keys = jax.random.split(jax.random.key(0), settings.STEPS)
    leaves, structure = jax.tree.flatten(state)
    kinds = [(np.shape(a), np.asarray(a).dtype) for a in leaves]
    record: Record = {"trees": hashed(structure, kinds)}
    if is_traceable:
        begin = time.process_time()
        traced = jax.jit(step).trace(keys[0], state)
        record["seconds"] = time.process_time() - begin
        record["trees"] = hashed(record["trees"], jax.tree.structure(traced.out_info))
        record["program"] = of_program(traced.jaxpr)
        record["cpu_program"] = of_program(traced.jaxpr, "cpu")
        if compiles:
            step = traced.lower().compile()
            record["memory"] = step.memory_analysis().temp_size_in_bytes
    for key in keys if compiles else ():
        given = key, state
        if is_traceable:
            given = jax.device_put(given, step.input_shardings[0])
        state, seen = step(*given)
        arrays = map(of_array, jax.tree.leaves((state, seen)))
        record["bits"] = hashed(record.get("bits"), *arrays)
    if not all(np.isfinite(a).all() for a in jax.tree.leaves(state)):
        raise FloatingPointError("The state is not finite, so its bits prove nothing.")
    return record


def _work() -> None:
    warnings.simplefilter("ignore")  # of biased pairings, which are steps all the same
    jobs = json.load(sys.stdin)
    for number, (name, compiles, file) in enumerate(jobs, 1):
        print(f"  {number} of {len(jobs)}: {name}", file=sys.stderr)
        is_large = name in settings.LARGE
        try:
            with settings.counting_as_large() if is_large else contextlib.nullcontext():
                record = recorded(settings.SETTINGS[name](), compiles)
        except Exception:  # any error of a version is a finding; the others still run
            traceback.print_exc()
            continue
        Path(f"{file}.partial").write_text(json.dumps(record))
        os.replace(f"{file}.partial", file)
    print(f"  That took {time.process_time() / 60:.1f} CPU minutes.", file=sys.stderr)


if __name__ == "__main__":
    _work()
