"""Classification and regression: the lower level trains, the upper one validates."""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import data
from dbojax._helpers import _check
from dbojax.base import Batch, Problem, Tree
from dbojax.data.datasets import Shards
from dbojax.data.samplers import minibatches
from dbojax.nodes._padded import Samples, masked_mean
from dbojax.tasks._batches import in_batches
from dbojax.tasks._dropout import with_dropout
from dbojax.tasks.representation import has_dropout, is_mlp, mlp, start, without_padding
from dbojax.tasks.task import Task, at_mean

__all__ = [
    "accuracy",
    "auc",
    "coefficient_tuning",
    "cross_entropy",
    "hyper_cleaning",
    "hyper_representation",
    "masked_mean",
    "supervised",
]

_FEW_CLASSES = 16  # as the last axis, so few would not fill the vector registers
_MOST_DENSE = 2**26  # entries of one batch of sparse rows that a network may get


def _losses(logits, samples):
    # A selection, since the derivative of indexing is slow to compile and to run.
    labels, classes = samples.labels, logits.shape[-1]
    axis = 0 if classes <= _FEW_CLASSES and logits.shape[:-1] == labels.shape else -1
    logits = jnp.moveaxis(logits, -1, axis)
    is_label = jax.nn.one_hot(labels % classes, classes, dtype=bool, axis=axis)
    losses = jax.nn.logsumexp(logits, axis) - jnp.where(is_label, logits, 0).sum(axis)
    return jnp.where(labels < classes, losses, jnp.nan)


def cross_entropy(logits: jax.Array, samples: Samples) -> jax.Array:
    """Mean cross-entropy over one node's samples, times the node's weight."""
    return masked_mean(_losses(logits, samples), samples.mask)


def accuracy(logits: jax.Array, samples: Samples) -> jax.Array:
    """Fraction of correctly classified samples, without padding."""
    hits = jnp.argmax(logits, -1) == samples.labels
    hits = jnp.where(jnp.isnan(logits).any(-1), jnp.nan, hits)
    return masked_mean(hits.astype(logits.dtype), samples.mask)


def _squared_errors(outputs: jax.Array, samples: Samples) -> jax.Array:
    return (outputs[..., 0] - samples.labels) ** 2


def _losses_of(shards: Shards) -> Callable[[jax.Array, Samples], jax.Array]:
    """Return the function ``(outputs, samples) -> loss of each sample``."""
    return _losses if shards.num_classes else _squared_errors


def _standardized(shards: Shards) -> tuple[Shards, float]:
    """Standardize a real target by the training samples; also return its variance."""
    if shards.num_classes:
        return shards, 1.0
    labels, mask = shards.train.labels, shards.train.mask != 0
    _check.that(
        labels.shape == mask.shape,
        f"`shards` needs one target per sample, {mask.shape}; got {labels.shape}.",
    )
    mean = float(jnp.mean(labels, where=mask))
    deviation = float(jnp.std(labels, where=mask)) or 1.0
    train, validation, test = (
        part._replace(labels=jnp.where(part.mask, (part.labels - mean) / deviation, 0))
        for part in (shards.train, shards.validation, shards.test)
    )
    return shards._replace(train=train, validation=validation, test=test), deviation**2


def _linear(shards: Shards, intercept: bool) -> tuple[Tree, Callable, Callable]:
    """Return a linear model's start, its outputs, and its regularized weights."""
    _, head, network, _ = _network(shards, None, 0)
    if intercept or not shards.num_classes:
        return head, network, lambda y: y["kernel"]
    return (
        head["kernel"],
        lambda x, y, inputs, mask=None, key=None: _flat(inputs) @ y,
        lambda y: y,
    )


def _flat(inputs: Any) -> Any:
    """Return one row for each example, which may be an image."""
    return inputs if len(inputs.shape) == 2 else inputs.reshape(len(inputs), -1)


def _penalized(head: Tree, classes: int, intercept: bool) -> Tree:
    """Return the regularized part of a head; the offset of a regression is free."""
    return head if classes and not intercept else head["kernel"]


