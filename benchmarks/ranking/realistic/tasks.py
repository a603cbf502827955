"""The problems: ten workers with skewed labels, and a linear model as y."""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from benchmarks.ranking.realistic import sets
from benchmarks.ranking.realistic.sets import Rows

WORKERS, SKEW, RIDGE = 10, 0.8, 1e-3


class Parts(NamedTuple):
    """Four disjoint samples. Those of the two levels have the axes (worker, row)."""

    upper: Any
    lower: Any
    validation: Rows  # chooses the rival's settings
    test: Rows


class End(NamedTuple):
    """The result of a run; a loss that is not finite is inf."""

    validation: Any
    test: Any
    kilobytes: Any  # of one worker, in both directions


class Task(NamedTuple):
    problem: dbo.Problem
    start: Callable[[jax.Array], tuple[Any, Any]]  # x and y, given a key
    parts: Parts
    batch_size: int
    steps: tuple[float, float, float]  # where searches begin: Adam, SGD, and y's

    def first(self, method: dbo.Algorithm, seed: Any) -> tuple[Any, jax.Array]:
        """Return a seed's first state, and the key of its run."""
        of_start, of_run = jax.random.split(jax.random.key(seed))
        return method.init(*dbo.replicate(self.start(of_start), WORKERS)), of_run

    def sampler(self) -> Callable:
        data = dbo.Batch(self.parts.upper, self.parts.lower)
        return dbo.data.samplers.minibatches(data, self.batch_size)

    def end(self, method: dbo.Algorithm, state: Any, sent: Any) -> End:
        """Return the losses of a last state, given the bytes of one worker."""
        x, y = dbo.node_mean(method.solution(state))
        held_out = self.parts.validation, self.parts.test
        losses = jnp.stack([self.problem.upper(x, y, rows) for rows in held_out])
        return End(*jnp.where(jnp.isfinite(losses), losses, jnp.inf), sent / 1e3)


def _dealt(rng: np.random.Generator, rows: Rows) -> Rows:
    """Deal a share `SKEW` of the rows in the order of their labels."""
    each = len(rows[1]) // WORKERS
    order = rng.permutation(len(rows[1]))[: each * WORKERS]
    own, rest = np.split(order, [int(SKEW * each) * WORKERS])
    own = own[np.argsort(rows[1][own], kind="stable")]
    chosen = np.hstack([own.reshape(WORKERS, -1), rest.reshape(WORKERS, -1)])
    return rows[0][chosen], rows[1][chosen]


def _parts(rng: np.random.Generator, rows: Rows, sizes: Sequence[int]) -> Parts:
    inputs, labels = rows
    labels = labels.astype(np.float32 if labels.dtype.kind == "f" else np.int32)
    cuts = np.split(rng.permutation(len(labels)), np.cumsum(sizes))[:4]
    upper, lower, *others = ((np.float32(inputs[i]), labels[i]) for i in cuts)
    return Parts(_dealt(rng, upper), _dealt(rng, lower), *others)


def _affine(layer: Any, inputs: jax.Array) -> jax.Array:
    return inputs @ layer["w"] + layer["b"][None]


def _losses(y: Any, features: jax.Array, labels: jax.Array) -> jax.Array:
    outputs = _affine(y, features)
    if jnp.issubdtype(labels.dtype, jnp.floating):
        return optax.l2_loss(outputs[:, 0], labels)
    return optax.softmax_cross_entropy(outputs, jax.nn.one_hot(labels, len(y["b"])))


def _head(features: int, labels: np.ndarray) -> dict[str, jax.Array]:
    outputs = 1 if labels.dtype.kind == "f" else int(labels.max()) + 1
    return {"b": jnp.zeros(outputs), "w": jnp.zeros((features, outputs))}


def _fit(x: Any, y: Any, rows: Rows) -> jax.Array:
    return _losses(y, *rows).mean()


def _decay(y: Any) -> jax.Array:
    return RIDGE / 2 * optax.tree.norm(y, squared=True)


