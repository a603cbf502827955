"""Divide cores and devices among the runs of an experiment."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import NamedTuple

import jax
from jax.sharding import Mesh

from dbojax import nodes

_WIDEST = 64  # runs in one batch of an accelerator, unless `jobs` is given
_WORKER_BYTES = 2**30  # of a process that has compiled some methods
# The limit and the use of a container's memory, in cgroups 2 and 1.
_CGROUPS = (
    ("memory.max", "memory.stat", "anon"),
    ("memory/memory.limit_in_bytes", "memory/memory.stat", "total_rss"),
)


class Layout(NamedTuple):
    """The number of runs that advance at once, and their devices."""

    processes: int = 1
    width: int = 1  # runs in the `vmap` of each process
    mesh: Mesh | None = None  # of the nodes; without one, a batch takes all devices

    @property
    def runs(self) -> int:
        """The number of runs at once."""
        return self.processes * self.width


def layout_of(n: int, seeds: int, jobs: int | None) -> Layout:
    """Divide the devices among ``n`` nodes or among the runs, whichever uses more."""
    if jax.default_backend() == "cpu":
        if jax.device_count() == 1:
            processes = min(jobs or cores(), cores())
            return Layout(processes, (jobs or processes) // processes)
        jobs = jobs or 1  # virtual devices share the cores already
    mesh, busy = nodes.mesh(n), min(jobs or seeds, jax.device_count())
    return Layout(1, jobs or _WIDEST, mesh if mesh.size >= max(2, busy) else None)


def cores() -> int:
    """Return the number of cores that affinity and quotas leave to this process."""
    import loky

    return loky.cpu_count()


def workers_in_memory(cgroup: Path = Path("/sys/fs/cgroup")) -> int:
    """Return the number of further workers that the free memory holds."""
    import psutil

    free = psutil.virtual_memory().available
    for limit, statistics, name in _CGROUPS:
        with contextlib.suppress(OSError, ValueError, KeyError):  # there is no limit
            used = dict(map(str.split, (cgroup / statistics).read_text().splitlines()))
            free = min(free, int((cgroup / limit).read_text()) - int(used[name]))
    return max(0, free // _WORKER_BYTES)
