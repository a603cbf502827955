"""The manual's advice on constraints, kinks, weights and overfitting works."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import scipy.optimize
import scipy.special
from optax.projections import projection_non_negative, projection_simplex
from sklearn.datasets import load_diabetes
from sklearn.linear_model import Lasso

import dbojax as dbo


@pytest.mark.slow
def test_projections_reach_the_optima_of_scipy_and_scikit_learn():
    normal = np.random.default_rng(0).standard_normal
    ring = dbo.channels.exact(
        dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(5))), gamma=0.5
    )

    def move(size, projection=None):
        free = dbo.strategies.exact_diffusion(ring, optax.sgd(size))
        return dbo.strategies.projected(free, projection) if projection else free

    def solve(problem, oracle, of_x, of_y, x0, y0, data):
        method = dbo.algorithms.compose(
            problem, oracle, dbo.algorithms.Phase(of_x, of_y, of_y)
        )
        state, _ = dbo.run(
            method,
            jax.random.key(0),
            method.init(*dbo.replicate((x0, y0), 5)),
            data,
            5000,
        )
        return [np.array(rows[0], float) for rows in method.solution(state)]

    def is_solved(F, x0, x, least):
        return bool(abs(F(x) - least) < 0.01 * (F(x0) - least))

    models, inputs, held = normal((4, 8)), normal((5, 4, 20, 8)), normal((5, 30, 8))
    targets = np.einsum("nkmd,kd->nkm", inputs, models)
    wanted = np.einsum(
        "nmd,nd->nm", held, [0.8, 0.5, 0.1, -0.4] @ models + 0.5 * normal((5, 8))
    )
    data, x0, y0 = (
        dbo.Batch((held, wanted), (inputs, targets)),
        np.full(4, 0.25),
        np.zeros(8),
    )

    def errors(y, batch):
        return ((batch[0] @ y - batch[1]) ** 2).mean(-1)

    mixture = dbo.Problem(
        lambda x, y, b: errors(y, b), lambda x, y, b: x @ errors(y, b) + 0.1 * y @ y
    )
    x, _ = solve(
        mixture,
        dbo.oracles.soba(mixture),
        move(0.002, projection_simplex),
        move(0.05),
        x0,
        y0,
        data,
    )

    def site_losses(x):
        hessian = np.einsum("k,nkmd,nkme->de", x, inputs, inputs) + 10 * np.eye(8)
        return errors(
            np.linalg.solve(hessian, np.einsum("k,nkmd,nkm->d", x, inputs, targets)),
            data.upper,
        )

    simplex = {
        "bounds": [(0, 1)] * 4,
        "constraints": scipy.optimize.LinearConstraint(np.ones(4), 1, 1),
    }

    def F(x):
        return site_losses(x).mean()

    assert is_solved(F, x0, x, scipy.optimize.minimize(F, x0, **simplex).fun)
    top, of_the_mean = site_losses(x0).max(), x
    fair = mixture._replace(
        upper=lambda x, y, b: jnp.exp(2 * jnp.minimum(errors(y, b) - top, 0.1))
    )
    x, _ = solve(
        fair,
        dbo.oracles.soba(fair),
        move(0.01, projection_simplex),
        move(0.05),
        x0,
        y0,
        data,
    )

    def F(x):
        return scipy.special.logsumexp(2 * site_losses(x)) / 2

    assert is_solved(F, x0, x, scipy.optimize.minimize(F, x0, **simplex).fun)
    assert bool(site_losses(x).max() < site_losses(of_the_mean).max())
    times, slopes, x0 = (
        [1, 2, 3, 8] + 0.3 * normal((5, 4)),
        np.array([2, 1, 1.5, 1]),
        np.zeros(4),
    )

    def benefit(y):
        return 6 * y.sum() - y.sum() ** 2 / 4

    roads = dbo.Problem(
        lambda x, y, t: y @ (t + slopes * y) - benefit(y) + 0.05 * x @ x,
        lambda x, y, t: y @ (t + x + slopes * y / 2) - benefit(y),
    )
    of_x, of_y = move(0.02, projection_non_negative), move(0.2, projection_non_negative)
    x, flows = solve(
        roads, dbo.oracles.penalty(roads, 100.0), of_x, of_y, x0, np.ones(4), times
    )
    root, mean = np.linalg.cholesky(np.diag(slopes) + 0.5), times.mean(0)

    def F(x):
        return roads.upper(
            x, scipy.optimize.nnls(root.T, np.linalg.solve(root, 6 - mean - x))[0], mean
        )

    assert (
        is_solved(F, x0, x, scipy.optimize.minimize(F, x0, bounds=[(0, None)] * 4).fun),
        float(flows[3]),
    ) == (True, 0.0)
    data = dbo.Batch(
        *((a, a[..., :6].sum(-1) + normal((5, 30))) for a in normal((2, 5, 30, 60)))
    )

    def loss(x, y, b):
        return errors(y[0] - y[1], b) / 2

    lasso = dbo.Problem(loss, lambda x, y, b: loss(x, y, b) + jnp.exp(x) * y.sum())
    of_y = move(0.08, projection_non_negative)
    x, (u, v) = solve(
        lasso,
        dbo.oracles.penalty(lasso, 200.0),
        move(0.05),
        of_y,
        -4.0,
        np.zeros((2, 60)),
        data,
    )

    def fit(x):
        return (
            Lasso(np.exp(x), fit_intercept=False, tol=1e-9)
            .fit(*map(np.concatenate, data.lower))
            .coef_
        )

    def F(x):
        return errors(fit(x), data.upper).mean()

    assert (
        is_solved(F, -4.0, x, min(map(F, np.linspace(-4, 0, 200)))),
        np.array_equal(u == v, fit(x) == 0),
    ) == (True, True)


def test_smoothed_kinks_are_solved():
    rng = np.random.default_rng(0)
    inputs = rng.normal(size=(2, 1, 60, 20))  # level, node, example, feature
    targets = inputs[..., :3].sum(-1) + 0.5 * rng.normal(size=(2, 1, 60))

    def error(x, y, batch):
        return jnp.mean((batch[0] @ y - batch[1]) ** 2) / 2

    def lasso(x, y, batch):
        return error(x, y, batch) + jnp.exp(x) * jnp.sqrt(y**2 + 1e-6).sum()

    data = dbo.Batch(*zip(inputs, targets, strict=False))
    result = dbo.minimize(dbo.Problem(error, lasso), -2.0, jnp.zeros(20), data)
    assert (result.status, int((result.y == 0).sum())) == ("success", 0)

    def proximal_step(_, y, size=0.2):
        y -= size * jax.grad(error, 1)(result.x, y, data.lower)
        return jnp.sign(y) * jnp.maximum(abs(y) - size * jnp.exp(result.x), 0)

    sparse = jax.lax.fori_loop(0, 100, proximal_step, result.y)
    assert (
        bool((sparse[:3] != 0).all()),
        bool((sparse == 0).sum() >= 10),
        bool(abs(sparse - result.y).max() < 0.01),
    ) == (True, True, True)

    def hinge(x, y, batch):
        u = 1 - jnp.sign(batch[1]) * (batch[0] @ y)
        return jnp.mean(u + jnp.sqrt(u**2 + 1e-2)) / 2

    svm = dbo.Problem(
        hinge, lambda x, y, batch: hinge(x, y, batch) + jnp.exp(x) * y @ y
    )
    losses = [
        dbo.minimize(svm, x0, jnp.zeros(20), data).loss for x0 in (-6.0, -3.0, 0.0)
    ]
    assert bool(max(losses) < 1.01 * min(losses))


@pytest.mark.slow
def test_dropout_is_off_for_the_held_out_loss():
    def upper(x, y, rows):
        return jnp.mean((y - rows) ** 2)

    def lower(x, y, rows):
        return upper(x, y, rows) + jnp.sum((y - x) ** 2)

    problem, zero = dbo.Problem(upper, lower), jnp.zeros(1)
    valid, train = jnp.array([1.0, 3.0]), jnp.array([0.0, 1.0, 2.0])
    data = dbo.replicate(dbo.Batch(valid, train), 1)
    result = dbo.minimize(problem, zero, zero, data, bounds=scipy.optimize.Bounds(0, 5))
    assert (result.status, round(float(result.x[0]), 2)) == ("success", 3.0)
    tasks = jnp.array([[0.0], [4.0]])
    result = dbo.minimize(problem, zero, zero, tasks, personal=True)
    assert (result.status, result.y.round(2).tolist()) == ("success", [[1.0], [3.0]])
    rabo = functools.partial(
        dbo.federated.rabo, capacities=[1, 1], upper_step=0.2, lower_step=0.2
    )
    result = dbo.minimize(problem, zero, zero, tasks, method=rabo, steps=100)
    assert (result.status, result.y.shape) == ("success", (2, 1))

    def noisy(x, y, batch):
        rows, key = batch
        return upper(
            x,
            y,
            rows
            if key is None
            else rows * jax.random.bernoulli(key, 0.9, rows.shape) / 0.9,
        )

    dropout = dbo.Problem(
        noisy, lambda x, y, batch: noisy(x, y, batch) + jnp.sum((y - x) ** 2)
    )
    rows = jnp.ones((2, 20))
    result = dbo.minimize(
        dropout,
        zero,
        zero,
        dbo.Batch(rows, rows),
        method=rabo,
        steps=100,
        with_keys=True,
        hold_out=0.2,
        check_rounds=0,
    )
    assert bool(jnp.nanmin(result.history["held_out_loss"]) < 0.01)


@pytest.mark.slow
def test_the_mask_weights_a_term_outside_the_mean():
    sites = [np.zeros(90), np.ones(10)]
    data = dbo.shards(sites, sites, by_size=True)

    def g(x, y, batch):
        return batch.mean((y - batch.data) ** 2) + 0.1 * (y - x) ** 2

    def f(x, y, batch):
        return batch.mean((y - batch.data) ** 2) + 0.1 * (y - x) ** 2 * batch.mask.max()

    assert (
        [
            round(
                float(dbo.minimize(dbo.Problem(h, g), 0.0, 0.0, data, personal=True).x),
                2,
            )
            for h in (g, f)
        ]
    ) == [0.46, 0.1]


@pytest.mark.slow
def test_ridges_follow_the_features_and_estimators_agree():
    table = np.column_stack(
        load_diabetes(return_X_y=True)
    )  # the last column is the target
    table = (table - table.mean(0)) / table.std(0)

    def valid(x, y, batch):
        return batch.mean((batch.data[:, :-1] @ y - batch.data[:, -1]) ** 2)

    def train(x, y, batch):
        return valid(x, y, batch) + jnp.exp(x) @ y**2

    problem, zeros = dbo.Problem(upper=valid, lower=train), jnp.zeros(10)
    data = dbo.shards(upper=[table[::2]], lower=[table[1::2]])  # one node
    result = dbo.minimize(problem, zeros, zeros, data)
    assert (result.status, bool(result.x[2] < result.x[0])) == ("success", True)
    h, batch = dbo.hypergradients, jax.tree.map(lambda a: a[0], data)
    solver = h.descent(problem, optax.sgd(0.1), steps=100)

    def estimate(hyper):
        return hyper.estimate(
            jax.random.key(0), zeros, zeros, hyper.init(zeros, zeros), batch
        )[0]

    assert bool(
        jnp.allclose(
            estimate(h.cg(problem, inner=solver)),
            estimate(h.binomial(problem, solver)),
            atol=1e-4,
        )
    )
