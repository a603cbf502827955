"""The description of a problem, and losses that several problems share."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np


class Case(NamedTuple):
    upper: Callable  # (x, y, data of one node) -> scalar
    lower: Callable
    x0: Any
    y0: Any
    data: tuple  # (upper, lower); NumPy leaves (nodes, examples, ...)
    batch_size: int | None = None  # None: full batches
    bounds: tuple | None = None  # of each entry of x
    convex: bool = True  # else F(x) uses the local minimum next to the returned y
    personal: bool = False  # whether each node has its own y, which starts at y0
    name: str = ""
    source: str = ""
    reference: tuple | None = None  # F(x0) and F*, by `Referee.reference`

    @property
    def nodes(self):
        return len(jax.tree.leaves(self.data)[0])

    @property
    def whole_y0(self):
        """y0; for a personal y, with a row for each node."""
        if not self.personal:
            return self.y0
        return jax.tree.map(lambda a: np.stack([a] * self.nodes), self.y0)


def split(rng, inputs, targets, n, by=None):
    """Halve the rows for the two levels; nodes get them in noisy order of `by`."""
    by = targets if by is None else by
    size, levels = len(targets) // (2 * n), []
    for rows in rng.permutation(len(targets))[: 2 * n * size].reshape(2, -1):
        order = np.argsort(by[rows] + 0.5 * by.std() * rng.normal(size=len(rows)))
        rows = rows[order].reshape(n, size)
        levels.append((inputs[rows], targets[rows]))
    return tuple(levels)


def squared(x, y, batch):
    return jnp.mean((batch[0] @ y - batch[1]) ** 2)


def logistic(x, y, batch):
    return jnp.mean(jax.nn.softplus((1 - 2 * batch[1]) * (batch[0] @ y)))


def multinomial(x, y, batch):
    labels = jax.nn.one_hot(batch[1], y.shape[-1])
    return -jnp.mean(jnp.sum(labels * jax.nn.log_softmax(batch[0] @ y), -1))


def penalized(loss):
    """Add exp(x) y² / 2, with one x for all of y or one for each feature."""
    return lambda x, y, batch: loss(x, y, batch) + jnp.sum(jnp.exp(x) * y.T**2) / 2


def owners(n, size=1):
    return np.repeat(np.arange(n)[:, None], size, 1)
