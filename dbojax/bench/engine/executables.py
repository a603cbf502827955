"""Compile each program once, and free all before they exhaust the process."""

from __future__ import annotations

import gc
import os
from pathlib import Path
from typing import Any

import jax
import jaxlib.version

from dbojax._helpers import _thread_pool

_MOST = 96  # executables of a process; a row has two to four
_SPARE_MAPPINGS = 2500  # of Linux's limit; an executable can take several hundred

_known: dict[Any, jax.stages.Compiled] = {}


def compiled(jitted: Any, *args: Any) -> jax.stages.Compiled:
    """Compile a function for arguments or their shapes."""
    leaves, structure = jax.tree.flatten(args)
    kinds = tuple((a.shape, a.dtype, getattr(a, "sharding", None)) for a in leaves)
    if (found := _known.get(key := (jitted, structure, kinds))) is None:
        if len(_known) >= _MOST or _free_mappings() < _SPARE_MAPPINGS:
            _known.clear()
            jax.clear_caches()  # which hold the executables, too
            gc.collect()
        with _thread_pool.own_program():
            found = _known[key] = jitted.lower(*args).compile(_options())
    return found


def _free_mappings() -> float:
    try:
        limit = int(Path("/proc/sys/vm/max_map_count").read_text())
        return limit - Path("/proc/self/maps").read_bytes().count(b"\n")
    except OSError:
        return float("inf")


def _options() -> dict[str, Any] | None:
    """Return options that shorten compilation on CPUs, and cost our steps little."""
    if jax.default_backend() != "cpu":
        return None
    options: dict[str, Any] = {"xla_backend_optimization_level": 1}
    if jaxlib.version.__version__.startswith("0.10."):  # later ones refuse it
        options["xla_cpu_use_fusion_emitters"] = False
    if os.environ.get(_thread_pool.VARIABLE) == "1":  # the other cores are busy
        options["xla_cpu_parallel_codegen_split_count"] = 1
    flags = os.environ.get("XLA_FLAGS", "")
    return {name: value for name, value in options.items() if name not in flags}
