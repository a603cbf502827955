"""Simple baselines, fitted on the pooled data, that a learned x has to beat."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._tracing import cache
from dbojax.base import Tree
from dbojax.bench.engine.stacking import on_one_device
from dbojax.data import Shards
from dbojax.tasks import Task, unrolled
from dbojax.tasks.classification import _pooled, _standardized

LARGEST = 10**7  # rows × features × classes
_RIDGES = 1.0, 1e-1, 1e-2, 1e-3, 1e-4
_SCALES = 0.1, 0.3, 1.0, 3.0  # of a classifier's weights as examples
_ITERATIONS, _TOLERANCE = 100, 3e-4  # of L-BFGS, and of its gradient's norm


class Baseline(NamedTuple):
    """A remedy that needs no bilevel method."""

    name: str
    score: Callable[[Task, Shards], float]  # the task's main score


def _linear_model(task: Task, shards: Shards, trusts_training: bool) -> float:
    """Choose a ridge on validation rows, and score a model that also fits those."""
    shards, variance = _standardized(shards)
    inputs, targets, validates = _rows(shards)
    if trusts_training:
        used, held = np.ones_like(validates), validates
    else:
        used, held = validates, validates & (np.cumsum(validates) % 4 == 0)

    def held_out_loss(ridge: float) -> float:
        _, losses = _fit(inputs, targets, used & ~held, ridge)
        return np.asarray(losses)[held].sum()

    (kernel, bias), _ = _fit(inputs, targets, used, min(_RIDGES, key=held_out_loss))
    outputs = np.asarray(shards.test.inputs @ kernel) + np.asarray(bias)
    labels, real = np.asarray(shards.test.labels), np.asarray(shards.test.mask) > 0
    if shards.num_classes:
        return float(np.mean(outputs.argmax(1) == labels, where=real))
    return variance * float(np.mean((outputs[:, 0] - labels) ** 2, where=real))


def _simple_examples(task: Task, shards: Shards) -> float:
    """Score the class means or a classifier's weights as x, by the validation loss."""
    inputs, targets, validates = _rows(shards)
    (kernel, _), _ = _fit(inputs, targets, validates, 1e-3)
    inputs, targets = inputs[validates], targets[validates]
    means = targets.T @ inputs / np.maximum(targets.sum(0), 1)[:, None]
    weights = (inputs.mean(0) + scale * np.asarray(kernel).T for scale in _SCALES)

    @cache.jit
    def score(x: jax.Array, batch: Tree, test: Tree) -> tuple[jax.Array, jax.Array]:
        assert task.score
        scores = task.score(x, task.y0, batch, test)
        return scores["validation_loss"], scores["test_accuracy"]

    data = on_one_device((task.batch, task.test))
    pairs = [score(np.resize(x, task.x0.shape), *data) for x in (means, *weights)]
    return float(min(pairs, key=lambda pair: pair[0])[1])


def _trained_examples(task: Task, shards: Shards) -> float:
    """Score them by the long solve of `distillation`, which suits them better."""
    del task
    return _simple_examples(unrolled.distillation(shards, None), shards)


VALIDATION_ROWS = Baseline(
    "linear model of the validation rows",
    functools.partial(_linear_model, trusts_training=False),
)
ALL_ROWS = Baseline(
    "linear model of the training and validation rows",
    functools.partial(_linear_model, trusts_training=True),
)
EXAMPLES = Baseline("set of class means or classifier weights", _simple_examples)
TRAINED_EXAMPLES = EXAMPLES._replace(score=_trained_examples)


def _rows(shards: Shards) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return all inputs, their one-hot or real targets, and the validation mask."""
    train, validation = _pooled(shards.train), _pooled(shards.validation)
    inputs, labels = map(np.concatenate, zip(train, validation, strict=True))
    classes, validates = shards.num_classes, np.arange(len(labels)) >= len(train[1])
    targets = np.eye(classes)[labels] if classes else labels[:, None]
    return inputs, targets.astype(inputs.dtype), validates


@jax.jit
def _fit(inputs: Any, targets: Any, used: Any, ridge: float) -> tuple[Tree, jax.Array]:
    """Fit a linear model to the ``used`` rows; also return the loss of every row."""
    features, outputs = inputs.shape[1], targets.shape[1]
    loss = optax.softmax_cross_entropy if outputs > 1 else optax.l2_loss

    def losses(model: Tree) -> jax.Array:
        return jnp.ravel(loss(inputs @ model[0] + model[1], targets))

    def objective(model: Tree) -> jax.Array:
        return losses(model).mean(where=used) + ridge / 2 * jnp.sum(model[0] ** 2)

    solver = optax.lbfgs(linesearch=optax.scale_by_backtracking_linesearch(20))

    def step(carry: Tree) -> Tree:
        model, state, _ = carry
        value, grad = jax.value_and_grad(objective)(model)
        update, state = solver.update(
            grad, state, model, value=value, grad=grad, value_fn=objective
        )
        return optax.apply_updates(model, update), state, optax.tree.norm(grad)

    def continues(carry: Tree) -> jax.Array:
        _, state, norm = carry
        return (norm > _TOLERANCE) & (optax.tree.get(state, "count") < _ITERATIONS)

    model = jnp.zeros((features, outputs)), jnp.zeros((1, outputs))
    model, *_ = jax.lax.while_loop(
        continues, step, (model, solver.init(model), jnp.inf)
    )
    return model, losses(model)
