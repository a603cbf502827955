"""Bilevel problems on the small data sets, by released calls only."""

from collections.abc import Callable
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from benchmarks.against.data import SETS

WIDTH, BATCH = 32, 16
QUADRATICS = {
    "quadratic": {"dx": 20},
    "quadratic at 16 sites": {"dx": 20, "n": 16},
    # With equal Hessians, a personal y leads to the same x.
    "two hyperparameters": {"dx": 2, "equal": True},
}


class Task(NamedTuple):
    problem: dbo.Problem
    sites: int
    start: Callable[[int], tuple[Any, Any]]  # seed -> x and y of one site
    sampler: Callable[[jax.Array, jax.Array], Any]  # (key, step) -> batch
    loss: Callable[[Any, Any], jax.Array]  # of the x and y of all sites
    labels: Callable[[], tuple[Any, Any]] | None = None
    bounds: tuple[float, float] | None = None  # of x


class Network(nn.Module):
    outputs: int
    depth: int  # number of hidden layers
    style: str  # any of the words "he", "residual" and "normalized"

    @nn.compact
    def __call__(self, h: jax.Array) -> jax.Array:
        for layer in range(self.depth):
            new = nn.Dense(WIDTH)(h)
            new = nn.relu(nn.LayerNorm()(new) if "normalized" in self.style else new)
            h = h + new if layer and "residual" in self.style else new
        return nn.Dense(self.outputs, name="head")(h)


def _initial(network: Network, inputs: np.ndarray, seed: int) -> Any:
    """Draw parameters at flax's or He's scale in NumPy, which compiles nothing."""
    rng = np.random.default_rng(seed)
    gain = 2 if "he" in network.style.split() else 1 if network.depth else 0

    def leaf(path, like):
        if like.ndim == 1:
            return np.full(like.shape, path[-1].key == "scale", "float32")
        scale = (gain / like.shape[0]) ** 0.5
        return scale * rng.standard_normal(like.shape, "float32")

    shapes = jax.eval_shape(network.init, jax.random.key(0), inputs)
    return jax.tree.map_with_path(leaf, shapes["params"])


def minibatch(key: jax.Array, rows: tuple, size: int = BATCH) -> tuple:
    n, count = rows[0].shape[:2]
    chosen, sites = jax.random.randint(key, (n, size), 0, count), np.arange(n)[:, None]
    return jax.tree.map(lambda a: jnp.asarray(a)[sites, chosen], rows)


def learning(name: str, role: str, depth: int, style: str) -> Task:
    """Return the task of fitting a network, or a linear model if ``depth`` is 0.

    ``role`` says what x is: a weight ``"decay"``, class ``"weights"``, a ``"prior"`` of
    the model y, or the hidden layers, whose ``"features"`` the head y reads.
    """
    data = SETS[name]()
    weights, example = data.class_weights, data.lower[0][0, :2]
    network = Network(1 if weights is None else len(weights), depth, style)
    variables = {"params": _initial(network, example, 0)}
    model = dbo.models.from_flax(network, example, variables=variables)

    def fit(x, y, rows, class_weights):
        inputs, targets = rows
        outputs = model.apply((x, y) if role == "features" else y, inputs)
        if weights is None:
            return jnp.mean((outputs[:, 0] - targets) ** 2)
        losses = optax.softmax_cross_entropy_with_integer_labels(outputs, targets)
        return jnp.mean(jnp.asarray(class_weights)[targets] * losses)

    def upper(x, y, rows):
        return fit(x, y, rows, weights)

    def lower(x, y, rows):
        own = 2 * jax.nn.softmax(x) if role == "weights" else np.ones(network.outputs)
        offset = optax.tree.sub(y, x) if role == "prior" else y
        ridge = jnp.exp(x) if role == "decay" else 0.3 if role == "prior" else 0.01
        return fit(x, y, rows, own) + ridge * optax.tree.vdot(offset, offset)

    def start(seed):
        params = _initial(network, example, seed)
        if role == "features":
            return dbo.models.split(params, "head")
        # A linear model starts with too much decay, so that x has something to learn.
        decay = np.float32(-8 if depth else -1)
        even = np.zeros(network.outputs, "float32")
        return {"decay": decay, "weights": even, "prior": params}[role], params

    def sampler(key, step):
        first, second = jax.random.split(jax.random.fold_in(key, step))
        return dbo.Batch(minibatch(first, data.upper), minibatch(second, data.lower))

    def loss(x, y):
        return jax.vmap(upper)(x, y, data.held).mean()

    def labels():
        own = model.labels()
        return dbo.models.split(own, "head") if role == "features" else (None, own)

    sites = len(data.lower[0])
    return Task(dbo.Problem(upper, lower), sites, start, sampler, loss, labels)


def quadratic(name: str) -> Task:
    """Return a task without noise, whose loss is the share of the gap that remains."""
    task = dbo.tasks.quadratic(**{"n": 8, "dy": 40} | QUADRATICS[name])

    def gap(x):
        return task.exact.value(x) - task.exact.value(task.exact.x_star)

    return Task(
        task.problem,
        task.n,
        start=lambda seed: (task.x0, task.y0),
        sampler=lambda key, step: task.batch,
        loss=lambda x, y: gap(x.mean(0)) / gap(task.x0),
    )