def _task(
    logits: Callable, lower: Callable, x0, y0, shards, recovery=None, variance=1.0
) -> Task:
    losses, classes = _losses_of(shards), shards.num_classes

    def upper(x, y, batch, key=None):
        each = losses(logits(x, y, batch.inputs, batch.mask, key), batch)
        return masked_mean(each, batch.mask)

    batch = Batch(upper=shards.validation, lower=shards.train)

    def score(x, y, batch, test):
        validation = jax.vmap(upper, (None, None, 0))(x, y, batch.upper)
        outputs = in_batches(functools.partial(logits, x, y), test.inputs)
        scores = {
            "validation_loss": jnp.mean(validation),
            "test_loss": masked_mean(losses(outputs, test), test.mask),
        }
        if not classes:
            return scores | {"test_mse": variance * scores["test_loss"]}
        return scores | {"test_accuracy": accuracy(outputs, test)}

    def measure(x, y):
        scores = score(x, y, batch, shards.test)
        return scores if recovery is None else {**scores, "recovery": recovery(x)}

    return Task(
        Problem(upper, lower),
        x0,
        y0,
        batch=batch,
        sampler=functools.partial(minibatches, batch),
        evaluate=at_mean(measure),
        n=shards.train.mask.shape[0],
        score=score,
        test=shards.test,
        main_score=None if classes else "test_mse",
    )


def _distributed(shards, ridge, regression: bool = False):
    """Check the arguments of all tasks; return the data of each node."""
    _check.positive(ridge, "ridge")
    dataset = data.digits() if shards is None else shards
    if isinstance(dataset, data.Dataset):
        dataset = data.distribute(dataset, n=10)
    _check.kind(dataset, Shards, "shards", "dbo.data.distribute(dataset, n)")
    _check.that(
        regression or dataset.num_classes,
        f"This task needs classes, and {dataset.name} has a real-valued target. For "
        "regression, use `coefficient_tuning`, `hyper_cleaning`, "
        "`hyper_representation` or `supervised`.",
    )
    return dataset


def coefficient_tuning(
    shards: Shards | None = None,
    ridge: float = 1.0,
    corruption: float = 0.0,
    seed: int = 0,
    *,
    intercept: bool = False,
) -> Task:
    r"""Tune one regularization strength per feature of a linear classifier.

    .. math::
        f_i(x, y) = \mathrm{CE}(y; \text{validation}_i), \quad
        g_i(x, y) = \mathrm{CE}(y; \text{training}_i)
        + \frac{c_r}{c d} \sum_{q=1}^{d} \sum_{p=1}^{c} e^{x_q} y_{qp}^2

    with multinomial logistic regression without bias, x in R^d and y in R^{d x c}. CE
    is the mean cross-entropy over a node's samples, times the weight of the node.

    With a real-valued target (``num_classes == 0``), the task is regression. The target
    is standardized by the training samples, and the squared error replaces CE. y holds
    a ``kernel`` (d, 1), and a ``bias`` that is not regularized. The losses are in
    standardized units, and ``test_mse``, in the target's own, replaces the accuracy.
    ``corruption`` draws the new targets from those of the training samples.

    Args:
        shards: the data, or a ``Dataset`` for ten nodes; by default scikit-learn's
            digits.
        ridge: :math:`c_r`, positive.
        corruption: probability that a training label is replaced by a random one, which
            may be the true one. Validation and test labels are never replaced.
        seed: of the replaced labels, in NumPy's default generator.
        intercept: give a classifier a ``bias`` that is not regularized. y then holds
            it and the ``kernel``, as in a regression.

    Returns:
        A task that starts at zero; it scores ``validation_loss``, ``test_loss`` and
        ``test_accuracy``.

    Examples:
        >>> task = coefficient_tuning()
        >>> task.x0.shape, task.y0.shape
        ((64,), (64, 10))
        >>> one = jax.tree.map(lambda leaf: leaf[0], task.batch)
        >>> loss = task.problem.upper(task.x0, task.y0, one.upper)
        >>> bool(jnp.isclose(loss, jnp.log(10.0)))
        True

    References:
        Gao, Gu and Thai (2023), AISTATS, PMLR 206, equation (19).
    """
    shards, variance = _standardized(_distributed(shards, ridge, regression=True))
    d, c = math.prod(shards.train.inputs.shape[2:]), shards.num_classes
    shards = shards._replace(train=_corrupted(shards.train, c, corruption, seed)[0])
    (y0, logits, weights), losses = _linear(shards, intercept), _losses_of(shards)

    def lower(x, y, batch):
        penalty = (
            ridge / (max(c, 1) * d) * jnp.sum(jnp.exp(x)[:, None] * weights(y) ** 2)
        )
        each = losses(logits(x, y, batch.inputs, batch.mask), batch)
        return masked_mean(each, batch.mask) + penalty

    return _task(logits, lower, jnp.zeros(d), y0, shards, variance=variance)


