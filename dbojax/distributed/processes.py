"""Run one script as several processes, on this host or on a cluster."""

import atexit
import contextlib
import functools
import math
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any, NamedTuple

import jax
from jax.experimental import multihost_utils
from jax.extend.backend import register_backend_factory

from dbojax._helpers import _check, _private_jax
from dbojax.nodes import _departures

__all__ = ["launch", "start"]

_VARIABLE = "DBOJAX_PROCESS"  # address of process 0, number of processes, rank
_SILENT = 5.0  # seconds until `start` says that it waits
_EXAMPLE = f'{_VARIABLE}="10.0.0.1:1234 4 0" python train.py'


class _Launcher(NamedTuple):
    """Variables that `mpirun` sets in each process."""

    size: str  # number of processes
    rank: str
    local_size: str  # number of processes on this host
    local_rank: str


_MPI = (
    _Launcher(  # Open MPI
        size="OMPI_COMM_WORLD_SIZE",
        rank="OMPI_COMM_WORLD_RANK",
        local_size="OMPI_COMM_WORLD_LOCAL_SIZE",
        local_rank="OMPI_COMM_WORLD_LOCAL_RANK",
    ),
    _Launcher(  # MPICH and Intel MPI
        size="PMI_SIZE",
        rank="PMI_RANK",
        local_size="MPI_LOCALNRANKS",
        local_rank="MPI_LOCALRANKID",
    ),
)
# Variables that name one call of `mpirun`: in Open MPI 5, and in Intel MPI.
_JOB_NAMES = ("PMIX_NAMESPACE", "I_MPI_HYDRA_UUID")


