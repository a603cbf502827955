"""Bytes that methods report, beside those of the compiled program and of the kernel.

    python -m benchmarks.performance.network.wire results/link [TABLE ...]

It takes over 20 CPU minutes, and needs what `hosts` needs.
"""

import re
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from benchmarks.performance.network import methods, record, timing
from benchmarks.performance.network.hosts import launched

SYSTEMS = "EF-SOBA", "C²DFB", "CD-Adam", "RAFBO", "(FG)²U"
CALLS = {
    "run": "`run`",
    "checkpoints": "with progress and checkpoints",
    "minimize": "`minimize`",
}
CLIPPED = "CD-Adam+, clipped AdamW"
LOCAL = [f"{name}, local steps" for name in ("EF-SOBA+", "C²DFB+", "Adam")]


def in_kernel(name: str, out: Path) -> dict[str, str]:
    calls = list(CALLS) if name == "EF-SOBA+" else ["run"]  # each call compiles
    steps = 300 // methods.LOCAL_STEPS if name in LOCAL else 300
    case = {"method": name, "directory": str(out), "steps": steps, "calls": calls}
    found = record.once(out, f"bytes {name}", launched, case)
    row = {"method": name, "reported, MB": f"{found['run'][0] / 1e6:.1f}"}
    ratios = {call: f"{sent / said:.2f}" for call, (said, sent) in found.items()}
    return row | {title: ratios.get(call, "") for call, title in CALLS.items()}


def stepped(name: str, n: int, steps: int, mesh: Any) -> tuple[Any, Any, np.ndarray]:
    """Return a compiled step without metrics, its traffic, and how x and y moved."""
    method, rng = methods.built(name, n, steps=5), np.random.default_rng(0)
    start = jax.tree.map(lambda a: jnp.asarray(a, float), methods.start(name, 0))
    batch = rng.standard_normal((n, 8, 784)), rng.integers(10, size=(n, 8))

    @jax.jit
    def step(state: tuple, batch: tuple) -> tuple:
        state, metrics = method.step(jax.random.key(0), state, batch)
        return state, timing.traffic(metrics)

    if mesh is None:
        state = method.init(*dbo.replicate(start, n))
    else:
        state, batch = dbo.start(method, *start, mesh, n=n), dbo.place(batch, mesh)
    compiled = step.lower(state, batch).compile()
    for _ in range(steps):
        state = jax.device_put(state, compiled.input_shardings[0][0])
        state, traffic = compiled(state, batch)
    end = jax.tree.map(lambda a: a[0], jax.device_get(state[:2]))
    return compiled, traffic, flat(end) - flat(start)


def in_program(name: str, n: int) -> dict[str, str]:
    mesh = dbo.mesh(n, devices=jax.devices()[:n])
    compiled, traffic, _ = stepped(name, n, 1, mesh)
    with jax.enable_x64(True):
        ours, alone = (stepped(name, n, 3, where)[2] for where in (mesh, None))
    sent = sum(dbo.testing.wire(compiled).values())
    kinds = " (all-gather|all-reduce|all-to-all|collective-permute)[(]"
    gap = np.linalg.norm(ours - alone) / np.linalg.norm(alone)
    return {
        "method": name,
        "devices": str(n),
        "`Traffic`, MB": f"{traffic.total / 1e6:.3f}",
        "program / `Traffic`": f"{sent / traffic.total:.2f}",
        "collectives": str(len(re.findall(kinds, compiled.as_text()))),
        "distance from one device / from the start": f"{gap:.0e}",
    }


def flat(tree: tuple) -> np.ndarray:
    return np.concatenate([leaf.ravel() for leaf in jax.tree.leaves(tree)])


def main(out: Path, only: list[str]) -> None:
    """Write the page's tables, or only the named ones: programs, kernel, local."""
    cases = [(name, n) for name in ("EF-SOBA+", "CD-Adam+", CLIPPED) for n in (4, 32)]
    names = [system + form for system in SYSTEMS for form in ("+", "")]
    tables = {
        "programs": (
            record.once(out, f"program {a} {n}", in_program, a, n) for a, n in cases
        ),
        "kernel": (in_kernel(name, out) for name in names),
        "local": (in_kernel(name, out) for name in LOCAL),
    }
    for part in only or tables:
        record.write(part, list(tables[part]))


if __name__ == "__main__":
    jax.config.update("jax_num_cpu_devices", 32)
    main(**vars(record.arguments(__doc__)))
