"""Simulated pumping tests, and a direct solver that scores a map on pooled data."""

from collections.abc import Callable
from typing import NamedTuple, Self

import numpy as np
import scipy.linalg

SHAPE = HEIGHT, WIDTH = 20, 40
SITES, TESTS = 4, 8
NOISE, FLOOR = 0.02, 0.01  # errors are relative to the drawdown plus this floor
SENSORS = np.zeros(SHAPE, bool)
SENSORS[1::2, 2::5] = True


def laplacian(size: int) -> np.ndarray:
    """Return the negative second differences on a line with fixed ends."""
    return 2 * np.eye(size) - np.eye(size, k=1) - np.eye(size, k=-1)


def solver(x: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
    """Return the function from stacked pumping rates to their drawdowns."""
    root = np.exp(np.pad(x, 1, mode="edge") / 2)
    down, across = root[1:, 1:-1] * root[:-1, 1:-1], root[1:-1, 1:] * root[1:-1, :-1]
    bands = np.zeros((HEIGHT + 1, *SHAPE))  # cells are numbered column by column
    bands[0] = down[1:] + down[:-1] + across[:, 1:] + across[:, :-1]
    bands[1, :-1] = -down[1:-1]
    bands[HEIGHT] = -across[:, 1:]
    factor = scipy.linalg.cholesky_banded(bands.mT.reshape(-1, x.size), lower=True)

    def solve(pumps: np.ndarray) -> np.ndarray:
        columns = pumps.mT.reshape(-1, x.size).T
        solved = scipy.linalg.cho_solve_banded((factor, True), columns)
        return solved.T.reshape(-1, WIDTH, HEIGHT).mT

    return solve


class Site(NamedTuple):
    """What one site knows; all arrays are zero outside its land."""

    columns: np.ndarray  # (WIDTH + 1,), 1 for its columns and their left faces
    pumps: np.ndarray
    readings: np.ndarray
    weights: np.ndarray


class Pumping(NamedTuple):
    """Pumping tests; each array has the shape (TESTS, HEIGHT, WIDTH)."""

    pumps: np.ndarray
    readings: np.ndarray
    weights: np.ndarray  # zero without a sensor, and at the running pump

    def error(self, x: np.ndarray) -> float:
        """Return the relative RMS error of the drawdowns that x predicts, in %."""
        errors = self.weights * (solver(x)(self.pumps) - self.readings)
        return 100 * np.sqrt(np.mean(errors[self.weights > 0] ** 2))


class Survey(NamedTuple):
    """A field, and three sets of tests with pumps at different places."""

    truth: np.ndarray
    training: Pumping
    validation: Pumping
    test: Pumping

    @classmethod
    def simulate(cls, field: np.ndarray, seed: int = 0) -> Self:
        """Pump in a field of log-permeabilities, and read noisy sensors."""
        truth, rng = field - field.mean(), np.random.default_rng(seed)

        def pump(rows: list[int]) -> Pumping:
            pumps = np.zeros((TESTS, *SHAPE))
            pumps[range(TESTS), np.resize(rows, TESTS), SENSORS.any(0)] = 1
            exact = solver(truth)(pumps)
            readings = SENSORS * rng.normal(exact, NOISE * (exact + FLOOR))
            weights = SENSORS * (1 - pumps) / (abs(readings) + FLOOR)
            return Pumping(pumps, readings, weights)

        return cls(truth, pump([5, 13]), pump([15, 9]), pump([11, 3]))

    def sites(self) -> Site:
        """Cut the training data into strips of land, stacked over the sites."""
        site_of = np.minimum(np.arange(WIDTH + 1) * SITES // WIDTH, SITES - 1)
        columns = np.eye(SITES)[:, site_of]
        land = columns[:, None, None, :-1]
        pumps, readings, weights = (land * array for array in self.training)
        return Site(columns, pumps, readings, weights)
