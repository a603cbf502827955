"""The time of unrelated JAX code with and without `import dbojax`. Use idle cores.

    python -m benchmarks.performance.import_cost [ROUNDS]

Each round starts one process of each kind, in alternating order. The table has the
medians of their wall-clock times.
"""

from __future__ import annotations

import importlib
import json
import subprocess
import sys
import timeit
from collections.abc import Callable
from statistics import median
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np


def normal(*shape: int) -> jax.Array:
    return jax.device_put(0.1 * np.random.default_rng(0).standard_normal(shape, "f4"))


def milliseconds(f: Callable, *args: Any) -> float:
    jitted = jax.jit(f)
    timer = timeit.Timer(lambda: jax.block_until_ready(jitted(*args)))
    return 1e3 * median(timer.repeat(15, 1)[2:])


def mlp(rows: int, inputs: int, hidden: int, steps: int) -> float:
    def loss(w: Any, a: jax.Array) -> jax.Array:
        return jnp.mean((jnp.tanh(a @ w[0]) @ w[1] - a[:, :10]) ** 2)

    def train(w: Any, a: jax.Array) -> Any:
        def step(_: Any, w: Any) -> Any:
            return jax.tree.map(lambda v, g: v - 0.01 * g, w, jax.grad(loss)(w, a))

        return jax.lax.fori_loop(0, steps, step, w)

    weights = normal(inputs, hidden), normal(hidden, 10)
    return milliseconds(train, weights, normal(rows, inputs))


def solves(count: int, n: int) -> float:
    matrices = normal(count, n, n) + 3 * jnp.eye(n)
    return milliseconds(jnp.linalg.solve, matrices, normal(count, n, 4))


def measure() -> dict[str, float]:
    return {
        "MLP 64-32-10, 200 steps": mlp(320, 64, 32, 200),
        "MLP 784-256-10, 15 steps": mlp(128, 784, 256, 15),
        "batch of 10 solves, 96 x 96": solves(10, 96),
        "batch of 4000 solves, 8 x 8": solves(4000, 8),
    }


def compare(rounds: int) -> None:
    found: dict[str, list] = {"jax": [], "dbojax": []}
    for turn in range(rounds):
        for module in sorted(found, reverse=bool(turn % 2)):
            command = [sys.executable, "-m", __spec__.name, module]
            found[module].append(json.loads(subprocess.check_output(command)))
    print("| work | without, ms | with, ms | ratio |\n| --- | ---: | ---: | ---: |")
    for name in found["jax"][0]:
        before, after = (median(run[name] for run in runs) for runs in found.values())
        print(f"| {name} | {before:.1f} | {after:.1f} | {after / before:.2f} |")


if __name__ == "__main__":
    if (argument := "".join(sys.argv[1:]) or "5").isdigit():
        compare(int(argument))
    else:
        importlib.import_module(argument)
        print(json.dumps(measure()))
