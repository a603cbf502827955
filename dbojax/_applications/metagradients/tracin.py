"""TracIn: data attribution by inner products of gradients."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _check, _trees
from dbojax._tracing.cache import jit
from dbojax.base import Tree
from dbojax.data import tables


def tracin(
    losses: Callable[[Tree, Tree], jax.Array],
    metrics: Callable[[Tree], jax.Array],
    checkpoints: Sequence[Tree],
    data: Tree,
    batch_size: int = 64,
) -> np.ndarray:
    r"""Compute TracIn scores: gradient similarity of training and test samples.

    .. math:: S_{ij} = -\sum_c \nabla m_i(\theta_c)^\top \nabla \ell_j(\theta_c)

    A gradient step on a sample with a negative score lowers the test loss. The cost is
    two evaluations of all losses per test and checkpoint. TracIn retrieves related
    samples; to predict the effect of removing a sample, use :func:`influence`.

    Args:
        losses: ``(params, data) -> (b,)``, one loss per sample. It needs forward mode,
            so a ``jax.custom_vjp`` is not supported.
        metrics: ``params -> (tests,)``, e.g. one loss per test sample.
        checkpoints: parameters saved during training, at least the final ones.
        data: training samples, arrays (n, ...) or tables, as for :func:`epochs`.
        batch_size: samples per evaluation.

    Returns:
        The scores (tests, n).

    Examples:
        >>> losses = lambda params, data: (params - data) ** 2 / 2
        >>> test = lambda params: losses(params, jnp.array([2.0]))
        >>> tracin(losses, test, [jnp.array(1.0)], np.array([0.0, 3.0])).tolist()
        [[1.0, -2.0]]

    References:
        Pruthi, Liu, Kale and Sundararajan (2020), arXiv:2002.08484.
    """
    _check.count(batch_size, "batch_size", "samples")
    good = isinstance(checkpoints, Sequence) and len(checkpoints) > 0
    message = "`checkpoints` must be a list of parameters, e.g. `[params]`."
    _check.that(good, message)
    parts, structure = tables.read(data, "data")
    samples = tables.count_rows(parts)
    tables.check_numbers(parts)
    size = min(batch_size, samples)
    # The last batch repeats samples of the first one, so that all share one shape.
    numbers = np.arange(_trees.ceil_div(samples, size) * size) % samples
    batches = [
        structure.unflatten(jnp.asarray(part.rows(rows)) for part in parts)
        for rows in numbers.reshape(-1, size)
    ]

    @jit
    def products(params, gradients, batch):
        def push(gradient):
            return jax.jvp(lambda p: losses(p, batch), (params,), (gradient,))[1]

        return jax.lax.map(push, gradients)

    total: Any = 0.0
    for params in checkpoints:
        params = jax.tree.map(jnp.asarray, params)
        gradients = jax.jacrev(metrics)(params)
        scores = [products(params, gradients, batch) for batch in batches]
        total = total - np.concatenate(jax.device_get(scores), axis=1)[:, :samples]
    return total
