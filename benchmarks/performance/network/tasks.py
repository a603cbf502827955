"""The problems of the two races, on the sites' files of `examples/slow_link`."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from examples.slow_link import train as example

TRUSTED, SOURCES, ROWS = 50, 10, 135  # at each site; each source has so many rows
IS_WRONG = np.arange(example.SITES * SOURCES) % SOURCES < 6
entropy = optax.softmax_cross_entropy_with_integer_labels


class Task(NamedTuple):
    problem: dbo.Problem
    start: Callable[[int], tuple]  # seed -> (x, y)
    levels: Callable[[tuple], dbo.Batch]  # of the sites' training rows
    logits: Callable  # (x, y, images)
    target: float  # accuracy


def _network(seed: int) -> tuple:
    """Return equal weights of the sources, and an MLP with 50 890 parameters."""
    rng = np.random.default_rng(seed)
    first, last = (
        (rng.standard_normal((a, b), "f4") / a**0.5, np.zeros(b, "f4"))
        for a, b in ((784, 64), (64, 10))
    )
    return np.zeros(len(IS_WRONG), "f4"), ([first], last)


def _logits(x: Any, y: Any, images: jax.Array) -> jax.Array:
    return example.logits(*y, images)


def _trusted_loss(x: Any, y: Any, batch: tuple) -> jax.Array:
    return example.upper(*y, batch[:2])


def _weighted_loss(x: Any, y: Any, batch: tuple) -> jax.Array:
    images, labels, sources = batch
    losses = 2 * jax.nn.sigmoid(x)[sources] * entropy(_logits(x, y, images), labels)
    return losses.mean() + 1e-3 * optax.tree.norm(y, squared=True)


def _planted(train: tuple) -> dbo.Batch:
    """Cut trusted rows and sources from the first rows, which no site repeats."""
    images, labels = (a[:, TRUSTED : TRUSTED + SOURCES * ROWS] for a in train)
    sources = np.arange(len(IS_WRONG)).repeat(ROWS).reshape(labels.shape)
    labels = (labels + IS_WRONG[sources]) % 10
    sources = jnp.zeros_like(labels) + sources  # placed like the labels
    return dbo.Batch(tuple(a[:, :TRUSTED] for a in train), (images, labels, sources))


TASKS = {
    "features": Task(
        example.problem, example.initial, example.levels, example.logits, 0.95
    ),
    "sources": Task(
        dbo.Problem(_trusted_loss, _weighted_loss), _network, _planted, _logits, 0.85
    ),
}
