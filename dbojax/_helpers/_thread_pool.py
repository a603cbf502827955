"""Avoid a deadlock of XLA's thread pool on CPUs.

In jaxlib 0.10.0 to 0.11.0 a batched LAPACK kernel, and in 0.11.1 an FFT, hands its
work to the pool that it runs on, and waits. Once every thread waits, nothing moves.
jaxlib 0.12.1 does neither, and this module can go when that is the lowest version.

A pool of one thread is safe, since kernels do not split their work for it. Any other
pool needs more threads than kernels can wait. XLA's thunk executor runs a program on
the thread that launched it and on at most four more (``ExecuteSession::kMaxWorkers``).
It exceeds that limit to continue after asynchronous operations, hence the margin.

More threads than cores slow down every program. So on a small pool, LAPACK kernels are
lowered to a loop over batches that are too small to be split. That holds for the whole
process, because users compile our steps as parts of their own programs. An FFT splits
even a single array, and needs the large pool.

The loop is used with 2 to 15 cores, many CPU devices or several processes. The pool is
not enlarged if ``PJRT_NPROC`` is set, or if JAX has computed before dbojax is imported.

The loop must move no matrix to another device. Along an automatic mesh axis, sharding
is decided only after lowering, so each iteration takes matrices from every shard that
the batch might have. A device that turns out to hold several of these shards is as
exposed to the deadlock as it is without this module, except in `own_program`.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import math
import os
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import jaxlib.version

from dbojax._helpers import _private_jax, _warnings

VARIABLE = "PJRT_NPROC"  # XLA reads the size of the pool from it when JAX starts
_AT_ONCE = 5  # kernels of one device
_THREADS = 16

_VERSION = tuple(map(int, re.findall(r"\d+", jaxlib.version.__version__)[:3]))
_LAPACK = {"cholesky", "eig", "eigh", "geqp3", "geqrf", "hessenberg", "lu", "ormqr"}
_LAPACK |= {"householder_product", "schur", "svd", "triangular_solve", "tridiagonal"}
_LAPACK |= {"tridiagonal_solve"}
# Up to these products of batch, rows, columns and rank, no kernel splits.
_WHOLE_LAPACK, _WHOLE_FFT = 8_000, 25_000

KERNELS: set[str] = set()  # the primitives that need a large pool and had no warning
is_ours = False  # whether this module has set the variable
IS_OWN_PROGRAM = contextvars.ContextVar("is_own_program", default=False)


def protect() -> None:
    """Apply the remedy that this version of jaxlib needs, if any."""
    if os.environ.get("DBOJAX_AVOID_DEADLOCK") == "0":
        return
    with contextlib.suppress(*_private_jax.MOVED):
        if _VERSION < (0, 11, 1):
            _lower_to_loops()
        elif _VERSION < (0, 12, 1):
            KERNELS.add("fft")
            _enlarge()


@contextlib.contextmanager
def own_program() -> Iterator[None]:
    """Lower a program of ours, whose loops may move matrices within one process.

    It also gets the rule of `_convolutions`. JAX's caches ignore this context, so use
    it only around jitted functions that users do not hold.
    """
    token = IS_OWN_PROGRAM.set(True)
    try:
        yield
    finally:
        IS_OWN_PROGRAM.reset(token)


def _threads() -> int:
    """Return the size of the pool; XLA raises it to the number of devices."""
    if (given := os.environ.get(VARIABLE) or os.environ.get("NPROC", "")).isdigit():
        return int(given)
    cores = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else None
    return len(cores) if cores else os.cpu_count() or 1


def _devices() -> int:
    """Return the number of CPU devices that are asked for so far."""
    flags = os.environ.get("XLA_FLAGS", "")
    counts = re.findall(r"host_platform_device_count=(\d+)", flags)
    return max([1, jax.config.values["jax_num_cpu_devices"], *map(int, counts)])


def _needed() -> int:
    return max(_THREADS, _AT_ONCE * _devices() + 1)


def _lower_to_loops() -> None:
    from jax.interpreters.mlir import lower_fun, register_lowering

    def rule(usual: Callable, context: Any, *operands: Any, **params: Any) -> Any:
        # Hosts may differ in their cores, and must compile the same program.
        is_small = 1 < max(_threads(), _devices()) < _needed()
        if is_small or jax.distributed.is_initialized():
            loop = _loop(context, functools.partial(context.primitive.bind, **params))
            if loop is not None:
                lower = lower_fun(loop, context.primitive.multiple_results)
                return lower(context, *operands)
        return usual(context, *operands, **params)

    for primitive, usual in _private_jax.cpu_lowerings().items():
        if primitive.name in _LAPACK:
            register_lowering(primitive, functools.partial(rule, usual), "cpu")


def _loop(context: Any, kernel: Callable) -> Callable | None:
    """Return a kernel as a loop over small batches; None if its batch is small."""
    shapes = [operand.shape for operand in context.avals_in]
    if any(jax.export.is_symbolic_dim(n) for shape in shapes for n in shape):
        return None
    axes = max(map(len, shapes)) - 2  # of the batch
    work = max(map(math.prod, shapes)) * min(shapes[0][axes:])
    if math.prod(shapes[0][:axes]) < 2 or work <= _WHOLE_LAPACK:
        return None
    specs = tuple(operand.sharding.spec for operand in context.avals_in)
    if any(map(any, specs)):  # no loop can run along an explicitly sharded axis
        results = [result.sharding.spec for result in context.avals_out]
        mesh = context.avals_out[0].sharding.mesh
        return jax.shard_map(
            kernel,
            mesh=mesh,
            in_specs=specs,
            out_specs=results if context.primitive.multiple_results else results[0],
            axis_names=set(mesh.explicit_axes),
            check_vma=False,
        )
    may_gather = IS_OWN_PROGRAM.get() and jax.process_count() == 1
    shards = 1 if may_gather else possible_shards(context)
    for axis, length in enumerate(shapes[0][:axes]):
        if length > shards and length % shards == 0:
            # A remainder would be compiled separately.
            sizes = range(shards, 1 + _WHOLE_LAPACK * length // work, shards)
            size = max((n for n in sizes if length % n == 0), default=shards)
            return functools.partial(_strided, kernel, axis, size)
    return None


def possible_shards(context: Any) -> int:
    """Return among how many devices the compiler may divide a kernel's batch."""
    around = context.module_context.axis_context
    mesh = context.avals_in[0].sharding.mesh
    manual = getattr(around, "manual_axes", ())
    if "nodes" in manual:  # the devices of a node share its data
        return 1
    if not manual and mesh.empty:
        return getattr(around, "num_devices", 1)
    mesh = around.mesh if mesh.empty else mesh
    return math.prod(mesh.shape[name] for name in mesh.auto_axes if name not in manual)


