"""Weights for real sources of labels; all methods train one softmax regression."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import scipy.optimize
from scipy.special import log_softmax

import dbojax as dbo
from benchmarks.common.report import spread, table
from benchmarks.sites import data

TRUSTED, SITES = 100, 4


def fit(
    inputs: np.ndarray, targets: np.ndarray, ridge: float, center: Any = 0
) -> np.ndarray:
    """Minimize the cross-entropy with weighted labels, and a ridge around a center."""
    targets, shape = targets / targets.sum(), (inputs.shape[1], targets.shape[1])

    def objective(v: np.ndarray) -> tuple[float, np.ndarray]:
        logs = log_softmax(inputs @ (center + v.reshape(shape)), 1)
        slope = inputs.T @ (targets.sum(1, keepdims=True) * np.exp(logs) - targets)
        return ridge * v @ v / 2 - np.sum(targets * logs), slope.ravel() + ridge * v

    start = np.zeros(np.prod(shape))
    end = scipy.optimize.minimize(
        objective, start, jac=True, method="L-BFGS-B", tol=1e-6
    )
    return center + end.x.reshape(shape)


def fine_tuned(inputs: np.ndarray, truth: np.ndarray, center: Any) -> np.ndarray:
    """Continue on the trusted rows, with the ridge that four folds choose."""

    def likelihood(ridge: float, held: np.ndarray) -> float:
        model = fit(inputs[~held], truth[~held], ridge, center)
        return np.sum(truth[held] * log_softmax(inputs[held] @ model, 1))

    folds = np.arange(len(inputs)) % 4 == np.arange(4)[:, None]
    ridges = 3e-4, 1e-3, 3e-3, 1e-2, 3e-2, 0.3
    ridge = max(ridges, key=lambda r: sum(likelihood(r, held) for held in folds))
    return fit(inputs, truth, ridge, center)


def learned(trusted: tuple, noisy: tuple, ridge: float) -> np.ndarray:
    """Deal the rows to four sites, and learn the sources' weights by EF-SOBA+."""
    strength = jnp.array([ridge * noisy[1].sum() / len(noisy[1]) / 2])

    def upper(x: Any, y: Any, batch: tuple) -> jax.Array:
        return optax.softmax_cross_entropy(batch[0] @ y, batch[1]).mean()

    def lower(x: Any, y: Any, batch: tuple) -> jax.Array:
        targets = 2 * jax.nn.sigmoid(x) @ batch[1]
        return upper(x, y, (batch[0], targets)) + strength[0] * jnp.sum(y**2)

    def dealt(rows: np.ndarray) -> np.ndarray:
        return np.float32(np.split(rows[len(rows) % SITES :], SITES))

    sites, (_, sources, classes) = (
        jax.tree.map(dealt, dbo.Batch(trusted, noisy)),
        noisy[1].shape,
    )
    start = jnp.zeros(sources), jnp.zeros((noisy[0].shape[1], classes))
    options = {"method": dbo.algorithms.ef_soba_plus, "steps": 400, "check_rounds": 0}
    return np.asarray(
        dbo.minimize(dbo.Problem(upper, lower), *start, sites, **options).y
    )


def accuracies(task: data.Votes, seed: int) -> dict[str, float]:
    inputs, votes = np.insert(task.inputs, 0, 1, axis=1), task.votes
    truth = np.eye(votes.shape[2])[task.labels]
    trusted, noisy = np.split(
        np.random.default_rng(seed).permutation(task.known), [TRUSTED]
    )

    def accuracy(model: np.ndarray, rows: Any) -> float:
        return 100 * np.mean((inputs[rows] @ model).argmax(1) == task.labels[rows])

    def tuned(weights: np.ndarray) -> tuple[float, np.ndarray]:
        models = {
            r: fit(inputs[noisy], weights @ votes[noisy], r) for r in (1e-2, 1e-3, 1e-4)
        }
        return max(models.items(), key=lambda pair: accuracy(pair[1], trusted))

    right = (votes[trusted] * truth[trusted, None]).sum((0, 2))
    agreement = (right + 1.2) / (votes[trusted].sum((0, 2)) + 2)
    (ridge, frozen), clean = (
        tuned(np.ones_like(agreement)),
        (inputs[trusted], truth[trusted]),
    )
    models = {
        "x frozen": frozen,
        "weights by agreement": tuned(agreement**4)[1],
        "EF-SOBA+": learned(clean, (inputs[noisy], votes[noisy]), ridge),
    }
    models |= {
        f"{name}, fine-tuned": fine_tuned(*clean, w) for name, w in models.items()
    }
    models["the trusted rows alone"] = fine_tuned(*clean, 0)
    return {name: accuracy(w, np.s_[task.known :]) for name, w in models.items()}


def lines() -> list[str]:
    tasks = {"TREC, 68 rules": data.trec(), "Music, 44 crowd workers": data.music()}
    runs = {
        name: [accuracies(task, s) for s in range(3)] for name, task in tasks.items()
    }
    return table(
        [
            {"test accuracy (%)": label}
            | {name: spread([run[label] for run in own]) for name, own in runs.items()}
            for label in next(iter(runs.values()))[0]
        ]
    )
