"""Compile each program of a benchmark once."""

import os
import weakref
from typing import Any

import jax

from dbojax._helpers import _convolutions, _private_jax
from dbojax._tracing.executables import kept

_MOST = 96  # executables of a process; a row has two to four


def compiled(jitted: Any, *args: Any) -> jax.stages.Compiled:
    """Compile a function for arguments or their shapes."""
    leaves, structure = jax.tree.flatten(args)
    kinds = tuple((a.shape, a.dtype, getattr(a, "sharding", None)) for a in leaves)

    def make() -> jax.stages.Compiled:
        with _convolutions.own_program():
            executable = jitted.lower(*args).compile(_options())
        # The function outlives it, and JAX's caches would keep its mappings.
        weakref.finalize(executable, jitted.clear_cache).atexit = False
        return executable

    return kept((jitted, structure, kinds), make, _MOST)


def _options() -> dict[str, Any] | None:
    """Return options that shorten compilation on CPUs, and cost our steps little."""
    if jax.default_backend() != "cpu":
        return None
    options: dict[str, Any] = {"xla_backend_optimization_level": 1}
    if os.environ.get(_private_jax.THREADS) == "1":  # the other cores are busy
        options["xla_cpu_parallel_codegen_split_count"] = 1
    flags = os.environ.get("XLA_FLAGS", "")
    return {name: value for name, value in options.items() if name not in flags}
