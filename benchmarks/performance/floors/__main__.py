"""Time compressed steps beside their floor, plain JAX and PyTorch.

    python -m benchmarks.performance.floors   # 100 000 parameters
    python -m benchmarks.performance.floors --hidden 1280 --only steps   # a million

The programs of a row take turns on one core, and ratios are taken within a turn. The
column of PyTorch needs `pip install torch`, and is measured on a CPU only.
"""

import argparse
import importlib.util
from typing import NamedTuple

import jax
import numpy as np

import dbojax as dbo
from benchmarks.common.report import TIMINGS, header, insert, quartiles, table
from benchmarks.common.timing import Loop, called, in_turns, prepare
from benchmarks.performance.floors import clients, ours, overheads, plain, profile
from benchmarks.performance.floors import work as w

K = dbo.compressors


class Row(NamedTuple):
    """A method with a compressor."""

    method: str
    compressor: dbo.Compressor | None  # None: the method's own
    in_torch: str | None  # the name of the compressor in `pytorch`


ROWS = {
    "C²DFB, top 20 %": Row("c2dfb", K.top_k(0.2), "top_k"),
    "C²DFB, qsgd": Row("c2dfb", K.scaled(K.qsgd(7)), None),
    "C²DFB, sign": Row("c2dfb", K.sign(), "sign"),
    "CD-Adam, top 20 %": Row("cd_adam", K.top_k(0.2), "top_k"),
    "CD-Adam, sign": Row("cd_adam", K.sign(), "sign"),
    "EF-SOBA, rand-k 10 %": Row("ef_soba", K.random_k(0.1), None),
}
PLUS = {
    "CD-Adam+": Row("cd_adam_plus", None, None),
    "EF-SOBA+": Row("ef_soba_plus", None, None),
}
GROWING = "C²DFB, top 20 %", "CD-Adam, top 20 %", "EF-SOBA, rand-k 10 %"


def timer(step, state, batch):
    """Return a timer of one step in a compiled loop."""

    def body(carry, i):
        state, batch = carry
        return step(jax.random.fold_in(jax.random.key(0), i), state, batch), batch

    return Loop(body, (state, batch))


def check(label, work, program, others):
    """Stop unless all rivals move y as dbojax does in their first step."""

    def first_step(program):
        key = jax.random.key(0)
        return program.y(jax.jit(program.step)(key, program.state, work.batch))

    wanted = first_step(program)
    move = np.linalg.norm(wanted - program.y(program.state))
    for name, other in others.items():
        got = other().numpy() if callable(other) else first_step(other)
        if (gap := np.linalg.norm(got - wanted) / move) > 0.05:
            raise SystemExit(
                f"{label}: {name} is {gap:.0%} of a step away from dbojax."
            )


def step_row(label, work, turns):
    """Return the row of the table of steps, and that of the profile."""
    method, compressor, in_torch = (ROWS | PLUS)[label]
    on_cpu = jax.default_backend() == "cpu"
    program, others = getattr(ours, method)(work, compressor), {}
    if hasattr(plain, method):
        others["plain JAX"] = getattr(plain, method)(work, compressor)
    if in_torch and on_cpu and importlib.util.find_spec("torch"):
        from benchmarks.performance.floors import pytorch

        others["PyTorch"] = getattr(pytorch, method)(work, getattr(pytorch, in_torch))
    if in_torch:  # the other compressors are random
        check(label, work, program, others)
    timers = {"floor": timer(*getattr(ours, f"{method}_floor")(work), work.batch)}
    for name, each in {"dbojax": program, **others}.items():
        timers[name] = called(each) if callable(each) else timer(*each[:2], work.batch)
    seconds = in_turns(timers, turns)
    floors = {name: seconds[name] / seconds["floor"] for name in seconds}
    row = {"step": label, "floor, ms": f"{1e3 * np.median(seconds['floor']):.1f}"}
    for name in ("dbojax", "plain JAX", "PyTorch"):
        row[name] = quartiles(floors[name], 2) if name in floors else ""
    shares = profile.shares(timers["dbojax"]) if on_cpu else {}
    whole = np.median(floors["dbojax"])
    parts = {part: f"{share * whole:.2f}" for part, share in shares.items()}
    return row, {"floors in dbojax": label} | parts


def ratio_rows(timers, turns):
    """Compare the first of some timers with each of the others."""
    seconds = in_turns(timers, turns)
    own, *others = seconds
    for other in others:
        ratio = quartiles(seconds[own] / seconds[other], 2)
        milliseconds = f"{1e3 * np.median(seconds[own]):.3g}"
        yield {"what": own, "beside": other, "ms": milliseconds, "ratio": ratio}


def other_rows(work, turns):
    for case in clients.CASES:
        programs = case(work)
        (label, program), *others = programs.items()
        check(label, work, program, dict(others))
        timers = {name: timer(*p[:2], work.batch) for name, p in programs.items()}
        yield from ratio_rows(timers, turns)
    for case in overheads.CASES:
        yield from ratio_rows(case(), min(turns, 3))


def growth_row(label, hidden):
    """Compare time and memory of a step with ten times the parameters, or nodes."""
    method, compressor, *_ = ROWS[label]
    works = {
        "base": w.work(hidden),
        "parameters": w.work(10 * hidden),
        "nodes": w.work(hidden, 10 * w.NODES),
    }
    timers = {
        name: timer(*getattr(ours, method)(work, compressor)[:2], work.batch)
        for name, work in works.items()
    }
    seconds, row = in_turns(timers, 3), {"ten times the": label}
    for name in ("parameters", "nodes"):
        row[f"{name}: time"] = quartiles(seconds[name] / seconds["base"], 1)
        row[f"{name}: memory"] = f"{timers[name].bytes / timers['base'].bytes:.1f}"
    return row


def tables(options):
    """Yield the lines of each table."""
    work = w.work(options.hidden)
    if "steps" in options.only:
        labels = PLUS if options.plus else ROWS
        rows = [step_row(label, work, options.turns) for label in labels]
        yield from map(table, zip(*rows, strict=True))
    if "others" in options.only:
        yield table(list(other_rows(work, options.turns)), left=2)
    if "growth" in options.only:
        yield table([growth_row(label, options.hidden) for label in GROWING])
    size = sum(leaf.size for leaf in work.y)
    yield [f"{size} parameters, one core, median and quartiles. {header()}."]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parts = ["steps", "others", "growth"]
    parser.add_argument("--hidden", type=int, default=128, help="units of the MLP")
    parser.add_argument("--only", nargs="+", choices=parts, default=parts)
    parser.add_argument("--plus", action="store_true", help='steps of the "+" forms')
    parser.add_argument("--turns", type=int, default=7)
    parser.add_argument("--save", action="store_true", help="write the page")
    options, lines = parser.parse_args(), []
    if options.save and (options.plus or options.hidden != 128):
        parser.error("the page has no tables for --plus, or for another --hidden")
    options.only = ["steps"] if options.plus else options.only
    prepare()
    for part in tables(options):
        print(*part, "", sep="\n", flush=True)
        lines += [*part, ""]
    if options.save:
        insert(TIMINGS, "Timings", lines[:-1], "128 units")


if __name__ == "__main__":
    main()
