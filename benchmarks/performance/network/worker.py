"""One process of the race or of the count of bytes, with the calls of a user."""

import functools
import json
import sys
import time
import warnings
from typing import Any

import jax
import numpy as np
from jax.experimental.multihost_utils import process_allgather, sync_global_devices

import dbojax as dbo
from benchmarks.performance.network import hosts, methods, timing
from benchmarks.performance.network.racers import RACERS
from benchmarks.performance.network.tasks import TASKS
from examples.slow_link import train as example


def sent() -> int:
    sync_global_devices("counting")
    return hosts.loopback()


def counted(case: dict, mesh: Any, train: Any) -> dict[str, Any]:
    """Return the reported and the kernel's bytes of each call, from `dbo.start` on."""
    name, steps = case["method"], case["steps"]
    method, start = methods.built(name, steps=steps, mesh=mesh), methods.start(name, 0)

    def run(**options: Any) -> int:
        state = dbo.start(method, *start, mesh, n=example.SITES)
        given = method, jax.random.key(0), state, methods.batches(name, train), steps
        return int(dbo.run(*given, **options)[1]["total_bytes"][-1])

    def minimize() -> int:
        options = {"steps": steps, "batch_size": example.BATCH, "check_rounds": 0}
        with warnings.catch_warnings(action="ignore"):  # of the missing check
            data = example.levels(train)
            found = dbo.minimize(
                example.problem, *start, data, method=lambda _: method, **options
            )
        return found.traffic.total

    saving = {"checkpoint": f"{case['directory']}/{name}", "resume": False}
    calls = {
        "run": run,
        "checkpoints": functools.partial(run, callbacks=[dbo.progress()], **saving),
        "minimize": minimize,
    }
    found = {}
    for call in case["calls"]:
        before, reported = sent(), calls[call]()
        found[call] = reported, sent() - before
    return found


def raced(case: dict, mesh: Any, train: Any) -> list[timing.Run]:
    """Run until the test accuracy reaches the target, for each seed."""
    task, racer = TASKS[case["race"]], RACERS[case["race"]][case["method"]]
    settings, test = case["settings"], example.load(case["directory"], "test", mesh)
    method = timing.without_metrics(racer.build(task, settings, mesh))
    method = method._replace(step=jax.jit(method.step))  # all seeds share one trace
    draw, begin = timing.batches(task, racer, settings, train), time.process_time()

    started = jax.jit(lambda x, y: dbo.start(method, x, y, mesh, n=example.SITES))

    def given(seed: int) -> tuple:
        return jax.random.key(seed), started(*task.start(seed)), draw

    # One chunk compiles the steps and the evaluation, and opens all connections.
    timing.timed(task, method, settings, given(0), test, lambda run: True)
    compilation = time.process_time() - begin

    def once(rate: int, seed: int) -> timing.Run:
        if jax.process_index() == 0:
            hosts.shape(rate)
        start, before = given(seed), sent()
        with hosts.priority():
            run = timing.timed(task, method, settings, start, test)
        # A chunk ends with its last process, whose messages may still be on the link.
        chunks = process_allgather(np.diff(np.float32([0, *run["seconds"]]))).max(0)
        run["seconds"] = np.cumsum(chunks).tolist()
        return run | {"sent": sent() - before, "compilation": compilation}

    return [once(rate, seed) for rate, seed in case["runs"]]


if __name__ == "__main__":
    dbo.processes.start()
    case, mesh = json.loads(sys.argv[1]), dbo.mesh(example.SITES)
    work = raced if "runs" in case else counted
    print(json.dumps(work(case, mesh, example.load(case["directory"], "train", mesh))))
