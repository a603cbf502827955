"""Run nine small tasks whose y is a network, also for five times as many steps.

    python -m benchmarks.networks.small [--seeds 0 1 2] [--save]

A score is the test accuracy in percent, or 100 R². A seed chooses the rows, the planted
errors, the start and the batches. A pass takes up to 15 CPU minutes.
"""

import argparse
import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from numpy.random import Generator
from sklearn.datasets import load_digits

import dbojax as dbo
from benchmarks.common.report import ROOT, header, insert, table
from benchmarks.networks.methods import SITES
from dbojax.bench.statistics import spread

PAGE = ROOT / "benchmarks" / "results" / "networks.md"
BATCH, STEPS, ROWS = 10, 400, 1400
SOURCE, IS_WRONG = np.arange(ROWS) // 35, np.arange(40) % 10 < 6


def network(layers: list, a: Any) -> Any:
    for kernel, bias in layers[:-1]:
        a = jax.nn.relu(a @ kernel + bias)
    return a @ layers[-1][0] + layers[-1][1]


def _layers(rng: Generator, *sizes: int) -> list:
    return [
        (rng.standard_normal((a, b), "f4") / a**0.5, np.zeros(b, "f4"))
        for a, b in itertools.pairwise(sizes)
    ]


def _losses(y: list, batch: tuple) -> jax.Array:
    out = network(y, batch[0])
    if out.shape[1] == 1:
        return (out[:, 0] - batch[1]) ** 2
    return optax.softmax_cross_entropy(out, jax.nn.one_hot(batch[1], out.shape[1]))


def _by_group(x: Any, y: list, batch: tuple) -> jax.Array:
    return jnp.mean(2 * jax.nn.sigmoid(x[batch[2]]) * _losses(y, batch))


def _by_loss(x: Any, y: list, batch: tuple) -> jax.Array:
    each = _losses(y, batch)
    logits = network(x, jax.lax.stop_gradient(each)[:, None])[:, 0]
    return jnp.mean(2 * jax.nn.sigmoid(logits) * each)


def _decayed(x: Any, y: list, batch: tuple) -> jax.Array:
    squares = jnp.stack([jnp.sum(kernel**2) for kernel, _ in y])
    return _losses(y, batch).mean() + 1e-4 * jnp.exp(x) @ squares


class Task(NamedTuple):
    x: Any
    y: list
    data: dbo.Batch
    test: tuple
    lower: Callable = _by_group
    factor: float = 1.0  # of f
    rate: float = 0.01
    decays: bool = True  # after 15 steps of warm-up; otherwise the rate is constant

    def score(self, y: list) -> float:
        out, targets = np.asarray(network(y, self.test[0])), self.test[1]
        if out.shape[1] > 1:
            return 100 * np.mean(out.argmax(1) == targets)
        return max(0, 100 - 100 * np.mean((out[:, 0] - targets) ** 2) / targets.var())


@functools.cache
def _images(name: str) -> tuple[np.ndarray, np.ndarray]:
    """Return images of 8 by 8 pixels, and their labels."""
    if name == "digits":
        inputs, labels = load_digits(return_X_y=True)
        return np.float32(inputs / 16 - 0.3), np.int32(labels)
    test = dbo.data.load("mnist")[1]
    inputs = np.float32(test.inputs).reshape(-1, 28, 28)[:, 2:26, 2:26]
    inputs = inputs.reshape(-1, 8, 3, 8, 3).mean((2, 4)).reshape(-1, 64)
    return (inputs - inputs.mean()) / inputs.std() / 2, np.int32(test.labels)