def start(**options: Any) -> None:
    """Connect to the other processes of this run; with one process, do nothing.

    Call it first in a script that ``dbojax launch``, ``srun``, ``mpirun``, ``torchrun``
    or :func:`dbojax.distributed.ray_train.trainer` starts several times. To start the
    processes by hand, give each the address of process 0, the number of processes, and
    its zero-based rank: ``DBOJAX_PROCESS="10.0.0.1:1234 4 0" python train.py``. If
    ``jax.distributed`` is already initialized, it stays as it is.

    Under torchrun, JAX takes the port after ``MASTER_PORT``, or that port itself if
    torchrun leaves it free. ``JAX_COORDINATOR_PORT`` sets another one, also under MPI.

    An uncaught exception or SIGTERM then ends the process. With JAX alone, it would
    wait for the other processes, or continue. After an exception, the earlier
    ``sys.excepthook`` runs, and then the ``atexit`` handlers for at most 10 s. If a
    process leaves its script, as by ``sys.exit``, those that wait for it in an exchange
    of dbojax end with an error.

    With a loopback address, e.g. ``127.0.0.1:1234``, the processes listen on loopback
    alone. Otherwise they accept anyone who can reach them, and nothing is encrypted.
    JAX's ``mtls_*`` options protect the coordinator, but not the collectives.

    It also restores the SIGTERM handler that JAX replaces, chooses the network
    interface of the CPUs' collectives, and sets ``no_grpc_proxy`` to the coordinator's
    host if a proxy is configured. To avoid these changes and the hooks, call
    ``jax.distributed.initialize`` yourself.

    **Launchers.** With Open MPI 5, MPICH or Intel MPI on several hosts, export
    ``JAX_COORDINATOR_ADDRESS=HOST:1234`` to all ranks. On Kubernetes, use the job's
    completion index as the rank, and on a TPU pod, pass
    ``cluster_detection_method="gcetpu"``; neither is tested. Under nested launchers,
    the innermost gives the ranks.

    **GPUs.** Each of several processes on a host gets one GPU, and a single one gets
    all. Processes that you start by hand are known to share a host only if the address
    is loopback. Otherwise JAX decides: each takes all GPUs, or one inside SLURM. To
    choose yourself, set ``JAX_LOCAL_DEVICE_IDS`` or pass ``local_device_ids``. If
    ``CUDA_VISIBLE_DEVICES`` lists fewer GPUs than the host has processes, a process
    takes all of these.

    **Comparisons.** ``dbo.load``, ``dbo.start``, ``dbo.run`` and ``dbo.minimize``
    compare their arguments between the processes. They send a few kB of digests,
    shapes, constants and random projections, and no samples.

    - It is an error if the key, a replicated start, the method's constants, the options
      of the run, or the shapes of the data differ. Pad the data to one length, and pass
      callbacks in all processes or in none, since they shorten the chunks. In
      ``run``, a different key is just a warning if only the sampler uses it.
    - Starts count as equal within about 1e-4 of a leaf's norm. They may differ on a
      graph and for a personal y, and give a warning if a federated server averages
      them.
    - Other versions of dbojax, JAX or optax give a warning, as does any other
      difference of the traced step. That includes numbers inside an objective, such as
      a regularization strength, since they may be a node's own data. It also includes
      an optax learning rate in an unrolled solver, the constants of a plain step
      function, and constants across versions of JAX or optax. If both the version of
      dbojax and the traced step differ, that is an error.
    - Callbacks, your own loop, and the objectives under Newton's method are not
      compared. In ``minimize``, a callback must stop all processes or none. In ``run``,
      your own callback stops all processes if it stops one.

    **Timeouts.** On CPUs, the others end at their next exchange if a process is killed,
    and within 15 s if it leaves its script. If it freezes or loses its link, they end
    after ``heartbeat_timeout_seconds``, which is also how accelerators may notice a
    kill. In a collective of your own, they wait for ``shutdown_timeout_seconds``, by
    default 300. Raise that limit if one process works for longer after the others have
    finished.

    Args:
        options: arguments of ``jax.distributed.initialize``, needed only if no launcher
            specifies them: ``coordinator_address="host:port", num_processes=4,
            process_id=0``. ``heartbeat_timeout_seconds``, by default 100, is the time
            after which a silent process counts as lost.

    Raises:
        ValueError: if several processes were started, but the address of process 0 is
            unknown.

    Examples:
        >>> dbo.processes.start()
        >>> jax.process_count()
        1
    """
    detected = _from_environment(options.get("coordinator_address"))
    if jax.distributed.is_initialized():
        return
    if detected is None and not options:
        return
    options = (detected or {}) | options
    address = options.get("coordinator_address") or os.getenv("JAX_COORDINATOR_ADDRESS")
    bind = options.get("coordinator_bind_address")
    bind = bind or os.getenv("JAX_COORDINATOR_BIND_ADDRESS") or address
    local = _is_loopback(address) and _is_loopback(bind)
    # A host's name is not bound, since it may resolve to loopback at the host itself.
    if local or re.fullmatch(r"([\d.]+|\[.+\]):\d+", bind or ""):
        options["coordinator_bind_address"] = bind  # JAX would take all interfaces
    rank, size = options.get("process_id"), options.get("num_processes")
    if _is_loopback(address) and size and rank is not None:
        options = _own_gpus(rank, size) | options
    if address and any("_proxy" in name.lower() for name in os.environ):
        # Otherwise gRPC would ask the proxy for the way to the first process.
        os.environ.setdefault("no_grpc_proxy", address.rpartition(":")[0])
    before = signal.getsignal(signal.SIGTERM)
    with _told_to_wait(address):
        jax.distributed.initialize(**options)
    if before is not None and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, before)  # JAX's preemption service ignores it
    _listen_on_the_network(local)
    sys.excepthook = functools.partial(_uncaught, sys.excepthook)
    # New links between CPUs time out after 30 s, so open them now.
    multihost_utils.sync_global_devices("dbojax.processes.start")
    _departures.watch()


def _uncaught(
    earlier: Callable, kind: type[BaseException], error: BaseException, trace: Any
) -> None:
    """Call the earlier hook and the exit handlers, but wait for no other process."""
    if "Gloo" in str(error):
        error.add_note(
            "dbojax: another process has ended or cannot be reached; see its output. "
            "Start all processes again to resume from the last checkpoint."
        )
    earlier(kind, error, trace)
    threading.Timer(_departures.GRACE, _departures.fail).start()
    atexit.unregister(_departures.announce)  # the coordinator may be gone
    atexit.unregister(_private_jax.exit_handler())
    atexit._run_exitfuncs()
    _departures.fail()


def _is_loopback(address: str | None) -> bool:
    """Return whether an address is loopback on every host, unlike a host's name."""
    return bool(re.fullmatch(r"(localhost|127(\.\d+){3}|\[::1\]):\d+", address or ""))


