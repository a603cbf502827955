"""Run a script on a Ray cluster, and restart it when hosts die or join.

This module needs the extra ``ray``.
"""

import functools
import os
import runpy
import socket
import sys
from collections.abc import Callable, Sequence
from typing import Any

from dbojax._helpers import _check

__all__ = ["trainer"]


def trainer(
    script: str | os.PathLike | Callable[[], Any],
    arguments: Sequence[str] = (),
    *,
    workers: int | tuple[int, int],
    nodes: int | None = None,
    restarts: int = 10,
    run_config: Any = None,
    **scaling: Any,
) -> Any:
    """Return a Ray Train ``JaxTrainer`` that runs a script in each worker.

    The script is the same as for any other launcher. It calls ``dbo.processes.start()``
    first, and resumes from a checkpoint directory that all hosts share. When a host
    dies or joins, Ray starts the script again with the workers that are there. The
    nodes are divided among them, and each node keeps its data and its state. Ray looks
    for new hosts every 60 s, which ``elastic_resize_monitor_interval_s`` changes.

    Args:
        script: a function without arguments, or the path of a script: relative to the
            ``working_dir`` of Ray's runtime environment, or absolute on all hosts.
        arguments: command-line arguments of the script.
        workers: number of worker processes, or ``(least, most)``.
        nodes: number of nodes in the script's ``dbo.mesh``. The largest number of
            workers that divides them evenly takes part, and the others stand by. By
            default, and on TPUs, all workers take part.
        restarts: number of failures after which the run ends; -1 for no limit.
        run_config: a ``ray.train.RunConfig``, whose failure configuration then replaces
            ``restarts``.
        scaling: further arguments of ``ray.train.ScalingConfig``, such as
            ``use_gpu``, ``use_tpu``, ``topology`` and ``resources_per_worker``.

    Returns:
        A trainer; its method ``fit()`` runs the script to its end.
    """
    if nodes is not None:
        _check.count(nodes, "nodes")
    _check.that(
        not isinstance(arguments, str) and not (arguments and callable(script)),
        f"`arguments` must be a list of strings for a script, got {arguments!r}.",
    )
    train = _check.require("ray.train", "Running on Ray", "ray")
    ray_jax = _check.require("ray.train.v2.jax", "Running on Ray", "ray")
    config = train.ScalingConfig(num_workers=workers, **scaling)
    devices = int((config.resources_per_worker or {}).get("GPU", 1)) or 1
    _check.that(
        nodes is None or nodes % devices == 0,
        f"`nodes` must be a multiple of the {devices} GPUs of a worker, got {nodes}.",
    )
    if not callable(script):
        script = functools.partial(_run_script, os.fspath(script), list(arguments))
    failures = train.FailureConfig(max_failures=restarts)

    def worker() -> None:
        # On TPUs, JaxTrainer has connected the processes, since it knows the slices.
        if config.use_tpu or _join(nodes and nodes // devices):
            script()

    return ray_jax.JaxTrainer(
        worker,
        jax_config=ray_jax.JaxConfig(use_tpu=config.use_tpu),
        scaling_config=config,
        run_config=run_config or train.RunConfig(failure_config=failures),
    )


def _join(blocks: int | None) -> bool:
    """Tell ``dbo.processes.start`` of the others; return False in a spare worker."""
    ray = _check.require("ray", "Running on Ray", "ray")
    collective = _check.require("ray.train.collective", "Running on Ray", "ray")
    context, host = ray.train.get_context(), ray.util.get_node_ip_address()
    rank, available = context.get_world_rank(), context.get_world_size()
    size = max(k for k in range(1, available + 1) if (blocks or k) % k == 0)
    ipv6 = ":" in host
    with socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET) as probe:
        probe.bind((host, 0))
        own = f"{f'[{host}]' if ipv6 else host}:{probe.getsockname()[1]}"
        address = collective.broadcast_from_rank_zero(own)
    os.environ["DBOJAX_PROCESS"] = f"{address} {size} {rank}"
    return rank < size


def _run_script(path: str, arguments: list[str]) -> None:
    """Run a script as ``python`` would."""
    # Ray Train changes the directory, but leaves the job's `working_dir` in `sys.path`.
    places = (os.path.join(directory, path) for directory in sys.path)
    path = next(filter(os.path.isfile, places), path)
    sys.argv = [path, *arguments]
    sys.path.insert(0, os.path.dirname(os.path.abspath(path)))
    try:
        runpy.run_path(path, run_name="__main__")
    except SystemExit as end:  # Ray would take it for the death of the worker
        if end.code:
            raise RuntimeError(f"{path} exited with {end.code!r}.") from end
