"""Time a round of gossip on a graph with hubs, against a regular graph and SciPy.

taskset -c 0 python -m benchmarks.performance.hubs [--save]
"""

import argparse
import functools
import time
from collections.abc import Callable

import jax
import networkx as nx
import numpy as np

import dbojax as dbo
from benchmarks.common.report import ROOT, header, insert, table

N, ENTRIES, REPEATS = 10_000, 256, 30


def calls(graph: nx.Graph) -> dict[str, Callable]:
    w = dbo.topology.metropolis(nx.to_scipy_sparse_array(graph))
    mix, v = dbo.mixing.mixer(w), np.random.default_rng(0).random((N, ENTRIES), "f4")
    found = {"SciPy's CSR": functools.partial(w.astype("f4").dot, v)}
    for name, own in ("exact", mix), ("exact, lossy", dbo.mixing.lossy(mix, 0.2)):
        channel = dbo.channels.exact(own)
        given = jax.random.key(0), jax.device_put(v), channel.init(v)
        found[name] = functools.partial(jax.jit(channel.send), *given)
    return found


def milliseconds(call: Callable) -> float:
    begin = time.process_time()
    jax.block_until_ready(call())
    return 1e3 * (time.process_time() - begin)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save", action="store_true", help="write the page")
    flags = parser.parse_args()
    graphs = {
        "regular": calls(nx.random_regular_graph(4, N, 0)),
        "scale-free": calls(nx.barabasi_albert_graph(N, 2, 0)),
    }
    times = [  # in turns, so that all calls meet the same load
        [[*map(milliseconds, own.values())] for own in graphs.values()]
        for _ in range(REPEATS)
    ]
    rows = [
        {"graph": name} | {k: f"{t:.1f}" for k, t in zip(own, median, strict=True)}
        for (name, own), median in zip(graphs.items(), np.median(times, 0), strict=True)
    ]
    lines = [*table(rows), "", f"Median CPU milliseconds; {header()}."]
    print(*lines, sep="\n")
    if flags.save:
        page = ROOT / "benchmarks" / "results" / "topologies.md"
        insert(page, "Gossip on graphs of many shapes", lines, "hubs")


if __name__ == "__main__":
    main()
