"""Measure the bytes that cross between real clients, and between processes.

    python -m benchmarks.deployment [PART ...] [--save]

All parts take 50 CPU minutes. `processes` needs a network namespace, and so Linux.
`views` downloads MNIST and Fashion-MNIST.
"""

import argparse
import json
import subprocess
import sys
from typing import Any

import jax
import numpy as np
import optax
import psutil
from jax.experimental.multihost_utils import sync_global_devices

import dbojax as dbo
from benchmarks.common import rows
from benchmarks.common.clients import counted, packets, size
from benchmarks.common.processes import as_processes
from benchmarks.common.report import ROOT, header, insert, spread, table
from benchmarks.fleets import quality, server, traffic
from benchmarks.performance.network import hosts

PAGE = ROOT / "benchmarks" / "results" / "deployment.md"
CAPACITIES, STEPS = (1, 0.5, 0.5, 0.5, 0.5), 20
ROWS = {"RAFBO+": "rafbo_plus_both", "RAFBO, dense whole models": "rafbo_full"}


def clients() -> list[dict[str, Any]]:
    backbone = dbo.tasks.representation.dense(64, (32,))
    task, found = dbo.tasks.hyper_representation(backbone=backbone), []
    start = task.x0, task.y0
    for name in "rafbo_plus_both", "ef_soba_plus":
        given = task.problem, start, np.resize(CAPACITIES, task.n)
        method = rows.method(name, *given, labels=(backbone.x, backbone.y))
        total = counted(method, start, task.batch)
        sizes = [*map(size, packets(method, start, task.batch, 5))]
        found.append(
            {
                "bytes": f"`{name}`",
                "counted in a round": total,
                "first round": sizes[0],
                "last round": sizes[4],
                "over the count": f"{sizes[4] / total:.2f}",
                "sending the solution": sizes[5],
            }
        )
    return found


def placed(name: str, n: int) -> tuple[dbo.Algorithm, Any, Any]:
    """Return a method, its state and its data on n devices; x has 100 352 entries."""

    def normal(seed: int, *shape: int) -> np.ndarray:
        return np.random.default_rng(seed).standard_normal(shape, "f4") / 16

    def upper(x: jax.Array, y: jax.Array, inputs: jax.Array) -> jax.Array:
        return ((inputs @ x @ y - 1) ** 2).mean()

    problem = dbo.Problem(upper, lambda x, y, b: upper(x, y, b) + (y**2).sum())
    start = normal(0, 784, 128), normal(1, 128, 10)
    if name in ROWS:
        given = f"{ROWS[name]}:rescale=io", problem, start, np.resize(CAPACITIES, n)
        method = rows.method(*given, labels=("_ unit", "unit _"))
    else:
        c = dbo.compressors.blockwise(unbiased=True)
        method = dbo.algorithms.personal(
            problem,
            channel=dbo.channels.ef14(c, c, chunks=True),
            upper_step=optax.adam(0.01),
            participants=2,
        )
    mesh = dbo.mesh(n, devices=jax.devices()[:n])
    data = dbo.load(lambda site: normal(2 + site, 4, 784), n, mesh)
    return method, dbo.start(method, *start, mesh, n=n), data


def at_site() -> None:
    """Print the bytes of a step in the second chunk of each run."""
    dbo.processes.start()
    found, marks = [], []

    def mark(state: Any) -> dict:
        sync_global_devices("counting")
        marks.append(psutil.net_io_counters().bytes_sent)
        sync_global_devices("counted")
        return {}

    for name in *ROWS, "`personal` with chunks":
        method, state, data = placed(name, 4)
        given = method, jax.random.key(0), state, data, 2 * STEPS
        _, history = dbo.run(*given, evaluate=mark, every=STEPS)
        counted, sent = int(history["total_bytes"][0]), (marks[-1] - marks[-2]) // STEPS
        found.append({"bytes in a step": name, "counted": counted, "sent": sent})
    print(json.dumps(found))


def processes() -> list[dict[str, Any]]:
    launch = [sys.executable, "-m", "dbojax", "launch", "-n", "4", "--devices", "1"]
    command = ["env", f"PYTHONPATH={ROOT}", *launch, __file__, "--site"]
    return json.loads(subprocess.check_output(hosts.isolated(command)).splitlines()[-1])


def collectives(name: str, n: int) -> int:
    """Return the bytes that a compiled step sends between n processes."""
    with as_processes():
        method, state, data = placed(name, n)
        shardings = jax.tree.map(lambda a: a.sharding, state), None
        step = jax.jit(method.step, out_shardings=shardings)
        program = step.lower(jax.random.key(0), state, data).compile()
    return sum(dbo.testing.wire(program).values())


def compiled() -> list[dict[str, Any]]:
    return [
        {"bytes in a step": name}
        | {f"{n} sites": collectives(name, n) for n in (16, 32)}
        for name in ROWS
    ]


def accuracies(found: dict[str, list[float]]) -> list[dict[str, Any]]:
    return [
        {"scenario": name, "test accuracy": spread(own)} for name, own in found.items()
    ]


PARTS = {
    "clients": clients,
    "participation": traffic.participation,
    "views": quality.views,
    "least_squares": quality.least_squares,
    "departures": lambda: accuracies(quality.absences()),
    "rhythms": lambda: accuracies(quality.rhythms()),
    "server": server.rows,
    "processes": processes,
    "compiled": compiled,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help=f"of {', '.join(PARTS)}")
    parser.add_argument("--save", action="store_true", help="write the page")
    parser.add_argument("--site", action="store_true", help=argparse.SUPPRESS)
    flags = parser.parse_args()
    if flags.site:
        at_site()
        return
    jax.config.update("jax_num_cpu_devices", 32)
    for part in flags.parts or PARTS:
        print(*(lines := [*table(list(PARTS[part]())), "", f"{header()}."]), sep="\n")
        if flags.save:
            insert(PAGE, "Bytes between sites", lines, part)
        if flags.save and part == "participation":
            traffic.figure().savefig(ROOT / "docs" / "pictures" / "participation.png")


if __name__ == "__main__":
    main()