def _strided(kernel: Callable, axis: int, size: int, *stacks: jax.Array) -> Any:
    """Apply a kernel to ``size`` evenly spaced entries of a batch axis at a time."""

    def split(a: jax.Array) -> jax.Array:
        shape = *a.shape[:axis], size, a.shape[axis] // size, *a.shape[axis + 1 :]
        return jnp.moveaxis(a.reshape(shape), axis + 1, 0)

    def joined(a: jax.Array) -> jax.Array:
        return jax.lax.collapse(jnp.moveaxis(a, 0, axis + 1), axis, axis + 2)

    results = jax.lax.map(lambda a: kernel(*a), list(map(split, stacks)))
    return jax.tree.map(joined, results)


def _enlarge() -> None:
    """Set the size of the pool, unless the user has, or JAX has started."""
    global is_ours
    is_given = os.environ.get(VARIABLE, "").isdigit()
    if not is_given and _threads() < _needed() and not _private_jax.has_started():
        os.environ[VARIABLE], is_ours = str(_needed()), True


def warn_if_too_small(operands: Iterable[tuple[int, ...]]) -> None:
    """Warn once if `KERNELS` with operands of these shapes can hold all threads."""
    if not KERNELS or jax.default_backend() != "cpu":
        return
    split = sum(math.prod(s) * min(s[-2:], default=1) >= _WHOLE_FFT for s in operands)
    if 1 < max(_threads(), _devices()) <= _devices() * min(_AT_ONCE, split):
        KERNELS.clear()
        _warnings.warn(
            f"This step has batched linear algebra or FFTs, which can deadlock in "
            f"jaxlib {jaxlib.version.__version__} on a small thread pool. Set the "
            f"environment variable {VARIABLE}={_needed()} before JAX starts, or import "
            "dbojax after choosing the devices and before computing anything."
        )
