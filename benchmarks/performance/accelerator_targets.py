"""Compile a program for a target, e.g. ``h100:64``, and read what the compiler says."""

import math
import os
import re
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
from jax.experimental import topologies

from benchmarks.common.timing import called
from benchmarks.performance.accelerator_cases import PERIOD, Program
from dbojax._tracing import collectives as wire

HERE = "here"  # the target with the devices of this machine
GPU_FLAGS = "--xla_gpu_autotune_level=0 --xla_gpu_enable_triton_gemm=false"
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


def without_devices(targets: list[str]) -> None:
    """Keep the compilers from looking for devices, and from timing kernels on them."""
    jax.config.update("jax_platforms", "cpu")
    os.environ.setdefault("TPU_SKIP_MDS_QUERY", "1")
    os.environ.setdefault("TPU_ACCELERATOR_TYPE", "v5litepod-16")
    os.environ.setdefault("TPU_WORKER_HOSTNAMES", "localhost")
    if "cuda" in map(platform, targets):
        os.environ["XLA_FLAGS"] = f"{os.environ.get('XLA_FLAGS', '')} {GPU_FLAGS}"


def platform(target: str) -> str:
    """Return ``"cuda"`` or ``"tpu"``; for this machine, also others."""
    if target == HERE:
        found = jax.default_backend()
        return "cuda" if found == "gpu" else found
    return "cuda" if target.startswith("h100") else "tpu"


def devices(target: str) -> list[Any]:
    """Return devices, or descriptions of those of ``h100:64`` or ``v5e:4x4``."""
    if target == HERE:
        return jax.devices()
    if platform(target) == "tpu":
        return topologies.get_topology_desc(target, "tpu").devices
    size = int(target.partition(":")[2])
    hosts = math.ceil(size / 8)
    return topologies.get_topology_desc(
        platform="cuda", topology=f"1x{hosts}x{size // hosts}", target_config=H100
    ).devices


def compiled(program: Program, target: str) -> tuple[jax.stages.Compiled, int, float]:
    """Return the compiled program, its bytes on each device, and the seconds taken."""
    begin = time.perf_counter()
    traced = jax.jit(program.step, donate_argnums=program.donated).trace(*program.args)
    lowered = traced.lower(lowering_platforms=(platform(target),))
    with tempfile.TemporaryDirectory() as folder:
        options = {"xla_dump_to": folder, "xla_dump_hlo_as_text": True}
        done = lowered.compile(compiler_options=options)
        took = time.perf_counter() - begin
        # The compiler refuses programs by this figure. That of `memory_analysis` is
        # larger for TPUs, since it counts memory on the chip, too.
        [report] = Path(folder).glob("*memory-usage-report.txt")
        memory = int(re.findall(r"Total bytes: (\d+)", report.read_text())[0])
    return done, memory, took


def timed(program: Program, done: jax.stages.Compiled) -> float:
    """Return the seconds that a program takes on the devices of this machine."""
    leaves, structure = jax.tree.flatten(program.args)

    def filled(leaf, key):
        if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            return jax.random.split(key, leaf.shape)
        if jnp.issubdtype(leaf.dtype, jnp.floating):  # positive, as second moments are
            return jax.random.uniform(key, leaf.shape, leaf.dtype, maxval=1e-3)
        return jnp.full(leaf.shape, PERIOD - 1, leaf.dtype)  # an exchange is due

    @jax.jit(out_shardings=[leaf.sharding for leaf in leaves])
    def arguments(key):
        return list(
            map(filled, leaves, jax.random.split(key, len(leaves)), strict=True)
        )

    def once(seed):  # with new arguments, since some are donated
        args = jax.block_until_ready(arguments(jax.random.key(seed)))
        return called(lambda: done(*structure.unflatten(args)))()

    return statistics.median(map(once, range(7)))


def executed(text: str) -> list[tuple[str, int]]:
    """Return the instructions of a compiled program, with how often each one runs.

    Those inside a fused kernel are left out. All branches of a choice are included.
    """
    bodies, entry = wire._computations(text)

    def walk(name: str, times: int):
        for line in bodies[name]:
            yield line, times
            if loop := wire._LOOP.search(line):
                trips = wire._trips(line, bodies) or 1
                for part in loop.groups():
                    yield from walk(part, times * trips)
            elif " conditional(" in line or " call(" in line:
                for part in wire._called(line):
                    yield from walk(part, times)

    return list(walk(entry, 1))


def instructions(text: str) -> dict[str, float]:
    """Return the predicted seconds of each instruction of a TPU program.

    The compiler estimates cycles, of which there are 1.5e9 per second. Where it does
    not, an instruction reads and writes its result once at the speed of the memory,
    819 GB/s, which is too little for a sort or a scatter. The links between devices are
    not included.
    """
    found = {}
    for line, trips in executed(text):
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
