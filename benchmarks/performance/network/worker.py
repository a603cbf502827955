"""One process of the race or of the count of bytes, with the calls of a user."""

import functools
import json
import sys
import time
import warnings
from typing import Any

import jax
from jax.experimental.multihost_utils import sync_global_devices

import dbojax as dbo
from benchmarks.performance.network import hosts, methods
from benchmarks.performance.network.tuning import EVERY, TARGET
from examples.slow_link import train as example


def sent() -> int:
    sync_global_devices("counting")
    return hosts.loopback()


def counted(case: dict, mesh: Any, train: Any) -> dict[str, Any]:
    """Return the reported and the kernel's bytes of each call, from `dbo.start` on."""
    name, steps = case["method"], case["steps"]
    method, start = methods.built(name, steps=steps), methods.start(name, 0)

    def run(**options: Any) -> int:
        state = dbo.start(method, *start, mesh, n=example.SITES)
        given = method, jax.random.key(0), state, methods.batches(train), steps
        return int(dbo.run(*given, **options)[1]["total_bytes"][-1])

    def minimize() -> int:
        options = {"steps": steps, "batch_size": example.BATCH, "check_rounds": 0}
        with warnings.catch_warnings(action="ignore"):  # of the missing check
            data = dbo.Batch(train, train)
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


def raced(case: dict, mesh: Any, train: Any) -> list[dict[str, Any]]:
    """Run until the test accuracy reaches the target, for each bandwidth and seed."""
    name, test = case["method"], example.load(case["directory"], "test", mesh)
    method, draw = methods.built(name, **case["settings"]), methods.batches(train)

    @functools.cache
    def started(seed: int) -> Any:
        return dbo.start(method, *methods.start(name, seed), mesh, n=example.SITES)

    def once(rate: int, seed: int) -> dict[str, Any]:
        def evaluate(state: Any) -> None:
            scores.append(float(methods.accuracy(method.solution(state), test)))
            marks.append(time.perf_counter())
            if scores[-1] >= TARGET:
                raise dbo.Stop

        if jax.process_index() == 0:
            hosts.shape(rate)
        before, begin, marks, scores = sent(), time.perf_counter(), [], []
        given = jax.random.key(seed), started(seed), draw, case["settings"]["steps"]
        _, history = dbo.run(method, *given, evaluate=evaluate, every=EVERY)
        first = float(history["seconds"][EVERY - 1])
        return {
            "rate": rate,
            "accuracy": scores,
            "seconds": [first + mark - marks[0] for mark in marks],
            "compilation": marks[0] - begin - first,
            "steps": len(history),
            "rounds": int(history["rounds"][-1]),
            "reported": int(history["total_bytes"][-1]),
            "sent": sent() - before,
        }

    return [once(rate, seed) for rate, seed in case["runs"]]


if __name__ == "__main__":
    dbo.processes.start()
    case, mesh = json.loads(sys.argv[1]), dbo.mesh(example.SITES)
    work = raced if "runs" in case else counted
    print(json.dumps(work(case, mesh, example.load(case["directory"], "train", mesh))))
