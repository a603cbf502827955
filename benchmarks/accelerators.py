"""Compile programs for GPUs and TPUs on a machine that has none.

XLA compiles ahead of time for devices that are not there. For each program, this prints
the memory of one device, the bytes that it sends beside those that dbojax reports, the
time that the compiler predicts (TPU only), and the time of the compilation.

    python3 -m venv /tmp/tpu && /tmp/tpu/bin/pip install "jax[tpu]" -e .     # 1.3 GB
    /tmp/tpu/bin/python benchmarks/accelerators.py v5e:4x4 v5e:16x16

    python3 -m venv /tmp/gpu && /tmp/gpu/bin/pip install "jax[cuda13]" -e .  # 4.4 GB
    /tmp/gpu/bin/python benchmarks/accelerators.py h100:8 h100:64

A short check that messages alone cross the links, with the environment for TPUs:

    /tmp/tpu/bin/python benchmarks/accelerators.py v5e:2x2 --check

Does your own program fit? Write a file with a function ``program(mesh)`` that returns a
step and its arguments, as shapes on the mesh, and pass it with ``--own FILE``:

    def program(mesh):
        n, params = mesh.size, jax.eval_shape(init_my_model)
        tx = dbo.communicate(dbo.channels.server(), nodes=n, mesh=mesh)
        state = dbo.place(jax.eval_shape(tx.init, params), mesh, n)
        gradients = jax.eval_shape(lambda p: dbo.replicate(p, n), params)
        return tx.update, (dbo.place(gradients, mesh, n), state)
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import re
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

# The compilers must not look for devices, and must not time kernels on them.
os.environ["JAX_PLATFORMS"] = "cpu"
os.environ.setdefault("TPU_SKIP_MDS_QUERY", "1")
os.environ.setdefault("TPU_ACCELERATOR_TYPE", "v5litepod-16")
os.environ.setdefault("TPU_WORKER_HOSTNAMES", "localhost")
os.environ.setdefault("TPU_MIN_LOG_LEVEL", "3")
os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")
GPU_FLAGS = "--xla_gpu_autotune_level=0 --xla_gpu_enable_triton_gemm=false"

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import jax
from jax.experimental import topologies

import dbojax as dbo
from benchmarks.accelerator_cases import PROGRAMS, Program, shapes
from benchmarks.report import insert, table
from tests import wire

RESULTS = Path(__file__).parent / "results" / "accelerators.md"
H100 = """
gpu_device_info {
  threads_per_block_limit: 1024
  threads_per_warp: 32
  shared_memory_per_block: 49152
  shared_memory_per_core: 233472
  threads_per_core_limit: 2048
  core_count: 132
  fpus_per_core: 128
  block_dim_limit_x: 2147483647
  block_dim_limit_y: 65535
  block_dim_limit_z: 65535
  memory_bandwidth: 3352320000000
  l2_cache_size: 52428800
  clock_rate_ghz: 1.98
  device_memory_size: 84929347584
  shared_memory_per_block_optin: 232448
  cuda_compute_capability { major: 9 }
  registers_per_core_limit: 65536
  registers_per_block_limit: 65536
}
platform_name: "CUDA"
dnn_version_info { major: 9 minor: 29 }
runtime_version { major: 13 minor: 0 patch: 0 }
device_description_str: "NVIDIA H100 80GB HBM3"
"""


def devices(target: str) -> list[Any]:
    """Return descriptions of devices, e.g. of ``h100:64`` or ``v5e:4x4``."""
    kind, _, size = target.partition(":")
    if kind != "h100":
        return topologies.get_topology_desc(
            platform="tpu", topology_name=target
        ).devices
    hosts = -(-int(size) // 8)
    return topologies.get_topology_desc(
        platform="cuda",
        topology=f"1x{hosts}x{int(size) // hosts}",
        target_config=H100,
    ).devices


SMALL = (
    "communicate",
    "local_updates, dense",
    "local_updates, ring",
    "soba",
    "rabo",
    "training",
)


def compiled(program: Program, target: str, folder: str):
    """Compile a program for the devices of its arguments, with reports in a folder."""
    traced = jax.jit(program.step, donate_argnums=program.donated).trace(*program.args)
    platform = "cuda" if target.startswith("h100") else "tpu"
    options = {"xla_dump_to": folder, "xla_dump_hlo_as_text": True}
    lowered = traced.lower(lowering_platforms=(platform,))
    return lowered.compile(compiler_options=options)


def instructions(text: str) -> dict[str, float]:
    """Return the predicted seconds of each instruction of a TPU program.

    The compiler estimates cycles, of which there are 1.5e9 per second. Where it does
    not, an instruction reads and writes its result once at the speed of the memory,
    819 GB/s, which is too little for a sort or a scatter. The links between devices are
    not included.
    """
    found = {}
    for line, trips in wire.executed(text):
        if not (parts := _INSTRUCTION.match(line)):
            continue
        name, result, kind = parts.groups()
        if cycles := re.search(r'estimated_cycles":"(\d+)"', line):
            time = int(cycles.group(1)) / 1.5e9
        elif kind in {"fusion", "reshape", "copy", "concatenate", "sort", "scatter"}:
            time = 2 * wire.nbytes(result) / 819e9
        else:
            continue
        origin = re.search(r'op_name="([^"]*)"', line)
        name = f"{name} {origin.group(1) if origin else kind}"
        found[name] = found.get(name, 0) + trips * time
    return found


_INSTRUCTION = re.compile(r"\s*(?:ROOT )?%([\w.-]+) = (\(.*?\)|\S+) ([a-z][\w-]*)\(")


class Row(NamedTuple):
    """What the compiler says of a program, for one device."""

    arguments: int  # bytes, with the state
    further: int  # bytes, of results and temporaries
    sent: float  # bytes, to other devices
    reported: float | None  # bytes, by `Traffic`
    most: float | None  # bytes that a server's messages take if there is no server
    seconds: float | None  # predicted
    compilation: float  # seconds
    allowed: float | None = None  # bytes of further memory


def measure(program: Program, target: str, n: int) -> tuple[Row, Any]:
    """Return what the compiler says, and the compiled program."""
    with tempfile.TemporaryDirectory() as folder:
        begin = time.perf_counter()
        done = compiled(program, target, folder)
        took = time.perf_counter() - begin
        # The compiler refuses programs by this figure. That of `memory_analysis` is
        # larger for TPUs, since it counts memory on the chip, too.
        [report] = Path(folder).glob("*memory-usage-report.txt")
        memory = int(re.findall(r"Total bytes: (\d+)", report.read_text())[0])
    arguments = done.memory_analysis().argument_size_in_bytes
    traffic = program.traffic
    row = Row(
        arguments=arguments,
        further=memory - arguments,
        sent=sum(wire.wire(done).values()) / n,
        reported=traffic and traffic.total / n,
        most=traffic and max(traffic.total / n, (n - 1) * traffic.message),
        seconds=None,
        compilation=took,
    )
    if not target.startswith("h100"):
        row = row._replace(seconds=sum(instructions(done.as_text()).values()))
    if program.alone:
        alone, _ = measure(program._replace(step=program.alone, alone=None), target, n)
        row = row._replace(allowed=alone.further + arguments + row.sent)
    return row, done


def cells(name: str, row: Row) -> dict[str, str]:
    """Return a line of the table."""

    def shown(value, unit, digits=1):
        return "" if value is None else f"{value / unit:.{digits}f}"

    found = {
        "program": name,
        "arguments, GB": shown(row.arguments, 1e9, 2),
        "further memory, GB": shown(row.further, 1e9, 2),
        "allowed, GB": shown(row.allowed, 1e9, 2),
        "sent, MB": shown(row.sent, 1e6),
        "reported, MB": shown(row.reported, 1e6),
        "compilation, s": shown(row.compilation, 1),
    }
    return (
        found
        if row.seconds is None
        else found | {"predicted, ms": shown(row.seconds, 1e-3)}
    )


def own(path: Path) -> Callable:
    """Return the function ``program`` of a file."""
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return lambda mesh, params: Program(*module.program(mesh))


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("targets", nargs="*", default=["v5e:4x4"])
    parser.add_argument("--size", type=float, default=84e6, help="parameters")
    parser.add_argument("--only", default="", help="programs whose names contain this")
    parser.add_argument("--own", type=Path, help="file with a function `program(mesh)`")
    parser.add_argument("--text", type=Path, help="folder for the compiled programs")
    parser.add_argument("--worst", type=int, default=0, help="slowest instructions")
    parser.add_argument("--save", action="store_true", help=f"write {RESULTS.name}")
    parser.add_argument("--check", action="store_true", help="small programs")
    options = parser.parse_args()
    if options.check:
        options.size = 2.6e5
    if any(target.startswith("h100") for target in options.targets):
        os.environ["XLA_FLAGS"] = f"{os.environ.get('XLA_FLAGS', '')} {GPU_FLAGS}"
    programs = PROGRAMS
    if options.own:
        programs = {options.own.stem: own(options.own)}
    elif options.check:
        programs = {name: PROGRAMS[name] for name in PROGRAMS if name.startswith(SMALL)}
    params, wrong = shapes(int(options.size)), []
    for target in options.targets:
        found, lines = devices(target), []
        mesh = dbo.mesh(len(found), devices=found)
        for name in (name for name in programs if options.only in name):
            if len(found) > 16 and name.startswith("message"):
                continue  # the same as with fewer devices
            row, done = measure(programs[name](mesh, params), target, len(found))
            lines.append(cells(name, row))
            print(target, *lines[-1].values(), sep=" | ", file=sys.stderr, flush=True)
            report(done.as_text(), f"{target} {name}", options)
            if options.check and row.most and row.sent > 1.01 * row.most + 1000:
                wrong.append(f"{target}, {name}: {row.sent:.0f} bytes are sent")
            # In small programs, work space of a fixed size is larger than the state.
            if options.save and row.allowed and row.further > row.allowed:
                wrong.append(f"{target}, {name}: {row.further} bytes of further memory")
        print("", *table(lines), sep="\n", flush=True)
        if options.save:
            page = [f"jax {jax.__version__}.", "", *table(lines)]
            insert(RESULTS, "Will it fit on GPUs and TPUs?", page, target)
    if wrong:
        raise SystemExit("\n".join(wrong))


def report(text: str, name: str, options):
    """Write the text of a program to a file, and print its slowest instructions."""
    if options.text:
        options.text.mkdir(parents=True, exist_ok=True)
        (options.text / (re.sub(r"\W+", "_", name) + ".txt")).write_text(text)
    times = instructions(text)
    for slow in sorted(times, key=times.get, reverse=True)[: options.worst]:
        print(f"    {1e3 * times[slow]:8.2f} ms  {slow[-100:]}", file=sys.stderr)


if __name__ == "__main__":
    main()