def network(rows: Rows, widths: Sequence[int], sizes: Sequence[int]) -> Task:
    """Return the problem in which x holds the hidden layers below y."""

    def upper(x: Any, y: Any, rows: Rows) -> jax.Array:
        features = rows[0]
        for layer in x:
            features = jax.nn.relu(_affine(layer, features))
        return _losses(y, features, rows[1]).mean()

    def start(key: jax.Array) -> tuple[Any, Any]:
        keys, inputs = jax.random.split(key, len(widths)), [rows[0].shape[1], *widths]
        x = [
            {"b": jnp.zeros(n), "w": jax.random.normal(own, (m, n)) / m**0.5}
            for own, m, n in zip(keys, inputs, widths, strict=False)
        ]
        return x, _head(widths[-1], rows[1])

    problem = dbo.Problem(upper, lambda x, y, rows: upper(x, y, rows) + _decay(y))
    parts = _parts(np.random.default_rng(0), rows, sizes)
    return Task(problem, start, parts, 32, (0.03, 3.0, 0.3))


def cleaning(rows: Rows, share: float, sizes: Sequence[int]) -> Task:
    """Return the problem in which x weights rows, a ``share`` with random labels."""
    rng, y = np.random.default_rng(0), _head(rows[0].shape[1], rows[1])
    parts = _parts(rng, rows, sizes)
    inputs, labels = parts.lower
    is_noisy = rng.random(labels.shape) < share
    labels = np.where(is_noisy, rng.integers(len(y["b"]), size=labels.shape), labels)
    numbers = np.arange(labels.size).reshape(labels.shape)

    def lower(x: jax.Array, y: Any, rows: Any) -> jax.Array:
        return (jax.nn.sigmoid(x[rows[2]]) * _losses(y, *rows[:2])).mean() + _decay(y)

    parts = parts._replace(lower=(inputs, np.int32(labels), np.int32(numbers)))
    x = jnp.zeros(labels.size)
    return Task(dbo.Problem(_fit, lower), lambda key: (x, y), parts, 64, (0.3, 3e3, 10))


def ridges(rows: Rows, sizes: Sequence[int]) -> Task:
    """Return the problem in which x holds a ridge's logarithm for each feature."""

    def lower(x: jax.Array, y: Any, rows: Rows) -> jax.Array:
        squares = jnp.exp(x) @ (y["w"] ** 2).sum(1) + (y["b"] ** 2).sum()
        return _fit(x, y, rows) + 0.05 * squares

    x, y = jnp.zeros(rows[0].shape[1]), _head(rows[0].shape[1], rows[1])
    parts = _parts(np.random.default_rng(0), rows, sizes)
    return Task(dbo.Problem(_fit, lower), lambda key: (x, y), parts, 32, (0.1, 30, 0.1))


_mnist = functools.partial(sets.images, "mnist")
_fashion = functools.partial(sets.images, "fashion_mnist")
_MANY, _FEW = (20_000, 20_000, 4000, 4000), (3000, 800, 3500, 3500)

DEVELOPMENT = {
    "network, Fashion": lambda: network(_fashion(), (48, 24), _MANY),
    "network, MNIST": lambda: network(_mnist(), (32,), _MANY),
    "cleaning, MNIST": lambda: cleaning(_mnist(), 0.5, (3000, 4000, 4000, 4000)),
    "cleaning, posts": lambda: cleaning(sets.posts(), 0.4, (4000, 5000, 4000, 4000)),
    "ridges, generated": lambda: ridges(
        sets.sparse_regression(), (2000, 500, 3000, 3000)
    ),
}
# Here x has so few rows that it overfits them.
SCARCE = {
    "network, air": lambda: network(sets.air(), (32, 32), (900, 900, 4000, 4000)),
    "ridges, phishing": lambda: ridges(sets.libsvm("phishing", noise=432), _FEW),
}
# Run these only with a final rule. Once one has shaped it, replace that problem.
CONFIRMATION = {
    "network, posts": lambda: network(sets.posts(), (32,), (6000, 6000, 3000, 3000)),
    "cleaning, Fashion": lambda: cleaning(_fashion(), 0.4, (3000, 5000, 4000, 4000)),
    "ridges, a9a": lambda: ridges(sets.libsvm("a9a", noise=177), _FEW),
}
TASKS = DEVELOPMENT | SCARCE | CONFIRMATION