def _split(
    rng: Generator,
    name: str = "mnist",
    trusted: int = 100,
    rows: int = ROWS,
    skewed: bool = False,
    tail: float = 1.0,
) -> list[tuple]:
    """Return trusted, training and test rows; class 9 is ``tail`` times rarer."""
    inputs, labels = _images(name)
    order = rng.permutation(len(labels))
    by_class = [order[labels[order] == c][: trusted // 10] for c in range(10)]
    few = rng.permutation(np.hstack(by_class))
    rest = order[~np.isin(order, few)]
    test, rest = np.split(rest, [min(2000, len(rest) - rows)])
    odds = tail ** (-labels[rest] / 9)
    many = rng.permutation(rng.choice(rest, rows, replace=False, p=odds / odds.sum()))
    if skewed:
        own = labels[many]
        homes = np.where(rng.random(rows) < 0.8, own, rng.permutation(own))
        sites = many[np.argsort(homes, kind="stable")].reshape(SITES, -1)
        many = rng.permuted(sites, axis=1).ravel()
    return [(inputs[own], labels[own]) for own in (few, many, test)]


def _planted(
    rng: Generator,
    parts: list[tuple],
    errors: Any,
    groups: np.ndarray = SOURCE,
    sizes: Sequence[int] = (64, 64, 10),
) -> Task:
    """Add errors to the training targets; x has an entry for each group of rows."""
    few, (inputs, right), test = parts
    wrong = (right + errors) % 10 if sizes[-1] > 1 else right + errors
    data = dbo.Batch(few, (inputs, wrong.astype(right.dtype), np.int32(groups)))
    data = jax.tree.map(lambda a: a.reshape(SITES, -1, *a.shape[1:]), data)
    return Task(np.zeros(groups.max() + 1, "f4"), _layers(rng, *sizes), data, test)


def _uniform(rng: Generator, share: float, rows: int = ROWS) -> np.ndarray:
    return rng.integers(1, 10, rows) * (rng.random(rows) < share)


def shifted(rng: Generator) -> Task:
    """24 of 40 sources of digits shift every label"""
    task = _planted(rng, _split(rng, "digits", 40), IS_WRONG[SOURCE])
    return task._replace(rate=0.003, decays=False)


def deep(rng: Generator) -> Task:
    """the same errors, three hidden layers and skewed sites"""
    parts, sizes = _split(rng, skewed=True), (64, 32, 32, 32, 10)
    return _planted(rng, parts, IS_WRONG[SOURCE], sizes=sizes)._replace(rate=0.02)


def clean(rng: Generator) -> Task:
    """no source is wrong"""
    return _planted(rng, _split(rng, trusted=40, skewed=True), 0)


def partly(rng: Generator) -> Task:
    """the sources shift 0 to 90 % of their labels"""
    return _planted(rng, _split(rng, trusted=40), rng.random(ROWS) < SOURCE % 10 / 10)


def examples(rng: Generator) -> Task:
    """a weight for each row, of which 60 % are wrong"""
    errors = _uniform(rng, 0.6)
    return _planted(rng, _split(rng), errors, np.arange(ROWS))


def imbalance(rng: Generator) -> Task:
    """a weight for each class, whose sizes differ by 100 to 1"""
    parts = _split(rng, tail=100)
    return _planted(rng, parts, 0, parts[1][1])


def decay(rng: Generator) -> Task:
    """a weight decay for each layer, and 400 rows of which 30 % are wrong"""
    task = _planted(rng, _split(rng, rows=400), _uniform(rng, 0.3, 400), SOURCE[:400])
    return task._replace(x=np.zeros(2, "f4"), lower=_decayed)


def weigher(rng: Generator) -> Task:
    """a network maps a row's loss to its weight"""
    task, (first, (kernel, bias)) = examples(rng), _layers(rng, 1, 16, 1)
    return task._replace(x=[first, (kernel / 10, bias)], lower=_by_loss)


def regression(rng: Generator) -> Task:
    """half of the sources add 2 to their targets, and f has a factor of 100"""
    inputs = rng.standard_normal((3500, 8), "f4")
    exact = np.asarray(network(_layers(rng, 8, 8, 1), inputs))[:, 0]
    targets = (exact - exact.mean()) / exact.std() + 0.2 * rng.standard_normal(
        3500, "f4"
    )
    rows = np.split(np.arange(3500), [100, 100 + ROWS])
    parts, errors = [(inputs[own], targets[own]) for own in rows], 2 * (SOURCE % 2 == 0)
    return _planted(rng, parts, errors, sizes=(8, 64, 1))._replace(factor=100.0)


TASKS = shifted, deep, clean, partly, examples, imbalance, decay, weigher, regression


def _adam(*numbers: float) -> optax.GradientTransformation:
    rate, steps, decays = map(jnp.float32, numbers)  # arrays share one program

    def schedule(t: jax.Array) -> jax.Array:
        share = jnp.minimum((t + 1) / 15, (steps - t) / (steps - 15))
        return rate * jnp.where(decays, share, 1)

    return optax.adam(schedule)


def _method(name: str, task: Task, steps: int) -> dbo.Algorithm:
    factor, adam = jnp.float32(task.factor), _adam(task.rate, steps, task.decays)
    problem = dbo.Problem(lambda x, y, b: factor * _losses(y, b).mean(), task.lower)
    if name == "x frozen":
        return dbo.algorithms.single_level(problem, adam)
    return dbo.algorithms.ef_soba_plus(problem, steps, lower_step=adam)


@functools.cache
def score(make: Callable, name: str, steps: int, seed: int) -> float:
    """Return the score of the first site's model."""
    task = make(np.random.default_rng(seed))
    method = _method(name, task, steps)
    state = method.init(*dbo.replicate((task.x, task.y), SITES))
    batches = dbo.data.samplers.minibatches(task.data, BATCH)
    state, _ = dbo.run(method, jax.random.key(seed), state, batches, steps)
    return task.score(
        jax.tree.map(lambda a: np.asarray(a)[0], method.solution(state)[1])
    )


def tables(seeds: Sequence[int]) -> list[str]:
    def cell(tasks: Sequence, name: str, steps: int = STEPS) -> str:
        each = [[score(t, name, steps, s) for s in seeds] for t in tasks]
        return spread(np.mean(each, 0))

    def lengths(tasks: Sequence, name: str) -> dict[str, str]:
        return {f"{n} steps": cell(tasks, name, n) for n in (STEPS, 5 * STEPS)}

    groups = {f"`{t.__name__}`: {t.__doc__}": [t] for t in TASKS} | {"mean": TASKS}
    every = [
        {"EF-SOBA+": label, "x frozen": cell(tasks, "x frozen")}
        | lengths(tasks, "server")
        for label, tasks in groups.items()
    ]
    return [*table(every), ""]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=range(3))
    parser.add_argument("--save", action="store_true", help="write the page")
    flags = parser.parse_args()
    print(*(lines := [*tables(flags.seeds), f"{header()}."]), sep="\n")
    if flags.save:
        insert(PAGE, "Networks as x and as y", lines, "small")


if __name__ == "__main__":
    main()
