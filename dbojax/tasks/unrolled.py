"""Tasks whose lower level is a run of an inner solver, for (FG)²U and its baselines.

Their scores depend on x alone: they run the solver again.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._helpers import _check
from dbojax.base import Batch, Calls, InnerBatches, Problem, Tree
from dbojax.data import Shards
from dbojax.hypergradients.inner import Inner, descent
from dbojax.tasks import adaptation, pde, spectral
from dbojax.tasks.classification import _pooled
from dbojax.tasks.distillation import condensation
from dbojax.tasks.representation import Backbone
from dbojax.tasks.task import Task, at_mean

_NETWORKS = 5  # that a score of synthetic images trains
_STABLE_RATE = 3.16  # SGD with momentum 0.9 needs step size × curvature < 3.8
_GAIN = 10.0  # of the logits, so that small examples can give confident predictions
_STREAMS = 2048, 16, 64  # for training, validation and test
_READING_RATES = 0.01 * 2 ** np.arange(-3, 2.5, 0.5)
# Equations, and the coefficients from which the seeds start in turn.
EQUATIONS = {
    "burgers": (spectral.burgers, (0.05, 0.01, 0.2)),
    "allen_cahn": (spectral.allen_cahn, (0.01, 0.003, 0.1)),
    "kdv": (spectral.kdv, (0.005, 0.0015, 0.01)),
}


def distillation(
    shards: Shards,
    backbone: Backbone | None,
    per_class: int = 1,
    scoring_steps: int = 300,
    scoring_rate: float = 0.2,
    seed: int = 0,
) -> Task:
    """Condensation in which each inner solve, and each score, trains a new network.

    The solver is momentum SGD with a cosine schedule. The scores are means over five
    networks; ``real_accuracy`` is that of as many random real examples as x has, and
    ``examples`` is x itself. Without a backbone, the model is linear and starts at 0.
    """
    task = condensation(shards, backbone, per_class, seed=seed)
    trained: Any = task.score
    inner = functools.partial(_from_scratch, task.problem, backbone)

    def score(x: Tree, y: Tree, batch: Batch, test: Tree) -> dict[str, jax.Array]:
        def one(key: jax.Array) -> dict[str, jax.Array]:
            new = inner(scoring_rate, scoring_steps)(key, x, y, None)
            return trained(x, new, batch, test)

        keys = jax.random.split(jax.random.key(0), _NETWORKS if backbone else 1)
        return jax.tree.map(jnp.mean, jax.lax.map(one, keys))

    return _scored(task._replace(inner=inner), _with_examples(score, shards, per_class))


def _linear_distillation(
    shards: Shards, per_class: int = 1, inner_steps: int = 10, seed: int = 0
) -> Task:
    """Distillation for a linear model, whose inner solver is stable for every x.

    The lower objective of `condensation` is divided by 1 + the examples' mean squared
    norm. That keeps its minimizer, and bounds its curvature by 1/2 + the ridge. The
    score runs the solver that the methods unroll, so x suits only that solver.
    """
    _check.count(inner_steps, "inner_steps", "steps")
    task: Any = condensation(shards, None, per_class, seed=seed)

    def upper(x: jax.Array, y: Tree, batch: Tree) -> jax.Array:
        return task.problem.upper(x, optax.tree.scale(_GAIN, y), batch)

    def lower(x: jax.Array, y: Tree, batch: Tree) -> jax.Array:
        return task.problem.lower(x, y, batch) / (1 + jnp.sum(x**2) / len(x))

    problem = Problem(upper, lower)
    inner = functools.partial(_from_scratch, problem, None)

    def score(x: Tree, y: Tree, batch: Batch, test: Tree) -> dict[str, jax.Array]:
        y = inner(_STABLE_RATE, inner_steps)(jax.random.key(0), x, y, None)
        return task.score(x, optax.tree.scale(_GAIN, y), batch, test)

    stable = task._replace(problem=problem, inner=inner)
    return _scored(stable, _with_examples(score, shards, per_class))


def _with_examples(score: Callable, shards: Shards, per_class: int) -> Callable:
    """Add x itself to the scores, and the accuracy of as many real examples."""
    inputs, labels = _pooled(shards.validation)
    drawn = [np.flatnonzero(labels == k)[:per_class] for k in range(shards.num_classes)]
    real = inputs[np.stack([np.resize(rows, per_class) for rows in drawn], 1).ravel()]

    def scores(x: Tree, y: Tree, batch: Batch, test: Tree) -> dict[str, jax.Array]:
        baseline = score(jnp.asarray(real, x.dtype), y, batch, test)["test_accuracy"]
        return score(x, y, batch, test) | {"real_accuracy": baseline, "examples": x}

    return scores


def _from_scratch(
    problem: Problem, backbone: Backbone | None, rate: Any, steps: int
) -> Inner:
    """Return momentum SGD with a cosine schedule, from a new network or from 0."""

    def start(key: jax.Array, x: Tree, y: Tree) -> Tree:
        zeros: Any = optax.tree.zeros_like(y)
        return zeros | {"backbone": backbone.init(key)} if backbone else zeros

    sgd = optax.sgd(optax.cosine_decay_schedule(rate, steps), momentum=0.9)
    return descent(problem, sgd, steps, start)


def token_weights(
    width: int = 32, documents: int = 24, unroll: int | None = None, seed: int = 0
) -> Task:
    """:func:`dbojax.tasks.token_weights` on one node, with a stream in each step.

    All seeds have the same pretrained model. Training streams have ``unroll``
    documents, by default as many as the others. A score reads a stream with the best of
    11 step sizes on validation streams. ``unread_accuracy`` is without reading, and
    ``emphasis`` is the mean weight of answers over that of other words.
    """
    model = _pretrained(width, jnp.result_type(float))
    training, validation, test = (
        model.streams(
            3 * seed + part, count, documents if part else unroll or documents
        )
        for part, count in enumerate(_STREAMS)
    )

    def inner(rate: Any, steps: int) -> Inner:
        reader = model.reader(rate, steps)
        return reader._replace(start=lambda key, x, y: reader.start(key, x, model.y0))

    def draw(key: jax.Array, step: jax.Array) -> InnerBatches:
        del key
        outer, texts = jax.tree.map(lambda leaf: leaf[step % len(leaf)], training)
        return InnerBatches(
            jax.tree.map(lambda leaf: leaf[None], outer), texts[:, None]
        )

    def read(x: Tree, rate: Any, streams: InnerBatches) -> tuple[jax.Array, jax.Array]:
        def one(stream: InnerBatches) -> tuple[jax.Array, jax.Array]:
            y = model.reader(rate, documents)(jax.random.key(0), x, model.y0, stream)
            asked = stream.outer.upper
            return model.problem.upper(x, y, asked), model.accuracy(y, asked)

        return jax.tree.map(jnp.mean, jax.lax.map(one, streams))

    def score(x: Tree, y: Tree, batch: Tree, test: Tree) -> dict[str, jax.Array]:
        del y, batch
        rates = jnp.asarray(_READING_RATES)
        losses, accuracies = jax.lax.map(lambda r: read(x, r, validation), rates)
        best = jnp.argmax(accuracies)
        weights = jax.vmap(model.weights, (None, 0))(x, test.inner[0])
        answers = test.outer.upper.is_answer[0]
        unread = jax.vmap(model.accuracy, (None, 0))(model.y0, test.outer.upper)
        return {
            "validation_loss": losses[best],
            "test_accuracy": read(x, rates[best], test)[1],
            "unread_accuracy": unread.mean(),
            "emphasis": weights.mean(where=answers) / weights.mean(where=~answers),
        }

    def sampler(batch_size: int) -> Callable:
        message = f"A step reads one stream, so `batch_size` is 1; got {batch_size}."
        _check.that(batch_size == 1, message)
        return draw

    task = Task(model.problem, model.x0, model.y0, draw(None, 0), sampler, dict, 1)  # type: ignore[arg-type]
    return _scored(task._replace(test=test, inner=inner), score)


@functools.lru_cache(maxsize=1)
def _pretrained(width: int, dtype: Any) -> adaptation.Adaptation:
    del dtype  # a key of the cache
    return adaptation.token_weights(width)


def pde_coefficient(equation: str = "burgers", seed: int = 0) -> Task:
    """:func:`dbojax.tasks.pde.pde_coefficient` on one node; it needs float64.

    The score ``coefficient_error`` is relative, in percent.
    """
    choices = ", ".join(EQUATIONS)
    _check.that(equation in EQUATIONS, f"`equation` must be one of {choices}.")
    make, starts = EQUATIONS[equation]
    inverse = pde.pde_coefficient(make())

    def solved(x: jax.Array) -> jax.Array:
        return inverse.solver(None, x, None, None)

    def inner(rate: Any, steps: int) -> Inner:
        del rate, steps  # one call of the spectral solver
        return Inner(
            lambda key, x, y: y,
            lambda key, y, x, t, batch: solved(x),
            jnp.asarray,
            1,
            Calls(),
        )

    def score(x: Tree, y: Tree, batch: Tree, test: Tree) -> dict[str, jax.Array]:
        del y, test
        return {
            "validation_loss": inverse.problem.upper(x, solved(x), batch[0]),
            "coefficient_error": 100 * jnp.abs(x / inverse.nu - 1),
        }

    def sampler(batch_size: int) -> Callable:
        raise ValueError("The task has 64 observations. Leave out `batch_size`.")

    x0, batch = jnp.asarray(starts[seed % len(starts)]), inverse.batch[None]
    task = Task(inverse.problem, x0, inverse.y0, batch, sampler, dict, 1)  # type: ignore[arg-type]
    return _scored(task._replace(main_score="coefficient_error", inner=inner), score)


def _scored(task: Task, score: Callable[..., dict[str, jax.Array]]) -> Task:
    evaluate = at_mean(lambda x, y: score(x, y, task.batch, task.test))
    return task._replace(score=score, evaluate=evaluate)