def _corrupted(samples, num_classes, corruption, seed):
    """Replace labels at random; also return which samples, without padding, changed."""
    if not 0 <= corruption <= 1:
        raise ValueError(f"`corruption` must be in [0, 1]; got {corruption}.")
    rng = np.random.default_rng(seed)
    mask, labels = np.asarray(samples.mask, bool), np.array(samples.labels)
    truth = labels[mask]
    replaced = rng.random(truth.size) < corruption
    drawn = rng.integers(num_classes or truth.size, size=truth.size)
    given = np.where(replaced, drawn if num_classes else truth[drawn], truth)
    labels[mask] = given
    dtype = jnp.int32 if num_classes else None
    return samples._replace(labels=jnp.asarray(labels, dtype)), given != truth


def auc(low: jax.Array, high: jax.Array) -> jax.Array:
    """Area under the ROC curve of two classes with scores ``low`` and ``high``.

    This is the probability that a random entry of ``low`` is below a random entry of
    ``high``. Ties count one half. The result is one half if either array is empty.

    Examples:
        >>> float(auc(jnp.array([0.0, 2.0]), jnp.array([1.0, 2.0])))
        0.625
    """
    if not low.size or not high.size:
        return jnp.asarray(0.5)
    ranks = jax.scipy.stats.rankdata(jnp.concatenate([low, high]))
    return (jnp.mean(ranks[low.size :]) - (high.size + 1) / 2) / low.size


def hyper_cleaning(
    shards: Shards | None = None,
    corruption: float = 0.5,
    ridge: float = 0.002,
    seed: int = 0,
    *,
    intercept: bool = False,
) -> Task:
    r"""Learn a weight for each training sample, so that wrong labels lose influence.

    .. math::
        f_i(x, y) = \mathrm{CE}(y; \text{validation}_i), \quad
        g_i(x, y) = \frac{1}{m_i} \sum_{j \in \text{training}_i}
        \sigma(x_j) \, \mathrm{CE}_j(y) + c_r \|y\|^2

    with multinomial logistic regression without bias, y in R^{d x c}, and the logistic
    function :math:`\sigma`. x has one entry for each training sample of all nodes; the
    gradient of :math:`g_i` is zero in the entries of other nodes' samples.

    A real-valued target gives regression, as in :func:`coefficient_tuning`.

    Args:
        shards: the data, or a ``Dataset`` for ten nodes; by default scikit-learn's
            digits.
        corruption: probability that a training label is replaced by a random one, which
            may be the true one. Validation and test labels are never replaced.
        ridge: :math:`c_r`, positive; there is no factor of one half. The default suits
            inputs in [0, 1]. benchopt's benchmark has 0.2, for standardized pixels.
        seed: of the replaced labels, in NumPy's default generator.
        intercept: as in :func:`coefficient_tuning`.

    Returns:
        A task that starts at zero, where each weight is one half. It scores
        ``validation_loss``, ``test_loss``, ``test_accuracy`` and ``recovery``, the
        probability that a wrong label has a smaller weight than a right one.

    Examples:
        >>> task = hyper_cleaning()
        >>> task.x0.shape, task.y0.shape
        ((719,), (64, 10))
        >>> one = jax.tree.map(lambda leaf: leaf[3], task.batch.lower)
        >>> slope = jax.grad(task.problem.lower)(task.x0, task.y0, one)
        >>> int(jnp.sum(slope != 0)) == int(jnp.sum(one.mask))
        True

    References:
        Franceschi, Donini, Frasconi and Pontil (2017), arXiv:1703.01785, section 5.1.
        Objectives and corruption follow Dagréou, Ablin, Vaiter and Moreau (2022),
        arXiv:2201.13409, with the mean of the nodes' means instead of the mean over
        all samples.
    """
    shards, variance = _standardized(_distributed(shards, ridge, regression=True))
    (y0, logits, weights), losses = _linear(shards, intercept), _losses_of(shards)
    train, wrong = _corrupted(shards.train, shards.num_classes, corruption, seed)
    mask = np.asarray(train.mask, bool)  # samples are numbered node by node
    ids = jnp.asarray((np.cumsum(mask).reshape(mask.shape) - 1) * mask, jnp.int32)
    shards = shards._replace(train=train._replace(ids=ids))
    wrong_ids, true_ids = np.flatnonzero(wrong), np.flatnonzero(~wrong)

    def lower(x, y, batch):
        each = jax.nn.sigmoid(x[batch.ids]) * losses(logits(x, y, batch.inputs), batch)
        return masked_mean(each, batch.mask) + ridge * jnp.sum(weights(y) ** 2)

    def recovery(x):
        return auc(x[wrong_ids], x[true_ids])

    return _task(logits, lower, jnp.zeros(wrong.size), y0, shards, recovery, variance)


