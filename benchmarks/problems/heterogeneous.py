"""Three problems with eight non-IID sites, whose F has a closed form."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from scipy.optimize import minimize
from sklearn.datasets import load_digits

import dbojax as dbo

SITES, ROWS = 8, 40
Exact = Callable[[np.ndarray], tuple[float, np.ndarray]]  # x -> F and its gradient


class Instance(NamedTuple):
    problem: dbo.Problem
    x0: Any
    y0: Any
    batch: dbo.Batch
    exact: Exact

    def gap(self) -> Callable[[Any], float]:
        """Return the function x -> (F(x) - F*) / (F(x0) - F*)."""
        x0, options = (
            np.float64(self.x0),
            {"ftol": 1e-15, "gtol": 1e-12, "maxiter": 400},
        )
        least = minimize(
            self.exact, x0, jac=True, method="L-BFGS-B", options=options
        ).fun
        first = self.exact(x0)[0]
        return lambda x: (self.exact(np.float64(x))[0] - least) / (first - least)


def quadratic(seed: int) -> Instance:
    task = dbo.tasks.quadratic(n=SITES, seed=seed)
    t, a, b, c = (np.float64(v).mean(0) for v in (task.batch.upper, *task.batch.lower))

    def exact(x: np.ndarray) -> tuple[float, np.ndarray]:
        r = np.linalg.solve(a, b @ x + c) - t
        return r @ r / 2 + 0.05 * x @ x, 0.1 * x + b.T @ np.linalg.solve(a, r)

    return Instance(task.problem, task.x0, task.y0, task.batch, exact)


def _digits(seed: int, wrong: float = 0.0, decades: int = 0) -> tuple[dbo.Batch, list]:
    """Return images whose classes follow Dirichlet(0.1) at each site, also pooled."""
    rng, (images, labels) = np.random.default_rng(seed), load_digits(return_X_y=True)
    images = (images - images.mean(0)) / 8 + 0.2 * rng.standard_normal(images.shape)
    images *= np.logspace(0, decades, 64)
    shares, levels, total = rng.dirichlet([0.1] * 10, SITES) + 1e-9, [], SITES * ROWS
    pools = np.array_split(rng.permutation(len(labels)), 2)
    for pool, share in zip(pools, (0, wrong), strict=True):
        odds = shares[:, labels[pool]]
        rows = np.array([rng.choice(pool, ROWS, False, p / p.sum()) for p in odds])
        is_wrong = rng.random(rows.shape) < share
        seen = np.where(is_wrong, rng.integers(10, size=rows.shape), labels[rows])
        numbers = np.arange(total).reshape(SITES, ROWS)
        levels.append((images[rows], np.eye(10)[seen], numbers))
    pooled = [v.reshape(total, -1) / total**0.5 for own in levels for v in own[:2]]
    return jax.tree.map(jnp.asarray, dbo.Batch(*levels)), pooled


def _errors(y: jax.Array, batch: tuple) -> jax.Array:
    return jnp.sum((batch[0] @ y - batch[1]) ** 2, 1) / 2


def _upper(x: jax.Array, y: jax.Array, batch: tuple) -> jax.Array:
    return _errors(y, batch).mean() + 1e-5 * x @ x


def ridge(seed: int, decades: int = 0) -> Instance:
    """One regularization strength for each feature."""
    batch, (v, t, a, b) = _digits(seed, decades=decades)

    def exact(x: np.ndarray) -> tuple[float, np.ndarray]:
        h = a.T @ a + np.diag(np.exp(x))
        y = np.linalg.solve(h, a.T @ b)
        r = v @ y - t
        z = np.linalg.solve(h, v.T @ r)
        return (r**2).sum() / 2 + 1e-5 * x @ x, 2e-5 * x - np.exp(x) * (y * z).sum(1)

    def lower(x: jax.Array, y: jax.Array, batch: tuple) -> jax.Array:
        return _errors(y, batch).mean() + jnp.exp(x) @ (y**2).sum(1) / 2

    start = jnp.zeros(64), jnp.zeros((64, 10))
    return Instance(dbo.Problem(_upper, lower), *start, batch, exact)


def cleaning(seed: int) -> Instance:
    """One weight for each training example; 40 % of their labels are random."""
    batch, (v, t, a, b) = _digits(seed, wrong=0.4)

    def exact(x: np.ndarray) -> tuple[float, np.ndarray]:
        w = 1 / (1 + np.exp(-x))
        h = a.T * w @ a + 0.01 * np.eye(64)
        y = np.linalg.solve(h, a.T * w @ b)
        r = v @ y - t
        slope = w * (1 - w) * ((a @ y - b) * (a @ np.linalg.solve(h, v.T @ r))).sum(1)
        return (r**2).sum() / 2 + 1e-5 * x @ x, 2e-5 * x - slope

    def lower(x: jax.Array, y: jax.Array, batch: tuple) -> jax.Array:
        weights = jax.nn.sigmoid(x[batch[2]])
        return (weights * _errors(y, batch)).mean() + 0.005 * (y**2).sum()

    start = jnp.zeros(SITES * ROWS), jnp.zeros((64, 10))
    return Instance(dbo.Problem(_upper, lower), *start, batch, exact)
