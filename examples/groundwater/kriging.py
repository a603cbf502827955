"""The simple rules: uniform ground and kriging, tuned on the validation tests."""

import itertools

import numpy as np
from aquifer import SENSORS, SHAPE, Survey, solver
from scipy.spatial.distance import cdist


def _leveled(survey: Survey, x: np.ndarray) -> np.ndarray:
    """Add the best constant to x; adding c divides all drawdowns by exp(c)."""
    pumps, readings, weights = survey.validation
    predicted = weights * solver(x)(pumps)
    return x + np.log((predicted**2).sum() / (predicted * weights * readings).sum())


def uniform(survey: Survey) -> np.ndarray:
    """Return the best uniform ground."""
    return _leveled(survey, np.zeros(SHAPE))


def kriging(survey: Survey) -> np.ndarray:
    """Interpolate the true permeability at the sensors, which no other method sees."""
    maps, known = [], SENSORS.ravel()
    for lengths in itertools.product([1, 3, 9, 27, 81], repeat=2):
        cells = np.argwhere(np.ones(SHAPE)) / lengths
        covariance = np.exp(-cdist(cells, cells[known]))
        x = covariance @ np.linalg.solve(covariance[known], survey.truth[SENSORS])
        for scale in 0.25, 0.5, 0.75, 1, 1.25:
            maps.append(_leveled(survey, scale * x.reshape(SHAPE)))
    return min(maps, key=survey.validation.error)
