"""Scores that the labels call for: the constant prediction's, and balanced accuracy."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from dbojax.base import Tree
from dbojax.bench.statistics import ACCURACY, BALANCED, MSE
from dbojax.data import Dataset, Samples
from dbojax.tasks import Task

_RARE = 0.5  # of the mean size of a class


def constant_scores(labels: np.ndarray, classes: int) -> dict[str, float]:
    """Return the scores of the best constant prediction of these test labels."""
    if not classes:
        return {MSE: float(np.var(labels))}
    _, counts = np.unique(labels, return_counts=True)
    return {ACCURACY: float(counts.max() / counts.sum()), BALANCED: 1 / len(counts)}


def with_balanced_accuracy(task: Task, data: Dataset) -> Task:
    """Return a task that also scores the classes' mean recall, if one is rare."""
    _, sizes = np.unique(data.labels, return_counts=True)
    if not data.num_classes or sizes.min() >= _RARE * sizes.mean():
        return task
    own: Any = task.score

    def score(x: Tree, y: Tree, batch: Tree, test: Samples) -> dict[str, jax.Array]:
        counts = jnp.zeros(data.num_classes).at[test.labels].add(test.mask)
        weights = counts.sum() / jnp.count_nonzero(counts) / counts[test.labels]
        weighted = test._replace(mask=jnp.where(test.mask, weights, 0))
        return own(x, y, batch, test) | {BALANCED: own(x, y, batch, weighted)[ACCURACY]}

    return task._replace(score=score)
