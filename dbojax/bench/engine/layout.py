"""Fit the runs of an experiment to the devices and the limits of this process."""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import jax
from jax.sharding import Mesh

from dbojax.nodes import placing

_WIDEST = 64  # runs in one batch of an accelerator, unless `jobs` is given
# Entries of x and y at all nodes, from which a mesh is the default. A GPU passes over
# so many in about the latency of one collective, of which a step has tens or hundreds.
_LARGE = 2**22
_CGROUPS, _OWN_CGROUPS = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")
WORKER_BYTES = 2**30  # of a process that has compiled some methods
# Descriptors in the caller: of a worker, and for starting one and writing results.
_WORKER_FILES, _SPARE_FILES = 10, 32
# The controller, a limit and its use; cgroups 2 have a single, unnamed hierarchy.
_MEMORY = (
    ("", "memory.max", "anon"),
    ("", "memory.high", "anon"),
    ("memory", "memory.limit_in_bytes", "total_rss"),
)
_NO_LIMIT = OSError, ValueError, KeyError


class Layout(NamedTuple):
    """The number of runs that advance at once, and their devices."""

    processes: int = 1
    width: int = 1  # runs in the `vmap` of each process
    mesh: Mesh | None = None  # of the nodes; without one, a batch takes all devices

    @property
    def runs(self) -> int:
        """The number of runs at once."""
        return self.processes * self.width


def layout_of(
    n: int, seeds: int, jobs: int | None, size: int, wanted: str | None
) -> Layout:
    """Divide the devices among ``n`` nodes or among the runs.

    ``size`` counts the entries of one node's x and y. ``wanted`` is the option
    ``shard_nodes``. By default, large nodes get a mesh, unless runs use more devices.
    """
    if jax.default_backend() == "cpu":
        if jax.device_count() == 1:
            processes = min(jobs or cores(), cores())
            return Layout(processes, (jobs or processes) // processes)
        jobs = jobs or 1  # virtual devices share the cores already
    mesh, busy = placing.largest_mesh(n), min(jobs or seeds, jax.device_count())
    pays = n * size >= _LARGE and mesh.size >= busy
    is_used = mesh.size > 1 and (wanted == "always" if wanted else pays)
    return Layout(1, jobs or _WIDEST, mesh if is_used else None)


def cores() -> int:
    """Return the number of cores that affinity and a container's quota leave."""
    import loky

    return loky.cpu_count()


def workers_in_memory(cgroup: Path = _CGROUPS) -> int:
    """Return the number of further workers that the free memory holds.

    psutil reports the whole host, but a container or a SLURM job is killed at the limit
    of its cgroup.
    """
    import psutil

    free = psutil.virtual_memory().available
    for controller, limit, use in _MEMORY:
        for group in _groups(cgroup, controller):
            with contextlib.suppress(*_NO_LIMIT):
                lines = (group / "memory.stat").read_text().splitlines()
                used = int(dict(map(str.split, lines))[use])
                free = min(free, int((group / limit).read_text()) - used)
    return max(0, free // WORKER_BYTES)


def _groups(top: Path, controller: str) -> Iterator[Path]:
    """Yield this process's cgroup and its ancestors, since all their limits hold."""
    own = PurePosixPath()
    with contextlib.suppress(OSError, ValueError):
        for line in _OWN_CGROUPS.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if controller in controllers.split(","):
                own = PurePosixPath(path.lstrip("/"))
    yield from (top / controller / group for group in (own, *own.parents))


def workers_with_files(wanted: int) -> int:
    """Raise the soft limit of open files for further workers; return how many fit."""
    if sys.platform == "win32":
        return wanted
    import resource

    import psutil

    used = psutil.Process().num_fds() + _SPARE_FILES
    needed, limits = used + wanted * _WORKER_FILES, resource.RLIMIT_NOFILE
    given = resource.getrlimit(limits)
    soft, hard = (
        needed if n == resource.RLIM_INFINITY else min(n, needed) for n in given
    )
    if soft < hard:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(limits, (hard, given[1]))
            soft = hard
    return max(0, (soft - used) // _WORKER_FILES)
