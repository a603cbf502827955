"""The runs of the tuned comparison of `commands`, written in plain JAX.

    python -m benchmarks.performance.by_hand OUTPUT_OF_THE_COMPARISON

Only the data come from dbojax. The runs have the step sizes that the comparison tried,
end when they diverge, are scored as often, and share the cores as threads.
"""

import csv
import functools
import os
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.flatten_util import ravel_pytree

from dbojax import bench, data
from dbojax.bench.registry import datasets

NODES, BATCH, HIDDEN, CHUNK, CHUNKS, SEEDS = 10, 64, 64, 20, 20, 3
TRIES = 1_000_000  # the first seed of the tuning
METHODS = {"SOBA": "soba", "MA-SOBA": "ma_soba", "C-SOBA": "c_soba"}


def logits(x: Any, y: Any, inputs: jax.Array) -> jax.Array:
    return jax.nn.relu(inputs @ x[0] + x[1]) @ y[0] + y[1]


def upper(x: Any, y: Any, batch: Any) -> jax.Array:
    scores = logits(x, y, batch[0])
    return optax.softmax_cross_entropy_with_integer_labels(scores, batch[1]).mean()


def lower(x: Any, y: Any, batch: Any) -> jax.Array:
    return upper(x, y, batch) + 0.005 * sum(jnp.sum(leaf**2) for leaf in y)


def directions(x: Any, y: Any, z: Any, train: Any, validation: Any) -> Any:
    f_x, f_y = jax.grad(upper, (0, 1))(x, y, validation)
    gradients = lambda y: jax.grad(lower, (0, 1))(x, y, train)  # noqa: E731
    (_, g_y), (cross, hessian) = jax.jvp(gradients, (y,), (z,))
    return optax.tree.sub(f_x, cross), g_y, optax.tree.sub(hessian, f_y)


def sparsified(key: jax.Array, tree: Any) -> Any:
    """Keep one entry of every ten, at a random place."""
    flat, unravel = ravel_pytree(tree)
    places = jax.random.randint(key, (flat.size // 10 + 1,), 0, 10)
    kept = (places[:, None] == jnp.arange(10)).ravel()[: flat.size]
    return unravel(jnp.where(kept, 10 * flat, 0))


def drawn(key: jax.Array, part: Any, size: int) -> Any:
    rows = jax.random.randint(key, (NODES, size), 0, part.mask.sum(1)[:, None])
    return tuple(a[jnp.arange(NODES)[:, None], rows] for a in part[:2])


@functools.partial(jax.jit, static_argnums=0, donate_argnums=1)
def chunk(method: str, state: Any, sizes: jax.Array, key: jax.Array, parts: Any) -> Any:
    def step(state, key):
        *v, average = state
        keys = jax.random.split(key, 2 + NODES)
        batches = map(drawn, keys[:2], parts, (BATCH, BATCH))
        d = jax.vmap(functools.partial(directions, *v))(*batches)
        if method == "c_soba":
            d = jax.vmap(sparsified)(keys[2:], d)
        d = jax.tree.map(lambda a: jnp.tensordot(jnp.ones(NODES) / NODES, a, 1), d)
        if method == "ma_soba":
            d, average = (average, *d[1:]), optax.incremental_update(d[0], average, 0.1)
        steps = -sizes[0], -sizes[1], -sizes[1]
        return (*map(optax.tree.add_scale, v, steps, d), average), None

    return jax.lax.scan(step, state, jax.random.split(key, CHUNK))[0]


@jax.jit
def scores(x: Any, y: Any, validation: Any, test: Any) -> Any:
    loss = jax.vmap(upper, (None, None, 0))(x, y, validation).mean()
    if test is None:
        return loss, ()
    return loss, (
        upper(x, y, test),
        (logits(x, y, test[0]).argmax(1) == test[1]).mean(),
    )


def run(method: str, sizes: list[float], seed: int, shards: data.Shards) -> Any:
    rng, d = np.random.default_rng(seed), shards.train.inputs.shape[-1]
    x = rng.normal(size=(d, HIDDEN)) / d**0.5, np.zeros(HIDDEN)
    y = np.zeros((HIDDEN, 10)), np.zeros(10)
    state = jax.tree.map(jnp.float32, (x, y, y, optax.tree.scale(0, x)))
    validation = jax.jit(drawn, static_argnums=2)(jax.random.key(0), shards[1], 256)
    test, found = None if seed >= TRIES else shards.test[:2], None
    for key in jax.random.split(jax.random.key(seed), CHUNKS):
        state = chunk(method, state, np.float32(sizes), key, shards[:2])
        loss, found = jax.device_get(scores(*state[:2], validation, test))
        if not np.isfinite(loss):
            break
    return found


def main() -> None:
    out, rows = Path(sys.argv[1]), {}
    [experiment] = bench.read(out / "experiment.toml")
    train, test, *_ = datasets.read(experiment)[0]
    by_label = functools.partial(data.split_by_label, h=0.8)
    split = functools.partial(data.distribute, train, NODES, by_label)
    shards = functools.cache(lambda seed: split((0.5, 0.5, 0), seed, test))
    with (out / "tuning.csv").open(encoding="utf-8") as file:
        for row in csv.DictReader(file):
            sizes = float(row["upper_step"]), float(row["lower_step"])
            rows.setdefault(row["method"], []).append((sizes, TRIES + int(row["seed"])))
    table = (out / "summary.md").read_text("utf-8")
    chosen = re.findall(r"\| (?:([\d.e+-]+), )?([\d.e+-]+) \| 12 \|", table)
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        ends = {}
        for (label, tries), best in zip(rows.items(), chosen, strict=True):
            method, sizes = METHODS[label.split(",")[0]], [float(s or 0) for s in best]
            runs = [*tries, *((sizes, seed) for seed in range(SEEDS))]
            ends[label] = [pool.submit(run, method, *r, shards(r[1])) for r in runs]
        for label, futures in ends.items():
            accuracy = np.mean([future.result()[1] for future in futures[-SEEDS:]])
            print(f"{label}: {100 * accuracy:.1f} %")


if __name__ == "__main__":
    main()
