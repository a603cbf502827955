"""A row of the page: its programs, and what is measured of them."""

import collections
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from benchmarks.common.timing import Repeated, in_turns
from dbojax.base import Tree

TURNS = 5
KERNELS = "the kernels"  # the rival whose time the profiler measures


class Rival(NamedTuple):
    """A program to compare with."""

    timer: Repeated | None  # None for `KERNELS`
    goal: float | None = None  # the largest ratio of our time to its time


class Row(NamedTuple):
    """A compiled program of dbojax, and its rivals by name."""

    name: str
    ours: Repeated
    rivals: dict[str, Rival]
    error: float | None = None  # the `distance` of its result from a CPU's


def distance(found: Any, wanted: Any) -> float:
    """Return the norm of the difference, relative to that of ``wanted``."""
    found, wanted = (np.asarray(a, float) for a in (found, wanted))
    return float(np.linalg.norm(found - wanted) / np.linalg.norm(wanted))


def on_cpu(f: Callable, *args: Tree) -> Tree:
    """Return the result of a function that is compiled for the CPU."""
    with jax.default_device(cpu := jax.devices("cpu")[0]):
        return jax.device_get(jax.jit(f)(*jax.device_put(args, cpu)))


def profile(timer: Repeated) -> list[tuple[str, float, float]]:
    """Return name, launches and seconds of each kernel in a step, the slowest first."""
    options = jax.profiler.ProfileOptions()
    options.python_tracer_level = options.host_tracer_level = 0
    options.enable_hlo_proto = False
    many = min(timer.many, 20 // timer.block)
    with tempfile.TemporaryDirectory() as directory:
        with jax.profiler.trace(directory, profiler_options=options):
            timer.run(many)
        [path] = Path(directory).rglob("*.xplane.pb")
        planes = jax.profiler.ProfileData.from_file(str(path)).planes
    seconds, steps = collections.defaultdict(list), many * timer.block
    for plane in (plane for plane in planes if plane.name.startswith("/device:GPU")):
        for line in (line for line in plane.lines if line.name.startswith("Stream")):
            for event in line.events:
                seconds[event.name].append(event.duration_ns / 1e9)
    found = [(name, len(s) / steps, sum(s) / steps) for name, s in seconds.items()]
    return sorted(found, key=lambda kernel: -kernel[2])


def measured(row: Row) -> dict[str, Any]:
    """Time the programs of a row in turns; the result can be stored as JSON."""
    timers = {name: rival.timer for name, rival in row.rivals.items() if rival.timer}
    timers["dbojax"] = row.ours
    for timer in timers.values():
        timer.calibrate()  # other processes were using the device before
    seconds, kernels = in_turns(timers, TURNS), profile(row.ours)
    if kernels:
        seconds[KERNELS] = sum(time for *_, time in kernels)
    rivals = {
        name: {
            "seconds": float(np.median(seconds[name])),
            "ratio": float(np.median(seconds["dbojax"] / seconds[name])),
            "goal": rival.goal,
        }
        for name, rival in row.rivals.items()
        if name in seconds
    }
    return {
        "name": row.name,
        "seconds": float(np.median(seconds["dbojax"])),
        "rivals": rivals,
        "error": row.error,
        "kernels": kernels,
    }
