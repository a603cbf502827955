"""Avoid a deadlock of XLA's thread pool on CPUs.

In jaxlib 0.10.0 to 0.11.0 a batched LAPACK kernel, and in 0.11.1 an FFT, hands its
work to the pool that it runs on, and waits. Once every thread waits, nothing moves.
jaxlib 0.12.1 does neither, and this module can go when that is the lowest version.

A pool of one thread is safe, since kernels do not split their work for it. Any other
pool needs more threads than kernels can wait. XLA's thunk executor runs a program on
the thread that launched it and on at most four more (``ExecuteSession::kMaxWorkers``).
It exceeds that limit to continue after asynchronous operations, hence the margin.
"""

from __future__ import annotations

import math
import os
import re
import warnings
from collections.abc import Iterable

import jax
import jaxlib.version
from jax._src import xla_bridge

VARIABLE = "PJRT_NPROC"  # XLA reads the size of the pool from it when JAX starts
_AT_ONCE = 5  # kernels of one device
_THREADS = 16

_VERSION = tuple(map(int, re.findall(r"\d+", jaxlib.version.__version__)[:3]))
_LAPACK = {"cholesky", "eig", "eigh", "geqp3", "geqrf", "lu", "qr", "svd"}
_LAPACK |= {"householder_product", "triangular_solve"}
# The primitives whose kernels wait.
KERNELS = _LAPACK if _VERSION < (0, 11, 1) else {"fft"} if _VERSION < (0, 12, 1) else ()
_SPLIT = 25_000  # below this product of batch, rows, columns and rank, no kernel splits

_threads = 0  # of this process's pool, or fewer; 0 if the version needs no care
is_ours = False  # whether this module has set the variable


def enlarge() -> None:
    """Set the size of the pool, unless the user has, or JAX has started."""
    global _threads, is_ours
    if not KERNELS:
        return
    given = os.environ.get(VARIABLE, "")
    cores = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else None
    _threads = len(cores) if cores else os.cpu_count() or 1
    if given.isdigit():
        _threads = int(given)
    elif not xla_bridge.backends_are_initialized():
        needed = max(_THREADS, _AT_ONCE * _virtual_devices() + 1)
        if _threads < needed:
            os.environ[VARIABLE], _threads, is_ours = str(needed), needed, True


def _virtual_devices() -> int:
    """Return the number of CPU devices that are asked for so far."""
    flags = os.environ.get("XLA_FLAGS", "")
    counts = re.findall(r"host_platform_device_count=(\d+)", flags)
    return max([jax.config.values["jax_num_cpu_devices"], *map(int, counts)])


def warn_if_too_small(operands: Iterable[tuple[int, ...]]) -> None:
    """Warn once if kernels with operands of these shapes can hold all threads."""
    global _threads
    if not _threads or jax.default_backend() != "cpu":
        return
    devices = jax.local_device_count()
    waiting = devices * min(_AT_ONCE, sum(map(_splits, operands)))
    if 1 < max(_threads, devices) <= waiting:
        _threads, needed = 0, max(_THREADS, _AT_ONCE * devices + 1)
        warnings.warn(
            f"This step has batched linear algebra or FFTs, which can deadlock in "
            f"jaxlib {jaxlib.version.__version__} on a small thread pool. Set the "
            f"environment variable {VARIABLE}={needed} before JAX starts, or import "
            "dbojax after choosing the devices and before computing anything.",
            stacklevel=2,
        )


def _splits(shape: tuple[int, ...]) -> bool:
    size = math.prod(shape) * min(shape[-2:], default=1)
    return size >= _SPLIT and (len(shape) > 2 or "fft" in KERNELS)
