"""Meta-learning: the example's variants, and what the manual says of the estimators."""

import functools
import re
import sys

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from examples import maml as example

h, KEY = dbo.hypergradients, jax.random.key(0)


def test_the_variants_have_the_gradients_of_the_estimators():
    x = example.network(KEY)
    tasks = jax.tree.map(lambda rows: rows[0], example.draw(KEY, 1, 1, queries=10))
    problem = dbo.Problem(*[lambda x, y, rows: example.loss(y, rows)] * 2)
    batch = dbo.Batch(upper=tasks[1][0], lower=tasks[0][0])

    def solver(optimizer, steps=1):
        return h.descent(problem, optimizer, steps, lambda key, x, y: x)

    sgd = optax.sgd(example.INNER_RATE)
    body = [(True, True), (True, True), (False, False)]
    only_head = optax.selective_transform(sgd, freeze_mask=body)
    estimators = {
        example.maml: h.truncated(problem, solver(sgd), 1),
        example.first_order: h.truncated(problem, solver(sgd), 0),
        example.anil: h.reverse(problem, solver(only_head)),
    }

    @jax.jit
    def gradients(x):
        by_hand = functools.partial(jax.grad(example.query_loss, 1), tasks=tasks)
        found = [by_hand(adapt, x) for adapt in estimators]
        wanted = [e.estimate(KEY, x, x, (), batch)[0] for e in estimators.values()]
        rates = optax.tree.full_like(x, example.INNER_RATE)
        found.append(by_hand(example.meta_sgd, (x, rates))[0])
        wanted.append(wanted[0])
        found.append(jax.grad(example.reptile_loss)(x, tasks))
        wanted.append(optax.tree.sub(x, solver(sgd, 5)(KEY, x, x, batch.upper)))
        return found, wanted

    found, wanted = gradients(x)
    chex.assert_trees_all_close(found, wanted, rtol=1e-9, atol=1e-12)
    assert optax.tree.norm(optax.tree.sub(found[0], found[1])) > 1e-3


def test_a_new_client_fits_the_head_that_training_solves_for():
    body, support = example.network(KEY)[:-1], example.draw(KEY, 1, 1, 1)[0][0, 0]
    head, bias = example.ridge(body, support)[-1]

    def lower(head):
        fit = example.loss([*body, (head, bias)], support)
        return fit + example.RIDGE * jnp.sum(head**2)

    np.testing.assert_allclose(jax.jit(jax.grad(lower))(head), 0, atol=1e-10)


def distance(x, y, targets):
    return jnp.sum((y - targets) ** 2) / 2


def test_meta_sgd_learns_its_start_and_its_rate_through_truncated():
    problem = dbo.Problem(distance, distance)
    inner = h.descent(
        problem, lambda x: optax.sgd(x["rate"]), 3, lambda key, x, y: x["start"]
    )
    x = {"start": jnp.zeros(2), "rate": jnp.array(0.1)}
    targets = np.array([[1.0, 2.0], [3.0, 6.0]])
    hyper = h.truncated(problem, inner, 3)
    method = dbo.algorithms.personal(problem, upper_step=0.01, hyper=hyper)
    start = method.init(*dbo.replicate((x, jnp.zeros(2)), 2))
    found = dbo.node_mean(jax.jit(method.step)(KEY, start, targets)[0].x)
    # F is the mean of (1 - rate)^6 |start - target|^2 / 2.
    np.testing.assert_allclose(found["start"], 0.01 * 0.9**6 * targets.mean(0))
    slope = -3 * 0.9**5 * np.sum(targets**2, 1).mean()
    np.testing.assert_allclose(found["rate"], 0.1 - 0.01 * slope)


def test_tasks_need_a_start_and_the_sum_of_their_losses():
    x, previous, targets = jnp.zeros(2), jnp.full(2, 8.0), jnp.array([2.0, 4.0])

    def adapted(lower, start):
        inner = h.descent(dbo.Problem(distance, lower), optax.sgd(0.5), 1, start)
        return inner(KEY, x, previous, targets).tolist()

    def mean(x, y, targets):
        return distance(x, y, targets) / 2

    assert adapted(distance, lambda key, x, y: x) == [1, 2]
    assert adapted(mean, lambda key, x, y: x) == [0.5, 1]
    assert adapted(distance, None) == [5, 6]


def test_personal_fits_one_dropout_mask_unless_each_inner_step_has_a_key():
    rng, steps = np.random.default_rng(0), 2000
    inputs = rng.normal(size=(12, 8))
    targets = inputs @ rng.normal(size=8)

    def dropped(key):
        return inputs * jax.random.bernoulli(key, 0.5, inputs.shape) / 0.5

    def lower(x, y, key):
        return jnp.mean((dropped(key) @ y - targets) ** 2) + x * y @ y

    problem = dbo.Problem(lambda x, y, key: y @ y, lower)

    def head(batch, **options):
        method = dbo.algorithms.personal(problem, upper_step=0.1, **options)
        start = method.init(jnp.full(1, 0.02), jnp.zeros((1, 8)))
        return jax.jit(method.step)(KEY, start, batch)[0].y[0]

    def ridge(rows, noise=0.0):
        gram = rows.T @ rows / 12
        diagonal = np.diag(0.02 + noise * gram.diagonal())
        return np.linalg.solve(gram + diagonal, rows.T @ targets / 12)

    def error(found, wanted):
        return np.linalg.norm(found - wanted) / np.linalg.norm(wanted)

    mean = ridge(inputs, noise=1.0)  # on average, this dropout doubles the diagonal
    solved = head(KEY[None])
    assert error(solved, ridge(dropped(KEY))) < 0.001
    assert error(solved, mean) > 0.2
    inner = h.descent(problem, optax.sgd(lambda t: 1 / (t + 20)), steps)
    keys = dbo.InnerBatches(KEY[None], jax.random.split(KEY, (steps, 1)))
    assert error(head(keys, hyper=h.truncated(problem, inner, 1)), mean) < 0.1


@pytest.fixture
def command(monkeypatch, capsys, float32):
    def run(flags):
        monkeypatch.setattr(sys, "argv", ["maml.py", *flags.split()])
        example.main()
        printed = capsys.readouterr().out
        error, megabytes = re.search(r"error (\S+), (\S+) MB", printed).groups()
        return float(error), float(megabytes)

    return run


@pytest.mark.parametrize(
    ("flags", "message"),
    [("--seeds 0", "must be positive"), ("--variant ridge --link ring", "needs the")],
)
def test_bad_flags_are_explained(command, capsys, flags, message):
    with pytest.raises(SystemExit):
        command(flags)
    assert message in capsys.readouterr().err


@pytest.mark.release
@pytest.mark.parametrize(
    ("flags", "most", "saving"),
    [
        ("--link server", 0.76, 15),
        ("--link ring", 0.9, 4),
        ("--link local", 1.2, 14),
        ("--variant ridge --steps 300", 0.76, 150),
    ],
)
def test_the_example_learns_the_sinusoids(command, flags, most, saving):
    error, megabytes = command(flags)
    dense = 2 * example.STEPS * 4 * optax.tree.size(example.network(KEY)) / 1e6
    assert error < most
    assert megabytes < dense / saving
