"""Loss tuning: logit adjustments for classes with a long-tailed distribution."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._helpers import _check
from dbojax.base import Batch, Problem
from dbojax.data import Samples, Shards, masked_mean, samplers
from dbojax.tasks._batches import in_batches
from dbojax.tasks._dropout import with_dropout
from dbojax.tasks.classification import _distributed, _network, accuracy, cross_entropy
from dbojax.tasks.task import Task, at_mean


def loss_tuning(
    shards: Shards | None = None,
    backbone: Any = None,
    imbalance: float = 100.0,
    ridge: float = 1e-3,
    seed: int = 0,
) -> Task:
    r"""Tune the training loss, so that a classifier also recognizes rare classes.

    .. math::
        f_i(x, y) = \mathrm{CE}_{\text{balanced}}(h_y; \text{validation}_i), \quad
        g_i(x, y) = \mathrm{CE}(2 \sigma(s) \odot h_y + o; \text{training}_i)
        + \frac\mu2 \|y\|^2

    x holds a scale s and an offset o for each class, and y is the network with logits
    :math:`h_y`. Class k of c keeps a training or validation example with probability
    :math:`\rho^{-k / (c - 1)}`. The balanced loss weights it by the inverse of that.
    The test set keeps all its examples.

    Args:
        shards: the data, or a ``Dataset`` for ten nodes; by default scikit-learn's
            digits.
        backbone: a network below a linear head, as in :func:`supervised`.
        imbalance: :math:`\rho \ge 1`, the ratio of the first class to the last.
        ridge: :math:`\mu`, positive. With a backbone, g is still not convex in y.
        seed: of the initial parameters and of the examples that are kept.

    Returns:
        A task that starts at the plain cross-entropy. It scores ``validation_loss``,
        ``test_loss`` and ``test_accuracy``.

    Examples:
        >>> task = loss_tuning(imbalance=10)
        >>> jax.tree.map(jnp.shape, task.x0)
        {'offset': (10,), 'scale': (10,)}

    References:
        Li, Zhang, Thrampoulidis, Chen and Oymak (2021), AutoBalance, arXiv:2201.01212.
        The long tail is that of the code of FedNest, arXiv:2205.02215.
    """
    shards = _distributed(shards, ridge)
    _check.that(imbalance >= 1, f"`imbalance` must be at least 1, got {imbalance}.")
    kept = float(imbalance) ** -np.linspace(0, 1, shards.num_classes)
    weights, rng = jnp.asarray(kept.mean() / kept), np.random.default_rng(seed)
    params, head, network, is_random = _network(shards, backbone, seed)

    def thinned(samples: Samples) -> Samples:
        keep = rng.random(samples.mask.shape) < kept[np.asarray(samples.labels)]
        return samples._replace(mask=jnp.where(keep, samples.mask, False))

    def logits(y, inputs, mask=None, key=None):
        return network(y["backbone"], y["head"], inputs, mask, key)

    def upper(x, y, batch, key=None):
        del x
        losses = optax.softmax_cross_entropy_with_integer_labels(
            logits(y, batch.inputs, batch.mask, key), batch.labels
        )
        return masked_mean(weights[batch.labels] * losses, batch.mask)

    def lower(x, y, batch, key=None):
        scale, offset = 2 * jax.nn.sigmoid(x["scale"]), x["offset"]
        outputs = logits(y, batch.inputs, batch.mask, key)
        adjusted = scale[None] * outputs + offset[None]
        return cross_entropy(adjusted, batch) + ridge / 2 * optax.tree.vdot(y, y)

    def score(x, y, batch, test):
        validation = jax.vmap(upper, (None, None, 0))(x, y, batch.upper)
        outputs = in_batches(functools.partial(logits, y), test.inputs)
        return {
            "validation_loss": validation.mean(),
            "test_loss": cross_entropy(outputs, test),
            "test_accuracy": accuracy(outputs, test),
        }

    batch = Batch(thinned(shards.validation), thinned(shards.train))
    task = Task(
        Problem(upper, lower),
        {"offset": jnp.zeros(len(kept)), "scale": jnp.zeros(len(kept))},
        {"backbone": params, "head": head},
        batch,
        sampler=functools.partial(samplers.minibatches, batch),
        evaluate=at_mean(lambda x, y: score(x, y, batch, shards.test)),
        n=len(shards.train.mask),
        score=score,
        test=shards.test,
    )
    return with_dropout(task) if is_random else task
