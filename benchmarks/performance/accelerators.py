"""Compile programs for GPUs and TPUs on a machine that has none.

XLA compiles ahead of time for devices that are not there. For each program, this prints
the memory of one device, the bytes that it sends beside those that dbojax reports, the
kernels that it launches and the bytes that they move (GPU only), the time that the
compiler predicts (TPU only), and the time of the compilation.

"Further memory" is that of results and temporary arrays. ``--limits`` fails if an
exchange adds more to it than one state and the messages; a TPU can need more if one
matrix is most of the model, or for a quantizer without error feedback on a few chips.
Predicted times leave out the links, underestimate sorts and gathers, and count a loop
of unknown length, such as the search of ``top_k``, as one round.

    python3 -m venv /tmp/tpu && /tmp/tpu/bin/pip install "jax[tpu]" -e .     # 1.3 GB
    /tmp/tpu/bin/python -m benchmarks.performance.accelerators v5e:4x4 v5e:16x16

    python3 -m venv /tmp/gpu && /tmp/gpu/bin/pip install "jax[cuda13]" -e .  # 4.4 GB
    /tmp/gpu/bin/python -m benchmarks.performance.accelerators h100:8 h100:64

With ``--gpt2``, the parameters have the shapes of GPT-2, and only Adam and CD-Adam+ are
compiled unless ``--only`` names others. ``--worst 10`` shows where the bytes go:

    /tmp/gpu/bin/python -m benchmarks.performance.accelerators h100:4 --gpt2 --worst 10

On a machine with GPUs or TPUs, the target ``here`` also runs and times the programs:

    python -m benchmarks.performance.accelerators here

A short check that messages alone cross the links, with the environment for TPUs:

    /tmp/tpu/bin/python -m benchmarks.performance.accelerators v5e:2x2 --check

The steps of the default `dbojax bench` compile with ``--bench``, which needs the extra
``tasks``. To time one GPU, use `benchmarks.performance.gpu`.

Does your own program fit? Write a file with a function ``program(mesh)`` that returns a
step and its arguments, as shapes on the mesh, and pass it with ``--own FILE``:

    def program(mesh):
        n, params = mesh.size, jax.eval_shape(init_my_model)
        tx = dbo.communicate(dbo.channels.server(), nodes=n, mesh=mesh)
        state = dbo.place(jax.eval_shape(tx.init, params), mesh, n)
        gradients = jax.eval_shape(lambda p: dbo.replicate(p, n), params)
        return tx.update, (dbo.place(gradients, mesh, n), state)
"""

import argparse
import importlib.util
import os
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

os.environ.setdefault("TPU_MIN_LOG_LEVEL", "3")
os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")


import jax

import dbojax as dbo
from benchmarks.common.report import table
from benchmarks.performance import accelerator_bench, accelerator_kernels
from benchmarks.performance import accelerator_targets as targets
from benchmarks.performance.accelerator_cases import PROGRAMS, Program, gpt2, shapes
from dbojax._tracing import collectives as wire

SIZE = 84e6  # parameters
DENSE = "communicate, dense"
UNKNOWN = "UNEXPLAINED"
SMALL = (
    "communicate",
    "local_updates, dense",
    "local_updates, ring",
    "soba",
    "rabo",
    "training",
)


class Row(NamedTuple):
    """What the compiler says of a program, for one device."""

    arguments: int  # bytes, with the state
    further: int  # bytes, of results and temporaries
    allowed: float | None  # bytes of further memory
    sent: float  # bytes, to other devices
    reported: float | None  # bytes, by `Traffic`
    rule: str  # name of the rule that gives `sent`
    compilation: float  # seconds
    predicted: float | None  # seconds
    measured: float | None  # seconds
    kernels: int | None  # launches
    moved: float | None  # bytes that the kernels read and write


def measure(program: Program, target: str, n: int) -> tuple[Row, str]:
    """Return what the compiler says, and the text of the compiled program."""
    done, memory, compilation = targets.compiled(program, target)
    text, arguments = done.as_text(), done.memory_analysis().argument_size_in_bytes
    sent = sum(wire.wire(done).values()) / n
    allowed = predicted = kernels = moved = None
    if program.alone:
        alone, without, _ = targets.compiled(program.alone, target)
        without -= alone.memory_analysis().argument_size_in_bytes
        allowed = without + arguments + sent
    if targets.platform(target) == "tpu":
        predicted = sum(targets.instructions(text).values())
    if targets.platform(target) == "cuda":
        kernels, moved = accelerator_kernels.totals(text)
    row = Row(
        arguments=arguments,
        further=memory - arguments,
        allowed=allowed,
        sent=sent,
        reported=program.traffic and program.traffic.total / n,
        rule=rule(program, sent, n),
        compilation=compilation,
        predicted=predicted,
        measured=targets.timed(program, done) if target == targets.HERE else None,
        kernels=kernels,
        moved=moved,
    )
    return row, text


def rule(program: Program, sent: float, n: int) -> str:
    """Return the name of the rule that gives the bytes of a device within 1 %."""
    traffic, ring = program.traffic, 2 * (n - 1) / n
    if traffic is None and not program.averaged:
        return ""
    ways = {"dense sums": ring * program.averaged}
    if traffic is not None:
        ways["messages to all"] = (n - 1) * traffic.message
    shortest = min(ways, key=ways.get)
    rules = {shortest: ways[shortest]}
    if traffic is not None:
        rules["Traffic"] = traffic.total / n
    # The last term allows for single numbers, e.g. the mean loss.
    errors = {name: abs(sent - ring * program.metrics - b) for name, b in rules.items()}
    name = min(errors, key=errors.get)
    if errors[name] > 0.01 * sent + 16 * n:
        return UNKNOWN
    return f"{name}, metrics" if program.metrics else name


