"""What the races' networks reach without a link, or without learning x.

    python -m benchmarks.performance.network.controls results/link

Each row trains the whole network by Adam on one computer. It gets the best of three
learning rates by validation accuracy, and then runs on three other seeds.
"""

import functools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax

from benchmarks.performance.network import record
from benchmarks.performance.network.tasks import IS_WRONG, TASKS
from dbojax.bench.statistics import spread
from examples.slow_link import train as example

STEPS, BATCH, RATES = 600, 64, (0.001, 0.003, 0.01)


def pooled(part: tuple) -> tuple:
    return tuple(np.concatenate(np.asarray(a)) for a in part)


@functools.partial(jax.jit, donate_argnums=0)
def _step(carry: tuple, rate: float, batch: tuple) -> tuple:
    network, state = carry
    gradient = jax.grad(lambda own: example.upper(*own, batch))(network)
    move, state = optax.scale_by_adam().update(gradient, state)
    return optax.tree.add_scale(network, -rate, move), state


def accuracies(
    start: Callable[[int], Any], candidates: list[tuple], held: dict[str, tuple]
) -> list[float]:
    """Return the test accuracies of the best of several training sets."""

    def score(part: str, seed: int, data: tuple, rate: float) -> float:
        network, rng = start(seed), np.random.default_rng(seed)
        carry = network, optax.scale_by_adam().init(network)
        for t, rows in enumerate(rng.integers(len(data[1]), size=(STEPS, BATCH))):
            batch = data[0][rows], data[1][rows]
            carry = _step(carry, rate * (1 - t / STEPS), batch)
        images, labels = held[part]
        return float(np.mean(example.logits(*carry[0], images).argmax(-1) == labels))

    trials = [(data, rate) for data in candidates for rate in RATES]
    best = max(trials, key=lambda trial: score("validation", 10, *trial))
    return [score("test", seed, *best) for seed in range(3)]


def training_sets(task: str, train: tuple) -> dict[str, list[tuple]]:
    if task == "features":
        sites = list(zip(*train, strict=True))
        return {"all rows, pooled": [pooled(train)], "the best site alone": sites}
    trusted, (images, labels, sources) = jax.device_get(TASKS[task].levels(train))
    clean = np.hstack([np.ones_like(trusted[1], bool), ~IS_WRONG[sources]])
    rows = [np.hstack(pair) for pair in zip(trusted, (images, labels), strict=True)]
    sites = [(a[kept], b[kept]) for a, b, kept in zip(*rows, clean, strict=True)]
    return {
        "all correct rows, pooled": [(rows[0][clean], rows[1][clean])],
        "the best site alone, on its correct rows": sites,
        "the trusted rows alone, pooled": [pooled(trusted)],
    }


def rows(task: str, out: Path) -> Iterator[dict[str, str]]:
    train, *held = (record.load(out, part) for part in ("train", "validation", "test"))
    held = dict(zip(("validation", "test"), map(pooled, held), strict=True))

    def start(seed: int) -> Any:
        x, y = TASKS[task].start(seed)
        return (x, y) if task == "features" else y

    for name, sets in training_sets(task, jax.device_get(train)).items():
        found = record.once(out, f"{task} {name}", accuracies, start, sets, held)
        yield {"control": name, "test accuracy, %": spread(100 * np.array(found))}


if __name__ == "__main__":
    out = record.arguments(__doc__).out
    for task in TASKS:
        record.write(f"{task} controls", list(rows(task, out)))
