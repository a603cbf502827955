"""The threads and devices that the runs of an experiment share."""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from typing import Any, NamedTuple, Self

import jax
from jax.sharding import Mesh

from dbojax import nodes
from dbojax.bench.experiment import Experiment

# Held while a user's function runs, so that it need not be safe for threads.
PYTHON = threading.RLock()
_WIDEST = 64  # runs in one batch of an accelerator, unless `jobs` is given


class Layout(NamedTuple):
    """The number of runs that advance at once, and their devices."""

    threads: int = 1
    width: int = 1  # runs in the `vmap` of each thread
    mesh: Mesh | None = None  # of the nodes; without one, a batch takes all devices

    @property
    def runs(self) -> int:
        """The number of runs at once."""
        return self.threads * self.width


def layout_of(experiment: Experiment, n: int) -> Layout:
    """Divide the devices among ``n`` nodes or among the runs, whichever uses more."""
    jobs, mesh = experiment.jobs, nodes.mesh(n)
    if jax.default_backend() == "cpu":
        if jax.device_count() == 1 or (jobs is None and mesh.size == 1):
            threads = min(jobs or cores(), cores())
            return Layout(threads, (jobs or threads) // threads)
        jobs = jobs or 1  # virtual devices share the cores already
    busy = min(jobs or experiment.seeds, jax.device_count())
    # One thread: the collectives of two programs could wait for each other.
    return Layout(1, jobs or _WIDEST, mesh if mesh.size >= max(2, busy) else None)


def cores() -> int:
    """Return the number of cores that this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


class Pool:
    """Threads that work with the JAX settings of whoever gives them a task."""

    def __init__(self, threads: int):
        self.threads, self._unfinished = threads, set[Future]()
        self.executor = ThreadPoolExecutor(threads, "dbojax")

    @property
    def idle(self) -> int:
        """The number of threads without a task."""
        return max(0, self.threads - len(self._unfinished))

    def submit(self, f: Callable, *args: Any) -> Future:
        """Call ``f`` as soon as a thread is free."""
        future = self.executor.submit(_with_settings, jax.config.values, f, *args)
        self._unfinished.add(future)
        future.add_done_callback(self._unfinished.discard)
        return future


def _with_settings(settings: dict[str, Any], f: Callable, *args: Any) -> Any:
    """Repeat blocks such as ``with jax.enable_x64()``, which hold in one thread."""
    with contextlib.ExitStack() as stack:
        for name, value in jax.config.values.items():
            if (wanted := settings.get(name, value)) != value:
                block = getattr(jax, name.removeprefix("jax_"), contextlib.nullcontext)
                stack.enter_context(block(wanted))
        return f(*args)


class Workers:
    """The pools of a benchmark. Leaving its ``with`` block ends their work."""

    def __init__(self) -> None:
        self._pools: dict[Any, Pool] = {}
        self._ended = threading.Event()

    def pool(self, name: str, threads: int) -> Pool:
        """Return the pool of this name and size."""
        return self._pools.setdefault((name, threads), Pool(threads))

    def check(self) -> None:
        """End a task whose result nobody waits for any more."""
        if self._ended.is_set():
            raise CancelledError

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        for wait in (False, True):
            for pool in list(self._pools.values()):
                pool.executor.shutdown(wait, cancel_futures=True)


def compiled(jitted: Any, *args: Any) -> jax.stages.Compiled:
    """Compile a function for arguments or their shapes, once for all threads."""
    leaves, structure = jax.tree.flatten(args)
    kinds = tuple((a.shape, a.dtype, getattr(a, "sharding", None)) for a in leaves)
    with _known(jitted, structure, kinds) as found:
        if not found:
            found.append(jitted.lower(*args).compile(_options()))
        return found[0]


def _options() -> Any:
    """Skip LLVM's higher levels, which take longer and gained nothing on our steps."""
    name = "xla_backend_optimization_level"
    is_open = name not in os.environ.get("XLA_FLAGS", "")
    return {name: 1} if is_open and jax.default_backend() == "cpu" else None


@contextlib.contextmanager
def _known(*key: Any) -> Iterator[list]:
    with _FINDING:
        lock, found = _place(key)
    with lock:
        yield found


_FINDING = threading.Lock()


@functools.lru_cache(256)
def _place(key: Any) -> tuple[threading.Lock, list]:
    return threading.Lock(), []
