"""Bytes of an exchange: the meter, the compiled program, the operating system.

    python -m benchmarks.performance.network.wire    # six minutes on one core
    python -m benchmarks.performance.network.wire --steps    # of whole methods

The meter counts a message per directed link. Of those, the compiled program sends what
crosses between devices: each message once to each device that asks for it. Both are
compared on 8 virtual devices for every compressor, graph and number of nodes per
device. The operating system's counters are those of the loopback in a network namespace
of its own, with 4 processes of one device and an MTU of 1500; they hold headers and
acknowledgements as well. Linux, as a user who may make namespaces.
"""

import argparse
import itertools

import jax

jax.config.update("jax_num_cpu_devices", 8)

import numpy as np

from benchmarks.common.report import TIMINGS, header, insert, table
from benchmarks.performance.network.exchanges import COMPRESSORS, GRAPHS, program
from benchmarks.performance.network.hosts import can_isolate, launched
from benchmarks.performance.network.methods import METHODS
from dbojax.testing import wire

ENTRIES, TRIPS = 4000, 3
NODES = (8, 16, 32)


def in_program(compressor, graph, n):
    """Return how many of the messages on all links cross between devices."""
    compiled, _, traffic, crossings = program(compressor, graph, n, ENTRIES, TRIPS)
    sent, expected = wire(compiled), traffic.message * crossings * TRIPS
    if sum(sent.values()) != expected:
        raise SystemExit(f"{compressor}, {graph}, {n}: {sent}, not {expected}.")
    return f"{crossings} of {traffic.total // traffic.message}"


def in_kernel(compressor):
    case = {"compressor": compressor, "graph": "ring", "nodes": 4, "entries": 100_000}
    found = launched(case | {"trips": 20, "repeats": 5}, 4, namespace=True)
    sent = float(np.median(found["sent"]))
    return {
        "message": compressor,
        "bytes, program": found["compiled"],
        "bytes, system": f"{sent:.0f}",
        "more, %": f"{100 * (sent / found['compiled'] - 1):.1f}",
    }


def of_method(method):
    case = {"method": method, "nodes": 4, "trips": 10, "repeats": 2}
    found = launched(case, 4, namespace=True)
    metered, sent = found["message"] * found["crossings"], np.median(found["sent"])
    # A number that is summed around a ring crosses 6 links instead of 12.
    if found["compiled"] + found["reduced"] != metered:
        raise SystemExit(f"{method}: {found['compiled']} bytes, not {metered}.")
    return {
        "step": method,
        "12 × `Traffic.message`": metered,
        "bytes, program": found["compiled"],
        "bytes, system": f"{sent:.0f}",
        "more, %": f"{100 * (sent / metered - 1):.1f}",
    }


def steps():
    if not can_isolate():
        raise SystemExit("No network namespace for this user.")
    lines = [f"{header()}.", "", *table([of_method(name) for name in METHODS])]
    print(*lines, sep="\n")
    insert(TIMINGS, "Timings", lines, part="bytes of steps")


def exchanges():
    rows = []
    for graph in GRAPHS:
        crossing = {f"{n} nodes": in_program("dense", graph, n) for n in NODES}
        rows.append({"graph": graph, **crossing})
    others = [name for name in COMPRESSORS if name != "dense"]
    for case in itertools.product(others, GRAPHS, NODES):
        in_program(*case)
    cases = len(COMPRESSORS) * len(GRAPHS) * len(NODES)
    print(f"{header()}. Equal in all {cases} cases.", "", *table(rows), sep="\n")
    if not can_isolate():
        print("\nNo network namespace for this user, so no counters of the system.")
        return
    names = ("dense", "top-k 1 %", "sign", "QSGD, 4 bits", "bfloat16")
    print("\nCounters of the system, for 100 000 entries on a ring of 4 processes:\n")
    print(*table([in_kernel(name) for name in names]), sep="\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--steps", action="store_true", help='of the "+" forms instead')
    steps() if parser.parse_args().steps else exchanges()