def cells(name: str, row: Row) -> dict[str, str]:
    """Return a line of the table."""

    def shown(value, unit, digits=1):
        return "" if value is None else f"{value / unit:.{digits}f}"

    times = {"predicted, ms": row.predicted, "measured, ms": row.measured}
    work = {"kernels": shown(row.kernels, 1, 0), "moved, GB": shown(row.moved, 1e9)}
    return {
        "program": name,
        **(work if row.kernels is not None else {}),
        "arguments, GB": shown(row.arguments, 1e9, 2),
        "further memory, GB": shown(row.further, 1e9, 2),
        "allowed, GB": shown(row.allowed, 1e9, 2),
        "sent, MB": shown(row.sent, 1e6),
        "reported, MB": shown(row.reported, 1e6),
        "sent as": row.rule,
        "compilation, s": shown(row.compilation, 1),
    } | {title: shown(time, 1e-3) for title, time in times.items() if time is not None}


def faults(rows: dict[str, Row], full_size: bool) -> Iterator[str]:
    """Yield the limits that programs exceed.

    In small programs, work space of a fixed size exceeds those of memory and time.
    """
    dense = rows[DENSE].predicted if DENSE in rows else None
    for name, row in rows.items():
        if row.rule == UNKNOWN:
            yield f"{name}: no rule explains the {row.sent:.0f} bytes that are sent"
        if full_size and row.allowed and row.further > row.allowed:
            yield f"{name}: {row.further} bytes of further memory"
        if full_size and dense and name.startswith("message"):
            if row.predicted > 3 * dense:
                yield f"{name}: {row.predicted / dense:.2f} times a dense average"
            if row.compilation > 20:
                yield f"{name}: {row.compilation:.0f} s to compile"


def own(path: Path) -> Callable:
    """Return the function ``program`` of a file."""
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return lambda mesh, params: Program(*module.program(mesh))


def chosen(options: argparse.Namespace) -> dict[str, Callable]:
    """Return the programs that the options ask for."""
    if options.own:
        return {options.own.stem: own(options.own)}
    programs = accelerator_bench.programs() if options.bench else PROGRAMS
    only = options.only or "one update" * options.gpt2
    names = [name for name in programs if only in name]
    if options.check and not options.bench:
        names = [name for name in names if name.startswith(SMALL)]
    return {name: programs[name] for name in names}


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("targets", nargs="*", default=["v5e:4x4"])
    parser.add_argument("--size", type=float, default=SIZE, help="parameters")
    parser.add_argument("--only", default="", help="programs whose names contain this")
    parser.add_argument("--own", type=Path, help="file with a function `program(mesh)`")
    parser.add_argument("--text", type=Path, help="folder for the compiled programs")
    parser.add_argument("--worst", type=int, default=0, help="costliest instructions")
    parser.add_argument("--limits", action="store_true", help="of memory and time")
    parser.add_argument("--check", action="store_true", help="small programs")
    parser.add_argument("--bench", action="store_true", help="steps of `dbojax bench`")
    parser.add_argument("--gpt2", action="store_true", help="its shapes, not `--size`")
    options = parser.parse_args()
    plain = not (options.own or options.only or options.bench or options.check)
    if options.check:
        options.size = 2.6e5
    whole = plain and options.size == SIZE and not options.gpt2
    if options.limits and (not whole or targets.HERE in options.targets):
        parser.error("the limits are for all programs at the default size, not `here`")
    if targets.HERE not in options.targets:
        targets.without_devices(options.targets)
    elif len(options.targets) > 1:
        parser.error("name `here` without other targets")
    # A cached program has neither a memory report nor a time of compilation.
    jax.config.update("jax_enable_compilation_cache", False)
    programs = chosen(options)
    if not programs:
        parser.error(f"no program has {options.only!r} in its name")
    params, wrong = gpt2() if options.gpt2 else shapes(int(options.size)), []
    for target in options.targets:
        found, rows = targets.devices(target), {}
        mesh = dbo.mesh(len(found), devices=found)
        for name in programs:
            if len(found) > 16 and name.startswith("message"):
                continue  # the same as with fewer devices
            rows[name], text = measure(programs[name](mesh, params), target, len(found))
            line = cells(name, rows[name]).values()
            print(target, *line, sep=" | ", file=sys.stderr, flush=True)
            report(text, target, name, options)
        lines = table([cells(*each) for each in rows.items()])
        print("", *lines, sep="\n", flush=True)
        wrong += [f"{target}, {fault}" for fault in faults(rows, options.limits)]
    if wrong:
        raise SystemExit("\n".join(wrong))


def report(text: str, target: str, name: str, options: argparse.Namespace) -> None:
    """Write the text of a program to a file, and print its costliest instructions."""
    if options.text:
        options.text.mkdir(parents=True, exist_ok=True)
        file = re.sub(r"\W+", "_", f"{target} {name}") + ".txt"
        (options.text / file).write_text(text)
    if not options.worst:
        return
    if targets.platform(target) == "cuda":
        costs, factor, unit = accelerator_kernels.by_origin(text), 1e-9, "GB"
    else:
        costs, factor, unit = targets.instructions(text), 1e3, "ms"
    for most in sorted(costs, key=costs.get, reverse=True)[: options.worst]:
        print(f"    {factor * costs[most]:8.2f} {unit}  {most[-100:]}", file=sys.stderr)


if __name__ == "__main__":
    main()
