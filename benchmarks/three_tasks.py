"""Run the "+" forms untuned on the field's three tasks, for `results/three_tasks.md`.

    python -m benchmarks.three_tasks [--parts benchopt defaults] [--save]

An interrupted command continues with its finished runs.
"""

import argparse
import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.scipy.sparse.linalg import cg

from benchmarks.common.report import ROOT, header, insert, spread, table
from dbojax import bench
from dbojax.bench import statistics
from dbojax.bench.registry.problems import Problems

PAGE = ROOT / "benchmarks" / "results" / "three_tasks.md"
FILES = ROOT / "examples" / "tasks"
STEPS, RATE, PRODUCTS = 60, 1.0, 5  # of the pooled reference


def pooled(task: Any, ridge: float) -> tuple[jax.Array, jax.Array]:
    """Return x and y of a cleaning task, by Adam on implicit gradients of all rows."""

    def losses(y: jax.Array, rows: Any) -> jax.Array:
        return optax.softmax_cross_entropy_with_integer_labels(rows[0] @ y, rows[1])

    def lower(y: jax.Array, x: jax.Array, rows: Any) -> jax.Array:
        return jnp.mean(jax.nn.sigmoid(x) * losses(y, rows)) + ridge * jnp.sum(y**2)

    @jax.jit
    def step(x: Any, y: Any, z: Any, state: Any, training: Any, validation: Any) -> Any:
        slope, hessian = jax.linearize(lambda y: jax.grad(lower)(y, x, training), y)
        y -= cg(hessian, slope, maxiter=PRODUCTS)[0]
        wanted = jax.grad(lambda y: losses(y, validation).mean())(y)
        z = cg(hessian, wanted, z, maxiter=PRODUCTS)[0]
        gradient = jax.grad(lambda x: -jnp.vdot(z, jax.grad(lower)(y, x, training)))(x)
        move, state = adam.update(gradient, state)
        return x + move, y, z, state

    training, validation = (
        (part.inputs[part.mask > 0], part.labels[part.mask > 0])
        for part in (task.batch.lower, task.batch.upper)
    )
    adam = optax.adam(optax.linear_schedule(RATE, 0, STEPS), eps=1e-12)
    carry = task.x0, task.y0, task.y0, adam.init(task.x0)
    for _ in range(STEPS):
        carry = step(*carry, training, validation)
    return carry[:2]


def accuracy(outcome: bench.Outcome) -> str:
    return spread(100 * statistics.final(outcome, "test_accuracy"))


def on_benchopt(out: Path) -> Iterator[dict[str, str]]:
    """Yield a row for each rate of corruption."""
    [given] = bench.read(FILES / "cleaning.toml")
    for rate in 0.5, 0.7, 0.9:
        keywords = {**given.keywords, "corruption": rate}
        experiment = dataclasses.replace(given, keywords=keywords)
        [found] = bench.run(experiment, out=out / f"benchopt-{rate}").comparisons
        ours, dense, frozen = found.outcomes
        problems, scores = Problems(experiment), []
        for seed in range(experiment.seeds):
            task = problems.instance(seed).task
            ends = jax.tree.map(lambda a: a[None], pooled(task, keywords["ridge"]))
            scores.append(100 * float(task.evaluate(ends)["test_accuracy"]))
        yield {
            "corruption": str(rate),
            "pooled reference": spread(scores),
            "EF-SOBA+": accuracy(ours),
            "in float32": accuracy(dense),
            "x frozen": accuracy(frozen),
            "MB": f"{statistics.spent(ours):.0f}",
            "MB in float32": f"{statistics.spent(dense):.0f}",
        }


def at_defaults(out: Path) -> Iterator[dict[str, str]]:
    """Yield a row for each task and method."""
    both = "ef_soba_plus", "c2dfb_plus"
    [posts] = bench.read(FILES / "coefficients.toml")
    experiments = {
        f"{task}, digits": bench.Experiment(task=task, methods=both)
        for task in ("cleaning", "coefficients", "representation")
    } | {"coefficients, 20 Newsgroups": dataclasses.replace(posts, methods=both[:1])}
    for name, experiment in experiments.items():
        controlled = dataclasses.replace(experiment, controls="each")
        [found] = bench.run(controlled, out=out / name.replace(", ", "-")).comparisons
        learned = [row for row in found.outcomes if not row.control]
        controls = [row for row in found.outcomes if row.control]
        for own, frozen in zip(learned, controls, strict=True):
            ends = [statistics.final(row, "test_accuracy") for row in (own, frozen)]
            yield {
                "task": name,
                "method": own.title.partition(",")[0],
                "x learned": accuracy(own),
                "x frozen": accuracy(frozen),
                "gain": spread(100 * (ends[0] - ends[1])),
            }


def main() -> None:
    parts = {"benchopt": on_benchopt, "defaults": at_defaults}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--out", type=Path, default=Path("results/three_tasks"))
    parser.add_argument("--save", action="store_true", help="write the page")
    flags = parser.parse_args()
    for part in flags.parts:
        rows = table(list(parts[part](flags.out)), left=1 + (part == "defaults"))
        print("", *(lines := [*rows, "", f"{header()}."]), sep="\n")
        if flags.save:
            insert(PAGE, "The three standard tasks", lines, part)


if __name__ == "__main__":
    main()
