"""One process of a case: exchanges timed, and bytes read off the loopback."""

import inspect
import json
import sys
import time

import dbojax as dbo

dbo.processes.start()

import jax
import jax.numpy as jnp
from jax.experimental.multihost_utils import process_allgather, sync_global_devices

from benchmarks.performance.network import exchanges, methods
from benchmarks.performance.network.hosts import loopback
from dbojax.testing import wire


def main(case):
    program = methods.program if "method" in case else exchanges.program
    names = inspect.signature(program).parameters
    run, arguments, traffic, crossings = program(*(case[name] for name in names))
    jax.block_until_ready(run(*arguments))
    seconds, sent, busy = [], [], time.process_time()
    for turn in range(case["repeats"]):
        sync_global_devices(f"before {turn}")
        before, start = loopback(), time.perf_counter()
        jax.block_until_ready(run(*arguments))
        seconds.append((time.perf_counter() - start) / case["trips"])
        sent.append((loopback() - before) / case["trips"])
    busy = (time.process_time() - busy) / case["repeats"] / case["trips"]
    compiled = wire(run)
    return {
        **case,
        "processes": jax.process_count(),
        "message": traffic.message,
        "crossings": crossings,
        "compiled": sum(compiled.values()) // case["trips"],
        "kinds": sorted(compiled),
        "seconds": seconds,
        "sent": sent,
        "busy": process_allgather(jnp.float32(busy)).reshape(-1).tolist(),
    }


if __name__ == "__main__":
    found = main(json.loads(sys.argv[1]))
    if jax.process_index() == 0:
        print(json.dumps(found))
