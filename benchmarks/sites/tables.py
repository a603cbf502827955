"""The recipe of `examples/shared_prior.py`, beside classical models in NumPy."""

import collections
import itertools
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import optax
import scipy.special
from sklearn import metrics

from benchmarks.common.report import spread, table
from benchmarks.sites import data
from benchmarks.sites.data import Sites
from examples import shared_prior

SPLITS, STRENGTHS = 10, np.logspace(-1, 3.5, 10)
# The reader, the share of known rows, and the score.
TASKS = {
    "Heart": (data.heart, 0.66, "accuracy"),
    "Landmine": (data.landmine, 0.3, "AUC"),
    "Computers": (data.computers, None, "R²"),
    "School": (data.school, 0.3, "R²"),
}


def split(name: str, seed: int) -> tuple[Sites, Sites]:
    """Return the known rows and the test rows, standardized, after a column of ones."""
    (read, share, kind), rng = TASKS[name], np.random.default_rng(seed)
    if share:
        parts = [np.split(rng.permutation(t), [round(share * len(t))]) for t in read()]
    else:
        parts = [(rng.permutation(t[:16])[:8], t[16:]) for t in read()]
    every = np.concatenate([known for known, _ in parts])
    mean, deviation = every.mean(0), every.std(0)
    if kind != "R²":
        mean[-1], deviation[-1] = 0, 1
    known, test = (
        [np.insert((t - mean) / deviation, 0, 1, axis=1) for t in part]
        for part in zip(*parts, strict=True)
    )
    return known, test


def score(kind: str, test: Sites, models: np.ndarray) -> float:
    models = np.broadcast_to(models, (len(test), models.shape[1]))
    pairs = [(t[:, -1], t[:, :-1] @ w) for t, w in zip(test, models, strict=True)]
    if kind == "AUC":
        return 100 * np.mean([metrics.roc_auc_score(*pair) for pair in pairs])
    truth, found = np.hstack(pairs)
    return 100 * (
        metrics.r2_score(truth, found)
        if kind == "R²"
        else np.mean(truth == (found > 0))
    )


class Linear:
    """Linear or logistic regression at all sites, which are padded with zeros."""

    def __init__(self, sites: Sites, is_logistic: bool):
        most = max(map(len, sites))
        rows = np.stack([np.pad(t, ((0, most - len(t)), (0, 0))) for t in sites])
        self.sites, self.is_logistic = sites, is_logistic
        self.inputs, self.targets = rows[..., :-1], rows[..., -1]

    def outputs(self, models: np.ndarray) -> np.ndarray:
        return (self.inputs @ models[..., None])[..., 0]

    def loss(self, models: np.ndarray) -> float:
        p, b = self.outputs(models), self.targets
        each = np.logaddexp(0, p) - p * b if self.is_logistic else (p - b) ** 2 / 2
        return np.sum(each * self.inputs[..., 0])

    def posterior(self, strength: Any, mean: Any = 0) -> tuple[np.ndarray, np.ndarray]:
        """Return the modes under a normal prior, and their Hessians."""
        a, models = self.inputs, np.zeros_like(self.inputs[:, 0])
        for _ in range(9 if self.is_logistic else 1):
            p, weighted = self.outputs(models), a
            if self.is_logistic:
                p = scipy.special.expit(p)
                weighted = a * (p * (1 - p))[..., None]
            hessians = weighted.mT @ a + strength * np.eye(a.shape[2])
            slopes = ((p - self.targets)[:, None] @ a)[:, 0] + strength * (
                models - mean
            )
            models = models - np.linalg.solve(hessians, slopes[..., None])[..., 0]
        return models, hessians

    def alone(self, strength: Any, mean: Any = 0) -> np.ndarray:
        return self.posterior(strength, mean)[0]

    def pooled(self, strength: float) -> np.ndarray:
        return Linear([np.concatenate(self.sites)], self.is_logistic).alone(strength)

    def mixed(self) -> np.ndarray:
        """Fit a diagonal mixed model by EM, with Laplace's approximation."""
        mean, variance, noise = self.pooled(1), 0.1, 1.0
        for _ in range(50):
            models, hessians = self.posterior(noise / variance, mean)
            doubts = noise * np.linalg.inv(hessians).diagonal(0, 1, 2)
            if not self.is_logistic:
                squares = 2 * self.loss(models) + noise * np.sum(1 - doubts / variance)
                noise = squares / self.inputs[..., 0].sum()
            mean, variance = models.mean(0), models.var(0) + doubts.mean(0)
        return models


def baselines(known: Sites, is_logistic: bool) -> dict[str, np.ndarray]:
    """Choose strengths by a quarter of the known rows, and refit on all of them."""
    parts = known, [np.delete(t, np.s_[::4], 0) for t in known], [t[::4] for t in known]
    every, training, validation = (Linear(part, is_logistic) for part in parts)

    def best(fit: Callable, grid: Iterable = STRENGTHS) -> Any:
        return min(grid, key=lambda strength: validation.loss(fit(strength)))

    ridge, is_intercept = best(training.pooled), np.arange(known[0].shape[1] - 1) == 0
    pairs = itertools.product(STRENGTHS[:6], STRENGTHS[2:])
    grid, center = [np.where(is_intercept, *p) for p in pairs], training.pooled(ridge)
    ditto = best(lambda strength: training.alone(strength, center), grid)
    return {
        "each site alone": every.alone(best(training.alone)),
        "pooled": every.pooled(ridge),
        "x frozen": every.alone(np.exp(2)),
        "Ditto, with two strengths": every.alone(ditto, every.pooled(ridge)),
        "diagonal mixed model": every.mixed(),
    }


def column(name: str) -> dict[str, str]:
    kind, scores, ratios, successes = (
        TASKS[name][2],
        collections.defaultdict(list),
        [],
        0,
    )
    loss = optax.l2_loss if kind == "R²" else optax.sigmoid_binary_cross_entropy
    for seed in range(SPLITS):
        known, test = split(name, seed)
        result = shared_prior.fit([(t[:, :-1], t[:, -1]) for t in known], loss)
        ours = {"the recipe": np.asarray(result.y[:, -1])}
        for label, models in (baselines(known, kind != "R²") | ours).items():
            scores[label].append(score(kind, test, models))
        sent = result.traffic.total + result.check_traffic.total
        ratios.append(sent / (4 * np.concatenate(known)[:, 1:].size))
        successes += result.status == "success"
        print(
            name,
            seed,
            [round(s[-1], 1) for s in scores.values()],
            result.message,
            flush=True,
        )
    return {label: spread(own) for label, own in scores.items()} | {
        "its bytes over those of the rows": f"{np.median(ratios):.0f}",
        'its runs with "success"': str(successes),
        "sites": str(len(known)),
    }


def lines() -> list[str]:
    columns = {f"{name}, {task[2]}": column(name) for name, task in TASKS.items()}
    labels = next(iter(columns.values()))
    return table(
        [
            {"test score (%)": n} | {c: own[n] for c, own in columns.items()}
            for n in labels
        ]
    )