@contextlib.contextmanager
def _told_to_wait(address: str | None) -> Iterator[None]:
    """Say that this process waits for the others, if that takes some seconds."""
    place = f" at {address}" if address else ""
    text = f"dbojax: waiting for the other processes{place}\n"
    notice = threading.Timer(_SILENT, sys.stderr.write, [text])
    notice.daemon = True
    notice.start()
    try:
        yield
    finally:
        notice.cancel()


def _from_environment(address: str | None) -> dict[str, Any] | None:
    """Return what the innermost launcher says of the processes; None if there is one.

    The ranks of ``mpirun`` inherit the variables of the SLURM step that started its
    proxies, one per host. ``srun`` itself may set ``PMI_SIZE``, but no local size.
    """
    if given := os.environ.pop(_VARIABLE, None):
        return _parsed(given)
    if "TORCHELASTIC_RUN_ID" in os.environ:
        return _from_torchrun()
    slurm = _number("SLURM_STEP_NUM_TASKS") > 1
    for launcher in _MPI:
        mpirun = launcher.local_size in os.environ
        if launcher.size in os.environ and (mpirun or not slurm):
            many = _number(launcher.size) > 1
            if many or slurm:
                return _from_mpi(launcher, address) if many else None
    if slurm and "SLURM_LOCALID" in os.environ:
        tasks, hosts = _number("SLURM_STEP_NUM_TASKS"), _number("SLURM_STEP_NUM_NODES")
        return _own_gpus(_number("SLURM_LOCALID"), math.ceil(tasks / hosts))
    # JAX itself reads the variables of SLURM and of TPU pods.
    return {} if slurm or "," in os.environ.get("TPU_WORKER_HOSTNAMES", "") else None


def _number(name: str) -> int:
    return int(os.environ.get(name) or 1)


def _parsed(given: str) -> dict[str, Any]:
    """Return the arguments of `jax.distributed.initialize` in ``DBOJAX_PROCESS``."""
    match = re.fullmatch(r"(\S+:\d+) (\d+) (\d+)", " ".join(given.split()))
    good = match and int(match[3]) < int(match[2])
    _check.that(
        good,
        f"`{_VARIABLE}` needs the address of the first process with a port, the number "
        f"of processes, and the zero-based rank: `{_EXAMPLE}`; got "
        f"{given!r}.",
    )
    names = ("coordinator_address", "num_processes", "process_id")
    address, *numbers = given.split()
    return dict(zip(names, (address, *map(int, numbers)), strict=True))


def _from_mpi(launcher: _Launcher, address: str | None) -> dict[str, Any]:
    """Return the arguments of `jax.distributed.initialize` under ``mpirun``."""
    gpus = {}
    if launcher.local_rank in os.environ:
        gpus = _own_gpus(_number(launcher.local_rank), _number(launcher.local_size))
    if "OMPI_MCA_orte_hnp_uri" in os.environ:  # Open MPI 4, which JAX prefers to SLURM
        return gpus
    size = _number(launcher.size)
    address = address or os.environ.get("JAX_COORDINATOR_ADDRESS")
    if address is None and _number(launcher.local_size) == size:
        address = f"127.0.0.1:{_shared_port()}"
    # Inside a SLURM step, JAX takes the first host of the step.
    _check.that(
        address or "SLURM_STEP_NODELIST" in os.environ,
        f"`mpirun` started {size} processes on several hosts, and the address of "
        "process 0 is unknown. Set `JAX_COORDINATOR_ADDRESS=host:1234`, where `host` "
        "runs process 0, in all of them.",
    )
    return gpus | {
        "coordinator_address": address,
        "num_processes": size,
        "process_id": int(os.environ[launcher.rank]),
    }


def _from_torchrun() -> dict[str, Any] | None:
    """Return the arguments of `jax.distributed.initialize` under ``torchrun``."""
    if _number("WORLD_SIZE") == 1:
        return None
    host, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        port += 1  # torchrun itself listens on its port
    port = os.environ.get("JAX_COORDINATOR_PORT") or port
    return _own_gpus(_number("LOCAL_RANK"), _number("LOCAL_WORLD_SIZE")) | {
        "coordinator_address": f"[{host}]:{port}" if ":" in host else f"{host}:{port}",
        "num_processes": _number("WORLD_SIZE"),
        "process_id": int(os.environ["RANK"]),
    }


