"""Small data sets at a few sites. NumPy draws them, so all versions get equal rows."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from sklearn.datasets import load_digits

SITES = 6
Rows = tuple[np.ndarray, np.ndarray]  # inputs and targets, (sites, rows, ...)


class Data(NamedTuple):
    lower: Rows
    upper: Rows
    held: Rows  # gives the validation loss; no method sees it
    class_weights: np.ndarray | None  # in f; None for a regression


def _dealt(
    inputs: np.ndarray,
    targets: np.ndarray,
    skew: float,
    class_weights: np.ndarray | None = None,
    n: int = SITES,
) -> Data:
    """Deal the share ``skew`` of the rows by their targets, and the rest at random."""
    rng, count = np.random.default_rng(0), len(targets)
    keys = np.where(rng.random(count) < skew, targets, rng.permutation(targets))
    order = np.lexsort((rng.random(count), keys))[: count - count % n]
    sites = rng.permuted(order.reshape(n, -1), axis=1)
    quarter = sites.shape[1] // 4
    upper, held, lower = (
        (inputs[rows].astype("float32"), targets[rows])
        for rows in np.split(sites, [quarter, 2 * quarter], axis=1)
    )
    return Data(lower, upper, held, class_weights)


def digits(skew: float, n: int = SITES) -> Data:
    images, labels = load_digits(return_X_y=True)
    images = (images - images.mean()) / images.std()
    return _dealt(images, labels, skew, np.ones(10), n)


def rare_class(n: int = SITES) -> Data:
    """Return two classes, of which one has 6 % of the rows and half of f."""
    rng, shares = np.random.default_rng(1), np.array([0.94, 0.06])
    labels = rng.choice(2, 3000, p=shares)
    inputs = rng.normal(size=(3000, 20)) + 0.5 * labels[:, None]
    return _dealt(inputs, labels, 0.3, 0.5 / shares, n)


def _standardized(values: np.ndarray) -> np.ndarray:
    return ((values - values.mean()) / values.std()).astype("float32")


def regression(n: int = SITES, count: int = 2400) -> Data:
    """Return targets that a linear model explains poorly."""
    rng = np.random.default_rng(2)
    inputs = rng.normal(size=(count, 12))
    hidden = inputs @ rng.normal(size=(12, 4))
    targets = _standardized((abs(hidden) + 0.3 * hidden) @ rng.normal(size=4))
    targets = _standardized(targets + 0.2 * rng.normal(size=count))
    return _dealt(inputs, targets, 0.3, n=n)


def ill_conditioned() -> Data:
    """Return a linear regression on correlated features, whose scales span 100."""
    rng = np.random.default_rng(3)
    inputs = rng.normal(size=(600, 40)) + rng.normal(size=(600, 1))
    targets = inputs[:, ::4] @ rng.normal(size=10) + rng.normal(size=600)
    return _dealt(inputs * np.logspace(-1, 1, 40), _standardized(targets), 0.3)


SETS: dict[str, Callable[[], Data]] = {
    "digits": lambda: digits(0.0),
    "skewed digits": lambda: digits(0.8),
    "skewed digits at 16 sites": lambda: digits(0.8, 16),
    "rare class": rare_class,
    "rare class at 16 sites": lambda: rare_class(16),
    "regression": regression,
    "regression at 16 sites": lambda: regression(16),
    "regression at 40 sites": lambda: regression(40, 2560),
    "ill-conditioned": ill_conditioned,
}
