"""Nonconvex logistic regression, the single-level task of CD-Adam and EF21."""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import data
from dbojax._helpers import _check
from dbojax.base import Problem, Tree
from dbojax.tasks.task import Task, at_mean


def nonconvex_logistic(
    source: str = "phishing",
    most: int | None = None,
    regularization: float = 0.1,
    n: int = 20,
    seed: int = 0,
) -> Task:
    r"""Logistic regression with the regularizer :math:`\sum_j y_j^2 / (1 + y_j^2)`.

    The rows of a data set with two classes are cut into contiguous shards, after
    thinning it to every k-th row if it has more than ``most``. The start is Gaussian.
    The score ``squared_gradient`` is the squared norm of the mean gradient.
    """
    dataset, _ = data.load(source)
    _check.that(dataset.num_classes == 2, f"{dataset.name} must have two classes.")
    m = len(dataset.labels)
    rows = np.arange(0, m, -(-m // (most or m)))
    parts = np.split(rows, len(rows) // n * np.arange(1, n))
    inputs = (
        dataset.inputs
        if isinstance(dataset.inputs, np.ndarray)
        else dataset.inputs.toarray()
    )
    workers = data.stack(inputs.reshape(m, -1), 2.0 * dataset.labels - 1, parts)
    workers = jax.tree.map(jnp.asarray, workers)

    def loss(x: Tree, y: jax.Array, own: data.Samples) -> jax.Array:
        del x
        fit = data.masked_mean(
            jax.nn.softplus(-own.labels * (own.inputs @ y)), own.mask
        )
        return fit + regularization * jnp.sum(y**2 / (1 + y**2))

    def score(x: Tree, y: jax.Array, batch: Tree, whole: Tree) -> dict[str, jax.Array]:
        del batch  # may be a sample

        def mean(y: jax.Array) -> jax.Array:
            return jax.vmap(loss, (None, None, 0))(x, y, whole).mean()

        value, gradient = jax.value_and_grad(mean)(y)
        return {"validation_loss": value, "squared_gradient": gradient @ gradient}

    return Task(
        Problem(loss, loss),
        (),
        jnp.asarray(np.random.default_rng(seed).normal(size=workers.inputs.shape[-1])),
        workers,
        sampler=functools.partial(data.samplers.minibatches, workers),
        evaluate=at_mean(lambda x, y: score(x, y, workers, workers)),
        n=n,
        score=score,
        test=workers,
        main_score="squared_gradient",
        tuning_score="squared_gradient",
    )
