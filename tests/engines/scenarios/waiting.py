"""How a scenario and the programs under test wait for each other, and how hosts die."""

import contextlib
import json
import os
import time
from pathlib import Path
from signal import SIGKILL

HOME = Path.home()
RAY = {
    "RAY_TMPDIR": "/dev/shm",  # of this namespace; paths of sockets must be short
    "RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S": "15",
    # For a loaded machine.
    "RAY_raylet_start_wait_time_s": "300",
    "RAY_agent_register_timeout_ms": "300000",
    "RAY_worker_register_timeout_seconds": "300",
    "RAY_worker_niceness": "0",
}


def until(condition, what, limit=900):
    deadline = time.monotonic() + limit
    while not (result := condition()):
        assert time.monotonic() < deadline, f"Gave up waiting for {what}."
        time.sleep(0.2)
    return result


def signal(name):
    (HOME / name).touch()


def wait(name):
    until((HOME / name).exists, name)


def record(name, **fields):
    with open(HOME / f"{name}.jsonl", "a") as file:
        file.write(json.dumps(fields) + "\n")


def add_host(cluster, name, **options):
    """Add a Ray node whose processes inherit `HOST`; `ray start` would probe routes."""
    os.environ.update(RAY, HOST=name)
    cluster.add_node(wait=False, num_cpus=1, object_store_memory=80_000_000, **options)
    del os.environ["HOST"]


def kill_host(name, *others):
    """Kill the processes that have inherited `HOST=name`, and others by their ids.

    Only the scenario's own processes are in this PID namespace.
    """

    def members():
        for path in Path("/proc").glob("[0-9]*/environ"):
            with contextlib.suppress(OSError):
                if f"HOST={name}".encode() in path.read_bytes().split(b"\0"):
                    yield int(path.parent.name)

    left = [*members(), *others]
    while left:
        for pid in left:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, SIGKILL)
        until(lambda left=left: all(map(has_ended, left)), f"the end of {name}")
        left = list(members())


def has_ended(pid):
    """A process holds its ports and locks until its last thread has ended."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return True
    return "State:\tZ" in status and "Threads:\t1\n" in status