def _own_gpus(rank: int, processes: int) -> dict[str, Any]:
    """Return the argument that selects the GPUs of one of a host's processes."""
    if os.environ.get("JAX_LOCAL_DEVICE_IDS"):
        return {}
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    are_assigned = visible is not None and len(visible.split(",")) < processes
    # An empty list selects all. For None, JAX takes one GPU under SLURM and Open MPI.
    return {"local_device_ids": [] if processes == 1 or are_assigned else [rank]}


def _shared_port() -> int:
    """Return a port that all ranks on this host compute, also under wrapper scripts."""
    if port := os.environ.get("JAX_COORDINATOR_PORT"):
        return int(port)
    job = next(filter(None, map(os.environ.get, _JOB_NAMES)), None)
    return 61440 + (zlib.crc32(job.encode()) if job else _launcher_id()) % 4096


def _launcher_id() -> int:
    """Return the process id of MPICH's proxy, which starts a session for each rank."""
    with contextlib.suppress(OSError, AttributeError):
        status = Path(f"/proc/{os.getsid(0)}/stat").read_bytes()
        return int(status.rpartition(b")")[2].split()[1])  # the leader's parent
    return os.getppid()  # without /proc; right unless there is a wrapper


def _listen_on_the_network(local: bool = False) -> None:
    """Let the CPUs of other hosts reach this one, unless all processes are ``local``.

    JAX tells them the address that belongs to the name of this host. On many systems
    that is 127.0.0.1 or 127.0.1.1, which leads each host to itself.
    """
    address, cpu_client = _private_jax.gloo()
    own = _own_address(address) if cpu_client else None
    if cpu_client and own and (local or not (own == "::1" or own.startswith("127."))):
        factory = functools.partial(cpu_client, own)
        register_backend_factory("cpu", factory, priority=0, fail_quietly=False)


def _own_address(address: str) -> str | None:
    """Return the address of the network card that leads to ``address``."""
    host, _, port = address.rpartition(":")
    try:
        routes = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_DGRAM)
        family, kind, _, _, there = routes[0]
        with socket.socket(family, kind) as probe:
            probe.connect(there)  # sends nothing
            return probe.getsockname()[0]
    except OSError:
        return None


def _gpus() -> int:
    """Count the GPUs that `launch` would deal out, without holding their memory."""
    if os.getenv("JAX_LOCAL_DEVICE_IDS") or not PathFinder.find_spec("jax_plugins"):
        return 0
    code = "import jax; print(sum(d.platform == 'gpu' for d in jax.devices()))"
    found = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, check=False
    )
    return 0 if found.returncode else int(found.stdout.split()[-1])


def launch(command: Sequence[str], n: int, devices: int | None = None) -> int:
    """Run a script as ``n`` processes on this host; if one fails, end the others.

    The script calls ``dbo.processes.start()`` first. The terminal shows the output of
    process 0 and the errors of all. The processes listen on loopback alone.

    Args:
        command: arguments of ``python``, e.g. ``["script.py", "--steps", "100"]``.
        n: number of processes.
        devices: virtual CPU devices per process; None uses the devices that JAX finds.
            Of several processes, each gets one of the visible GPUs.

    Returns:
        0, or the exit status of the process that failed, as in ``subprocess``.
    """
    _check.count(n, "n", "processes")
    if n > 1 and devices is None and 0 < (count := _gpus()) < n:
        print(
            f"dbojax: each of the {n} processes needs a GPU of its own, and JAX finds "
            f"{count}. Add `--devices 1` to run on CPUs, or start at most {count}; one "
            "process can hold several nodes.",
            file=sys.stderr,
        )
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    shared = dict(os.environ, JAX_COORDINATOR_BIND_ADDRESS=address)
    if devices is not None:
        shared |= {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": str(devices)}
    children: list[subprocess.Popen] = []
    try:
        for rank in range(n):
            own = shared | {_VARIABLE: f"{address} {n} {rank}"}
            output = subprocess.DEVNULL if rank else None
            child = subprocess.Popen([sys.executable, *command], env=own, stdout=output)
            children.append(child)
        codes: list[int | None] = [None]
        while None in codes and not any(codes):
            time.sleep(0.05)
            codes = [child.poll() for child in children]
        if status := next(filter(None, codes), 0):
            failed = f"process {codes.index(status)} ended with status {status}"
            print(f"dbojax: {failed}; ending the others", file=sys.stderr)
        return status
    finally:
        for child in children:
            child.kill()
            child.wait()
