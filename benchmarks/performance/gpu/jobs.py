"""The work of each process: ``python -m benchmarks.performance.gpu.jobs NAME``."""

import itertools
import sys
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, NamedTuple

import dbojax as dbo
from benchmarks.common.report import header
from benchmarks.performance.floors.__main__ import ROWS
from benchmarks.performance.gpu import (
    messages,
    networks,
    pool,
    rows,
    runs,
    scores,
    steps,
)


class Job(NamedTuple):
    """Rows that one process compiles and measures."""

    table: str
    make: Callable[[bool], Any]  # of `small`; it returns `Row`s, or scores
    on_cpu: bool = False


def _jobs() -> Iterable[tuple[str, Job]]:
    """Yield the jobs by name, those that compile longest first."""
    yield "update", Job("networks", networks.update)
    yield "training", Job("networks", networks.training)
    for label, role in itertools.product(networks.BILEVEL, "yx"):
        make = partial(networks.bilevel, label, role)
        yield f"{networks.BILEVEL[label]} {role}", Job("networks", make)
    for number, system in enumerate(dbo.bench.SYSTEMS):
        make = partial(scores.of_system, number)
        yield f"scores {system.methods[0]}", Job("scores", make)
        yield f"scores {system.methods[0]} cpu", Job("scores", make, on_cpu=True)
    for label, hidden in itertools.product(ROWS, steps.HIDDEN):
        make = partial(steps.step, label, hidden)
        yield f"step {label}, {hidden}", Job("steps", make)
    for label, name in runs.METHODS.items():
        yield f"run {name}", Job("runs", partial(runs.loop, label))
    groups = [list(messages.COMPRESSORS)[i : i + 4] for i in range(0, 16, 4)]
    for shape, names in itertools.product(messages.SHAPES, groups):
        make = partial(messages.compressors, names, shape)
        yield f"compressors {groups.index(names)} {shape[1]}", Job("compressors", make)
    for name in messages.GRAPHS:
        yield f"gossip {name}", Job("gossip", partial(messages.gossip, name))


JOBS = dict(_jobs())
# Each function that makes rows, and each rival in PyTorch.
SMALL = (
    *("update", "training", "ef_soba_plus y", "scores cd_adam", "scores cd_adam cpu"),
    *("step C²DFB, top 20 %, 128", "step CD-Adam, sign, 128", "run cd_adam"),
    *("compressors 0 100000", "gossip star of 1024"),
)


def main(name: str, *options: str) -> None:
    job = JOBS[name]
    found = list(job.make("--small" in options))
    stamp = header()
    if job.table != "scores":
        rows.profile(found[0].ours)  # its first use loads a library
        pool.wait_for_turn()
        found = list(map(rows.measured, found))
    if torch := sys.modules.get("torch"):
        stamp += f"; PyTorch {torch.__version__}"
    pool.answer({"rows": found, "stamp": stamp})


if __name__ == "__main__":
    main(*sys.argv[1:])
