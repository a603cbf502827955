"""Ray's tasks as a ``concurrent.futures.Executor``."""

import os
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any

import jax

from dbojax._helpers import _check, _private_jax


def spare_accelerators(*, for_good: bool = False) -> None:
    """Leave this host's accelerators to other processes, unless JAX has started.

    With ``for_good``, this process stays on the CPU. Otherwise it can still use a GPU,
    but reserves none of its memory. The user's own settings win.
    """
    os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
    if for_good and not jax.config.values["jax_platforms"]:
        jax.config.update("jax_platforms", "cpu")


class RayExecutor(Executor):
    """Runs each call as a task with one CPU, and a GPU or TPU if the cluster has any.

    It uses the cluster that this process has joined, or else that of ``RAY_ADDRESS``.
    It never starts one, and searches for none.
    """

    def __init__(self) -> None:
        ray = self._ray = _check.require("ray", "`executor` ray", "ray")
        self._has_joined = not ray.is_initialized()
        if self._has_joined:
            address = os.environ.get("RAY_ADDRESS")
            message = (
                "`executor` ray needs a cluster. Set RAY_ADDRESS to its HOST:PORT."
            )
            _check.that(address, message)
            ray.init(address, log_to_driver=False)
        resources = ray.cluster_resources()
        gpus, tpus = (int(resources.get(kind, 0)) for kind in ("GPU", "TPU"))
        self.slots = gpus or tpus or int(resources.get("CPU", 1))
        # JAX holds its first accelerator until the process ends, although Ray assigns
        # it to other tasks.
        self.reuses_processes = not (gpus or tpus)
        threads = {_private_jax.THREADS: "1"} if self.reuses_processes else {}
        self._task = ray.remote(
            num_cpus=1,
            num_gpus=min(gpus, 1),
            resources={"TPU": 1} if tpus and not gpus else {},
            max_calls=0 if self.reuses_processes else 1,
            max_retries=0,  # the caller repeats a call
            runtime_env={"env_vars": threads},
        )(_call)
        self._unfinished: set[Any] = set()

    def submit(self, fn: Callable, /, *args: Any, **kwargs: Any) -> Future:
        """Start a task."""
        reference = self._task.remote(fn, *args, **kwargs)
        self._unfinished.add(reference)
        future = reference.future()
        future.add_done_callback(lambda _: self._unfinished.discard(reference))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End the tasks that still run, and leave a cluster that this object joined."""
        for reference in list(self._unfinished):
            self._ray.cancel(reference, force=True)
        if self._has_joined:
            self._ray.shutdown()


def _call(fn: Callable, *args: Any, **kwargs: Any) -> Any:
    return fn(*args, **kwargs)
