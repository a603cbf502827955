"""Data condensation: a few synthetic examples that replace the training set."""

from typing import Any

import jax.numpy as jnp
import numpy as np
import optax

from dbojax._helpers import _check
from dbojax.data import Samples, Shards
from dbojax.tasks._dropout import with_dropout
from dbojax.tasks.classification import _distributed, _network, _task, cross_entropy
from dbojax.tasks.task import Task


def condensation(
    shards: Shards | None = None,
    backbone: Any = None,
    per_class: int = 1,
    ridge: float = 2e-4,
    seed: int = 0,
) -> Task:
    r"""Learn a few synthetic examples on which a classifier for real data is trained.

    .. math::
        f_i(x, y) = \mathrm{CE}(y; \text{validation}_i), \quad
        g(x, y) = \mathrm{CE}(y; x) + \frac\mu2 \|y\|^2

    Row j of x is an example of class j mod c. The lower level reads no real data.

    Args:
        shards: the data, or a ``Dataset`` for ten nodes; by default scikit-learn's
            digits.
        backbone: a network below a linear head, as in :func:`supervised`.
        per_class: synthetic examples of each class.
        ridge: :math:`\mu`, positive.
        seed: of the initial examples and parameters.

    Returns:
        A task whose ``x0`` is uniform in [0, 1]. It scores ``validation_loss``,
        ``test_loss`` and ``test_accuracy`` of y.

    Examples:
        >>> condensation(per_class=2).x0.shape
        (20, 64)

    References:
        Wang, Zhu, Torralba and Efros (2018), Dataset Distillation, arXiv:1811.10959;
        Shen et al. (2024), arXiv:2406.14095, eq. 17.
    """
    shards = _distributed(shards, ridge)
    _check.count(per_class, "per_class", "examples")
    params, head, network, is_random = _network(shards, backbone, seed)
    labels = np.tile(np.arange(shards.num_classes), per_class)
    shape = len(labels), *shards.train.inputs.shape[2:]

    def logits(x, y, inputs, mask=None, key=None):
        return network(y["backbone"], y["head"], inputs, mask, key)

    def lower(x, y, batch, key=None):
        del batch
        synthetic = Samples(x, jnp.asarray(labels), jnp.ones(len(labels), bool))
        fit = cross_entropy(logits(x, y, x, key=key), synthetic)
        return fit + ridge / 2 * optax.tree.vdot(y, y)

    x0 = jnp.asarray(np.random.default_rng(seed).random(shape))
    task = _task(logits, lower, x0, {"backbone": params, "head": head}, shards)
    return with_dropout(task) if is_random else task
