"""The tasks on a real-valued target."""

from functools import partial

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.sparse
from jax.flatten_util import ravel_pytree
from sklearn.linear_model import Ridge

import dbojax as dbo

T, D, RIDGE = dbo.tasks, 3, 0.02
RNG = np.random.default_rng(0)
INPUTS = RNG.random((200, D))
TARGETS = INPUTS @ np.array([2.0, 1.0, 0.5]) + 0.1 * RNG.normal(size=200)
PRICES = dbo.data.Dataset(INPUTS, 3e5 + 4e4 * TARGETS, 0, "prices")
# Each has the lower objective MSE + RIDGE |kernel|^2 at its start, up to a factor.
LINEAR = {
    "coefficients": partial(T.coefficient_tuning, ridge=D * RIDGE),
    "cleaning": partial(T.hyper_cleaning, corruption=0.0, ridge=RIDGE / 2),
    "supervised": partial(T.supervised, ridge=2 * RIDGE),
    "representation": partial(
        T.hyper_representation,
        backbone=T.representation.Backbone(lambda key: (), lambda x, a: a, (), ()),
        ridge=2 * RIDGE,
    ),
}


def solved(task):
    """Return the scores at the minimizer of a quadratic lower level."""
    zero, unravel = ravel_pytree(task.y0)

    def lower(flat):
        each = jax.vmap(task.problem.lower, (None, None, 0))
        return each(task.x0, unravel(flat), task.batch.lower).mean()

    y = -jnp.linalg.solve(jax.hessian(lower)(zero), jax.grad(lower)(zero))
    return task.score(task.x0, unravel(y), task.batch, task.test)


@pytest.mark.parametrize(
    ("name", "sparse"), [*((name, False) for name in LINEAR), ("coefficients", True)]
)
def test_the_lower_solution_is_that_of_ridge_regression(name, sparse):
    shards = dbo.data.distribute(PRICES, 4, scaled=False)
    rows, targets = shards.train.inputs.reshape(-1, D), shards.train.labels.ravel()
    ridge = Ridge(RIDGE * len(rows)).fit(rows, targets)
    expected = np.mean((ridge.predict(shards.test.inputs) - shards.test.labels) ** 2)
    if sparse:
        dataset = PRICES._replace(inputs=scipy.sparse.csr_array(INPUTS))
        shards = dbo.data.distribute(dataset, 4, scaled=False)
    scores = jax.jit(partial(solved, LINEAR[name](shards)))()
    assert set(scores) == {"validation_loss", "test_loss", "test_mse"}
    np.testing.assert_allclose(scores["test_mse"], expected, rtol=1e-8)
    np.testing.assert_allclose(scores["test_loss"], expected / targets.var(), rtol=1e-8)


def test_the_units_change_no_batch_and_the_seed_no_objective():
    def task(dataset, seed):
        return T.hyper_cleaning(dbo.data.distribute(dataset, 4, seed=seed), seed=seed)

    ours, other = task(PRICES, 0), task(PRICES, 1)
    near_one = task(PRICES._replace(labels=TARGETS), 0)
    chex.assert_trees_all_close(ours.batch, near_one.batch, atol=1e-9)
    y, one = (
        jax.tree.map(lambda a: a + 1, ours.y0),
        jax.tree.map(lambda a: a[0], ours.batch),
    )
    for f, g, batch in zip(ours.problem, other.problem, one, strict=True):
        assert f(ours.x0, y, batch) == g(ours.x0, y, batch)
    clean = LINEAR["cleaning"](dbo.data.distribute(PRICES, 4)).batch.lower.labels
    assert 0.3 < np.mean(ours.batch.lower.labels != clean) < 0.7


@pytest.mark.parametrize(
    "make", [T.condensation, T.loss_tuning, dbo.data.episodes.distribute]
)
def test_tasks_that_need_classes_refuse_a_real_target(make):
    with pytest.raises(ValueError, match="classes, and prices has a real-valued"):
        make(PRICES)
