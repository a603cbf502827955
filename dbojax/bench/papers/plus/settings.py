"""The problems on which the forms without step sizes meet their tuned rivals."""

import dataclasses
import math

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import tasks
from dbojax._helpers import _check
from dbojax.base import Batch, Problem, Tree
from dbojax.bench.experiment import Experiment
from dbojax.tasks import Task


def _mse(x: jax.Array, y: jax.Array, rows: Tree) -> jax.Array:
    inputs, targets = rows
    return jnp.mean((inputs @ y - targets) ** 2)


def _penalized(x: jax.Array, y: jax.Array, rows: Tree) -> jax.Array:
    return _mse(x, y, rows) + jnp.exp(x) @ y**2


def ridge(n: int = 4, seed: int = 0, scale: float = 1.0) -> Task:
    """Tune a ridge for each of the diabetes data's 10 features, and 30 of noise.

    The nodes differ in body mass index. ``scale`` multiplies the features.
    """
    datasets = _check.require("sklearn.datasets", "The task `ridge`")
    inputs, targets = datasets.load_diabetes(return_X_y=True)
    rng = np.random.default_rng(seed)
    inputs = np.hstack([inputs / inputs.std(0), rng.normal(size=(len(inputs), 30))])
    targets = (targets - targets.mean()) / targets.std()
    train, validation, test = np.split(rng.permutation(len(inputs)), [80, 280])

    def rows(chosen: np.ndarray) -> Tree:
        return scale * inputs[chosen], targets[chosen]

    def dealt(chosen: np.ndarray) -> Tree:
        chosen = chosen[: len(chosen) // n * n]
        return rows(chosen[np.argsort(inputs[chosen, 2])].reshape(n, -1))

    batch = Batch(upper=dealt(validation), lower=dealt(train))
    start = np.full(40, -3.0), np.zeros(40)
    task = tasks.from_problem(Problem(_mse, _penalized), *start, batch, rows(test))
    return task._replace(main_score="validation_loss")


def _distance(x: jax.Array, y: jax.Array, goal: jax.Array) -> jax.Array:
    return jnp.sum((y - goal) ** 2)


def _weighted(x: jax.Array, y: jax.Array, data: Tree) -> jax.Array:
    weights, shift = data
    return jnp.sum(weights * (y - x - shift) ** 2)


def _exact(x: jax.Array, y: jax.Array, batch: Batch, best: Tree) -> dict[str, Tree]:
    """Score x at the true lower solution."""
    weights, shifts = batch.lower
    y = x + (weights * shifts).sum(0) / weights.sum(0)
    return {
        "validation_loss": jnp.sum((y[None] - batch.upper) ** 2, 1).mean(),
        "error_of_x": jnp.linalg.norm(x - best) / jnp.linalg.norm(best),
    }


def conditioned(n: int = 8, seed: int = 0, condition: float = 50.0) -> Task:
    """Return a quadratic whose nodes' Hessians differ, of about this mean condition."""
    sizes, shifts, goals = np.random.default_rng(seed).normal(size=(3, n, 50))
    spread = math.log(condition) * np.linspace(-0.5, 0.5, 50)
    weights, goals = np.exp(sizes + spread), 1 + goals
    best = goals.mean(0) - (weights * shifts).sum(0) / weights.sum(0)
    batch, zeros = Batch(goals, (weights, shifts)), np.zeros(50)
    task = tasks.from_problem(Problem(_distance, _weighted), zeros, zeros, batch, best)
    return task._replace(score=_exact, main_score="validation_loss")


# Every task that is scored on test data has early stopping.
_IMAGES = Experiment(
    task="representation",
    data="mnist",
    side=14,
    samples=20_000,
    center="mean",
    batch_size=32,
    evaluations=10,
    hold_out=0.2,
)
_NO_IMAGES = {"side": None, "samples": None, "center": None, "batch_size": None}


def _with(title: str, steps: int, **options: Tree) -> Experiment:
    return dataclasses.replace(_IMAGES, title=title, steps=steps, **options)


# "digits" is the default, which is not read.
_OWN_DATA = _NO_IMAGES | {"data": "digits", "hold_out": None}

# `steps` are those with a server. A step on a graph has ten rounds of y and z.
TASKS = {
    "labels": _with("representation, label skew 0.8", 300),
    "dirichlet": _with("representation, Dirichlet 0.1", 300, partition="dirichlet:0.1"),
    "cleaning": _with("cleaning", 300, task="cleaning", samples=4000, batch_size=None),
    "words": _with(
        "20 Newsgroups, few posts and noisy words",
        300,
        task="word_coefficients",
        data="20newsgroups",
        features=500,
        decoys=1,
        **_NO_IMAGES | {"samples": 2000},
    ),
    "ridge": _with("ridge regression", 500, nodes=4, task=ridge, **_OWN_DATA),
    "quadratic": _with(
        "quadratic of condition 50", 1000, nodes=8, task=conditioned, **_OWN_DATA
    ),
    "cifar": _with("representation, CIFAR-10", 300, data="cifar10", side=8),
    "census": _with(
        "coefficients, a9a with noisy features and labels",
        300,
        task="coefficients:corruption=0.3",
        data="a9a",
        side=None,
        center=None,
        samples=2000,
        decoys=1,
        batch_size=64,
    ),
}
# This one decides no verdict.
SET_ASIDE = {
    "uncentered": dataclasses.replace(
        TASKS["cifar"], title="representation, uncentered CIFAR-10", center=None
    )
}