def hyper_representation(
    shards: Shards | None = None,
    backbone: Any = None,
    ridge: float = 0.01,
    seed: int = 0,
    *,
    intercept: bool = False,
) -> Task:
    r"""Learn features on which a regularized linear classifier does well.

    .. math::
        f_i(x, y) = \mathrm{CE}(y \circ \phi_x; \text{validation}_i), \quad
        g_i(x, y) = \mathrm{CE}(y \circ \phi_x; \text{training}_i)
        + \frac\mu2 \|y\|^2

    where x are the parameters of the backbone :math:`\phi` and y is the linear head.
    A real-valued target gives regression, as in :func:`coefficient_tuning`.

    Args:
        shards: the data, or a ``Dataset`` for ten nodes; by default scikit-learn's
            digits.
        backbone: a network from (m, d) to (m, features), as a
            :class:`~dbojax.tasks.representation.Backbone`, a linen module, or the class
            of an nnx module or another function of ``rngs``; by default
            :func:`~dbojax.tasks.representation.mlp`. Images are flattened for ``mlp``
            and ``dense``. Any other backbone receives them in their original shape.
            With dropout, the task's ``sampler`` draws pairs ``(samples, key)``, as
            :func:`~dbojax.data.samplers.with_keys` does. Dropout is off in the scores,
            and for samples without a key, such as the task's ``batch``.
        ridge: :math:`\mu`, the strong convexity of the lower level.
        seed: of the initial parameters.
        intercept: do not regularize the bias of a classifier's head.

    Returns:
        A task whose ``x0`` is a tree of parameters and whose ``y0`` is zero, with the
        leaves ``kernel`` and ``bias``. Its scores are ``validation_loss``,
        ``test_loss`` and ``test_accuracy``.

    Examples:
        >>> task = hyper_representation(backbone=dbo.tasks.mlp((16, 8)))
        >>> jax.tree.map(jnp.shape, task.y0)
        {'bias': (10,), 'kernel': (8, 10)}

    References:
        Franceschi, Frasconi, Salzo, Grazzi and Pontil (2018), arXiv:1806.04910.
    """
    shards, variance = _standardized(_distributed(shards, ridge, regression=True))
    backbone = mlp() if backbone is None else backbone
    x0, y0, logits, is_random = _network(shards, backbone, seed)
    losses, classes = _losses_of(shards), shards.num_classes

    def lower(x, y, batch, key=None):
        weights = jax.tree.leaves(_penalized(y, classes, intercept))
        penalty = 0.5 * ridge * sum(jnp.sum(leaf**2) for leaf in weights)
        each = losses(logits(x, y, batch.inputs, batch.mask, key), batch)
        return masked_mean(each, batch.mask) + penalty

    task = _task(logits, lower, x0, y0, shards, variance=variance)
    return with_dropout(task) if is_random else task


