"""CD-Adam+ or `ef14` as the messages of x, if y is personal: `results/switch.md`.

    python -m benchmarks.switch [--save]

Finished runs are kept in `results/switch`; delete it after a change of the code.
"""

import argparse
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import joblib
import optax

import dbojax as dbo
from benchmarks.common.report import ROOT, header, insert, spread, table
from benchmarks.sites.alphabets import read, scores
from benchmarks.suite import sets
from dbojax.bench.registry.problems import Problems
from dbojax.bench.registry.tasks import TASKS
from examples import alphabets as example

PAGE = ROOT / "benchmarks" / "results" / "switch.md"
CANDIDATES = "CD-Adam+", "`ef14`"
ALPHABETS = [
    ("CD-Adam+", True, 0.03, 3),
    ("`ef14`", True, 0.03, 1),  # `benchmarks.sites` has three seeds
    *((candidate, False, 0.3, 1) for candidate in CANDIDATES),
]
DISTILLATION = [
    (candidate, *trial)
    for trial in ((True, 0.1, 3), (False, 1.0, 1), (False, 10.0, 1))
    for candidate in CANDIDATES
]
cached = joblib.Memory("results/switch", verbose=0).cache


def messages(candidate: str, optimizer: optax.GradientTransformation) -> dict[str, Any]:
    """Return the arguments of a method that select a candidate."""
    if candidate == "CD-Adam+":
        step = dbo.optim.cd_adam_plus(optimizer)
        return {"channel": dbo.channels.server(), "upper_step": step}
    c = dbo.compressors.blockwise(unbiased=True)
    return {"channel": dbo.channels.ef14(c, c), "upper_step": optimizer}


def either(
    adam: optax.GradientTransformation, is_adam: jax.Array, rate: jax.Array
) -> optax.GradientTransformation:
    """Return Adam or a constant step size, so that one program serves both."""

    def update(gradient: Any, state: Any, params: Any = None) -> tuple:
        steps, state = adam.update(gradient, state, params)
        plain = optax.tree.scale(-rate, gradient)
        return optax.tree.where(is_adam, steps, plain), state

    return optax.GradientTransformation(adam.init, update)


@cached
def alphabets(candidate: str, is_adam: bool, rate: float, seed: int) -> dict:
    sites, x = example.start(read(), seed)
    # Arrays do not compile again.
    flag, size = jnp.array([is_adam]), jnp.array([rate])
    optimizer = either(example.adam(size, example.STEPS), flag, size)
    method = dbo.algorithms.personal(
        example.PROBLEM, participants=example.PRESENT, **messages(candidate, optimizer)
    )
    state = method.init(*dbo.replicate((x, example.HEAD), example.SITES))
    batches = example.episodes(sites[: example.SITES])
    state, log = dbo.run(method, jax.random.key(seed), state, batches, example.STEPS)
    x = dbo.node_mean(state.x)
    found = scores([example.embedded(x, site) for site in sites])
    return found | {"test": found["unseen drawers"], "bytes": log["total_bytes"][-1]}


@functools.cache
def task_of(data: str, seed: int) -> dbo.tasks.Task:
    experiment = dbo.bench.Experiment(
        task="linear_distillation", nodes=4, **sets.fields(data)
    )
    return Problems(experiment, on_devices=False).instance(seed).task


@functools.cache
def distiller(data: str, candidate: str) -> Callable:
    """Return the program of 100 steps of (FG)²U+, and of their scores."""
    task = task_of(data, 0)
    inner = task.inner(TASKS["linear_distillation"].solver_step, 10)

    @jax.jit
    def run(key: Any, is_adam: Any, rate: Any, x: Any, batch: Any, test: Any) -> dict:
        options = messages(candidate, either(optax.adam(rate), is_adam, rate))
        method = dbo.algorithms.fg2u_plus(task.problem, inner=inner, **options)
        state, metrics = jax.lax.scan(
            lambda state, key: method.step(key, state, batch),
            method.init(*dbo.replicate((x, task.y0), task.n)),
            jax.random.split(key, 100),
        )
        found = task.score(state.x[0], task.y0, batch, test)
        return {
            "validation": found["validation_loss"],
            "test": 100 * found["test_accuracy"],
            "bytes": 100 * metrics.traffic.total,
        }

    return run


@cached
def distilled(data: str, candidate: str, is_adam: bool, rate: float, seed: int) -> dict:
    task, run = task_of(data, seed), distiller(data, candidate)
    found = run(jax.random.key(seed), is_adam, rate, task.x0, task.batch, task.test)
    return jax.tree.map(float, found)


def rows(run: Callable, trials: list[tuple], digits: int) -> list:
    """Return a row for each trial: its candidate, Adam or not, its rate and seeds."""
    found = []
    for candidate, is_adam, rate, seeds in trials:
        runs = [run(candidate, is_adam, rate, seed) for seed in range(seeds)]
        row = {
            "`upper_step`": f"Adam, {rate}" if is_adam else rate,
            "messages": candidate,
            "validation": ", ".join(f"{r['validation']:.{digits}f}" for r in runs),
            "test accuracy, %": spread([r["test"] for r in runs]),
            "MB": f"{runs[0]['bytes'] / 1e6:.3g}",
        }
        found.append(row)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save", action="store_true", help="write the page")
    flags = parser.parse_args()
    parts = {
        "alphabets": rows(alphabets, ALPHABETS, digits=1),
        "distillation": rows(
            functools.partial(distilled, "digits"), DISTILLATION, digits=3
        ),
    }
    for name, own in parts.items():
        lines = [*table(own, left=2), "", f"{header()}."]
        print(*lines, sep="\n")
        if flags.save:
            insert(PAGE, "The messages of x with a personal y", lines, name)


if __name__ == "__main__":
    main()
