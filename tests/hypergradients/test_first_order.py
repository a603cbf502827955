"""Hypergradients from gradients alone, against what they approximate."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from tests.helpers import toys

hg = dbo.hypergradients
KEY = jax.random.key(0)

# g is not quadratic in y, so that a difference quotient is not exact.
CURVED = dbo.Problem(
    lambda x, y, b: jnp.sum((y["u"] - 1) ** 2) + jnp.sum(x * y["v"]),
    lambda x, y, b: jnp.sum(jnp.exp(x[:1] * y["u"])) + jnp.sum(jnp.cosh(y["v"] - x)),
)
POINT = jnp.array([0.7, -0.4]), {"u": jnp.array([0.2]), "v": jnp.array([0.3, 1.0])}


def test_darts_is_reverse_mode_through_one_step_up_to_the_difference():
    inner = hg.descent(CURVED, optax.sgd(0.3), 1)
    flat = dbo.Problem(
        lambda x, y, b: jnp.sum(y**2) + 3 * x, lambda x, y, b: jnp.sum((y - x * y) ** 2)
    )

    @jax.jit
    def run(x, y):
        exact = hg.reverse(CURVED, inner).estimate(KEY, x, y, (), None)
        differences = jax.vmap(
            lambda eps: hg.darts(CURVED, 0.3, eps).estimate(KEY, x, y, (), None)
        )(jnp.array([0.2, 0.1, 0.05]))
        still = hg.darts(flat, 0.1).estimate(KEY, x[0], jnp.zeros(2), (), None)
        return exact, differences, still

    (g, y, _, info), (gs, ys, _, infos), still = run(*POINT)
    errors = np.linalg.norm(gs - g[None], axis=1)
    assert errors[-1] < 0.01 * jnp.linalg.norm(g)
    np.testing.assert_allclose(errors[:-1] / errors[1:], 4, rtol=0.05)
    for name in y:
        np.testing.assert_allclose(ys[name][0], y[name], rtol=1e-14)
    np.testing.assert_allclose(infos.value[0], info.value, rtol=1e-14)
    # No step is taken along a zero gradient.
    assert still[0] == 3
    assert still[3].ok


def test_bias_of_the_penalty_halves_when_its_weight_doubles():
    task = toys.task()
    a, b, c = (np.asarray(leaf).mean(0) for leaf in task.batch.lower)
    target = np.asarray(task.batch.upper).mean(0)
    problem = dbo.Problem(
        lambda x, y, _: 0.5 * jnp.sum((y - target) ** 2) + 0.05 * jnp.sum(x**2),
        lambda x, y, _: 0.5 * y @ (a @ y) - y @ (b @ x + c),
    )
    optimizer = optax.sgd(1.0 / float(np.linalg.norm(a, 2) + 0.1))
    x, y = jnp.array([1.0, 0.5, -2.0]), jnp.zeros(toys.DY)

    @jax.jit
    @jax.vmap
    def run(weight):
        hyper = hg.penalty(problem, weight, optimizer, 1500)
        return hyper.estimate(KEY, x, y, hyper.init(x, y), None)

    weights = np.array([2.0, 500.0, 1000.0, 2000.0])
    g, y, state, info = run(weights)
    exact = np.asarray(task.exact.hypergradient(x))
    errors = np.linalg.norm(g - exact[None], axis=1)
    np.testing.assert_allclose(errors[1:-1] / errors[2:], 2, rtol=0.01)
    assert info.ok.tolist() == [False, True, True, True]
    true = errors / np.linalg.norm(exact)
    np.testing.assert_allclose(info.error, true, rtol=0.6)
    # Both lower variables are where they should be: H (y - z) = -grad_y f(y) / weight.
    np.testing.assert_allclose(
        (y - state.z) @ a, -(y - target[None]) / weights[:, None], rtol=1e-8, atol=1e-12
    )


def test_penalty_keeps_its_variable_and_both_optimiser_states():
    short, long = (
        hg.penalty(CURVED, 10.0, optax.sgd(0.05, momentum=0.9), n) for n in (3, 6)
    )

    @jax.jit
    def run(x, y):
        _, half, state, _ = short.estimate(KEY, x, y, short.init(x, y), None)
        twice = short.estimate(KEY, x, half, state, None)
        return twice, long.estimate(KEY, x, y, long.init(x, y), None)

    twice, once = run(*POINT)
    for a, b in zip(*map(jax.tree.leaves, (twice[:3], once[:3])), strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-12)
    assert once[3].cost.gradients == long.calls.gradients == 23


def test_penalty_takes_new_samples_at_each_step():
    problem = dbo.Problem(
        lambda x, y, t: 0.5 * (y - t) ** 2, lambda x, y, s: 0.5 * (y - s * x) ** 2
    )
    weight = 4.0
    hyper = hg.penalty(problem, weight, optax.sgd(0.5), 2)
    inner = dbo.Batch(upper=jnp.array([1.0, -1.0]), lower=jnp.array([2.0, 3.0]))
    rounds = dbo.InnerBatches(dbo.Batch(jnp.array(0.5), jnp.array(7.0)), inner)
    x, y = jnp.array(2.0), jnp.array(1.5)
    g, y_new, state, _ = jax.jit(hyper.estimate)(KEY, x, y, hyper.init(x, y), rounds)
    penalised = plain = 1.5
    for t, s in ((1.0, 2.0), (-1.0, 3.0)):
        penalised -= 0.5 * ((penalised - t) / weight + penalised - s * 2.0)
        plain -= 0.5 * (plain - s * 2.0)
    np.testing.assert_allclose((y_new, state.z), (penalised, plain), rtol=1e-14)
    # d/dx g = -s (y - s x), and the parts without y cancel
    np.testing.assert_allclose(g, weight * -7.0 * (penalised - plain), rtol=1e-13)


def test_moments_that_overflow_are_flagged_and_not_kept():
    """Adam would then stand still for ever, at a finite y."""
    problem = dbo.Problem(
        lambda x, y, b: (y - 1) ** 2, lambda x, y, b: x * (y - 3) ** 2
    )
    hyper = hg.penalty(problem, 10.0, optax.adam(0.1), 3)
    y, estimate = jnp.array(0.0), jax.jit(hyper.estimate)
    start = hyper.init(y, y)
    g, y, state, info = estimate(KEY, jnp.array(1e200), y, start, None)
    assert not info.ok
    assert jnp.isfinite(g)
    for a, b in zip(*map(jax.tree.leaves, (state, start)), strict=True):
        np.testing.assert_array_equal(a, b)
    _, after, _, info = estimate(KEY, jnp.array(1.0), y, state, None)
    assert info.ok
    assert after > y + 0.1


@pytest.mark.slow
def test_differences_that_are_lost_in_rounding_are_flagged():
    dtype = np.float32

    def large(offset):
        return dbo.Problem(
            lambda x, y, b: jnp.sum(jnp.sin(y)) + offset,
            lambda x, y, b: jnp.sum((y - x) ** 2) / 2 + offset * jnp.sum(x),
        )

    x = jnp.ones(3, dtype)
    for offset, shift, good in ((1, 0, True), (1e6, 0, False), (1, 1e6, False)):
        problem, y = large(offset), x + dtype(shift)
        inner = hg.descent(problem, optax.sgd(1.0), 1)
        makers = [hg.darts(problem, 1.0), hg.zeroth_order(problem, inner, 4)]
        makers += [hg.zeroth_order(problem, inner, 4, central=True)]
        makers += [hg.penalty(problem, 100.0, optax.sgd(0.5), 20)]
        for hyper in makers:
            info = hyper.estimate(KEY, y, y, hyper.init(y, y), None)[3]
            assert info.ok == good
        z = jnp.ones_like(y)
        d_x = dbo.oracles.finite_difference(problem).directions(KEY, y, y, z, (), None)
        assert np.isfinite(d_x[0][0]).all() == (shift == 0)


def test_bad_settings():
    with pytest.raises(ValueError, match="`step_size` must be > 0; got 0"):
        hg.darts(CURVED, 0.0)
    with pytest.raises(ValueError, match="`weight` must be > 0; got 0"):
        hg.penalty(CURVED, 0.0, optax.sgd(1), 2)