def supervised(
    shards: Shards | None = None,
    backbone: Any = None,
    ridge: float = 1e-4,
    seed: int = 0,
    *,
    centered: bool = False,
    random_head: bool = False,
    intercept: bool = False,
) -> Task:
    r"""Train a classifier: the lower level alone, for single-level methods.

    .. math:: g_i(y) = \mathrm{CE}(y; \text{training}_i) + \frac\mu2 \|y\|^2

    A real-valued target gives regression, as in :func:`coefficient_tuning`.

    Args:
        shards: the data, or a ``Dataset`` for ten nodes; by default scikit-learn's
            digits.
        backbone: a network, as in :func:`hyper_representation`, below a linear head.
            None gives logistic regression, which keeps sparse rows sparse.
        ridge: :math:`\mu`, positive.
        seed: of the initial parameters.
        centered: give the inputs mean 0 and variance 1 over all training samples and
            features. Sparse rows are refused.
        random_head: start the head as PyTorch does, uniform within ±1 / √features,
            instead of at zero.
        intercept: do not regularize the bias of a classifier's head.

    Returns:
        A task whose ``x0`` is empty, and whose ``y0`` holds ``backbone`` and ``head``.

    Examples:
        >>> jax.tree.map(jnp.shape, supervised().y0)
        {'backbone': (), 'head': {'bias': (10,), 'kernel': (64, 10)}}
    """
    shards, variance = _standardized(_distributed(shards, ridge, regression=True))
    shards = _centered(shards) if centered else shards
    params, head, network, is_random = _network(shards, backbone, seed)
    if random_head:
        rng, bound = np.random.default_rng(seed), len(head["kernel"]) ** -0.5
        head = {k: v + rng.uniform(-bound, bound, v.shape) for k, v in head.items()}
    losses, classes = _losses_of(shards), shards.num_classes

    def logits(x, y, inputs, mask=None, key=None):
        return network(y["backbone"], y["head"], inputs, mask, key)

    def lower(x, y, batch, key=None):
        weights = y["backbone"], _penalized(y["head"], classes, intercept)
        penalty = 0.5 * ridge * optax.tree.norm(weights, squared=True)
        each = losses(logits(x, y, batch.inputs, batch.mask, key), batch)
        return masked_mean(each, batch.mask) + penalty

    y0 = {"backbone": params, "head": head}
    task = _task(logits, lower, (), y0, shards, variance=variance)
    return with_dropout(task) if is_random else task


def _centered(shards: Shards) -> Shards:
    """Standardize all inputs by one mean and one deviation, of the training samples."""
    inputs, mask = shards.train.inputs, shards.train.mask
    message = "`centered` would fill sparse rows. Leave it out, or pass dense inputs."
    _check.that(not isinstance(inputs, data.SparseRows), message)
    real = np.asarray(inputs)[np.asarray(mask, bool)]
    mean, deviation = float(real.mean()), float(real.std()) or 1.0
    train, validation, test = (
        part._replace(inputs=(part.inputs - mean) / deviation)
        for part in (shards.train, shards.validation, shards.test)
    )
    return shards._replace(train=train, validation=validation, test=test)


def _network(
    shards: Shards, backbone: Any, seed: int
) -> tuple[Tree, Tree, Callable, bool]:
    """Return a backbone's parameters, a head of zeros, and the function of both.

    The last result is whether that function depends on its ``key``.
    """
    shape, c = shards.train.inputs.shape[2:], shards.num_classes or 1
    if is_flat := backbone is None or is_mlp(backbone):
        shape = (math.prod(shape),)
    if backbone is None:
        params, apply, width = (), None, shape[-1]
    else:
        params, apply = start(backbone, shape, seed)
        found = jax.eval_shape(apply, params, jnp.zeros((1, *shape))).shape
        _check.that(
            len(found) <= 2,
            f"`backbone` must return one row of features for each example, got {found} "
            f"for {(1, *shape)}. Flatten or pool in it, as `dbo.models.MLP` does.",
        )
        width = found[-1]

    def logits(params, head, inputs, mask=None, key=None):
        features = _flat(inputs) if is_flat else inputs
        if apply is not None:
            features = without_padding(apply, params, _dense(features), mask, key)
        return features @ head["kernel"] + head["bias"][None]

    head = {"kernel": jnp.zeros((width, c)), "bias": jnp.zeros(c)}
    return params, head, logits, has_dropout(apply)


def _pooled(part: Samples) -> tuple[np.ndarray, np.ndarray]:
    """Return the dense inputs and the labels of all nodes, without padding."""
    inputs, real = jax.vmap(_dense)(part.inputs), np.asarray(part.mask) > 0
    return np.asarray(inputs)[real], np.asarray(part.labels)[real]


def _dense(inputs: Any) -> jax.Array:
    """Return the inputs of a network, whose layers take no sparse rows."""
    if not isinstance(inputs, data.SparseRows):
        return inputs
    _check.that(
        inputs.m * inputs.d <= _MOST_DENSE,
        f"A network needs dense rows, and {inputs.shape} exceeds {_MOST_DENSE} "
        "entries. Use a linear task, e.g. coefficient tuning, or fewer samples.",
    )
    return inputs.todense()
