"""Solvers outside JAX, and solvers whose derivatives would mislead."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.optimize

import dbojax as dbo

H, SERVER, TARGETS = dbo.hypergradients, dbo.channels.server(), jnp.array([2.0, 4.0])
PROBLEM = dbo.Problem(lambda x, y, target: jnp.sum((y - target) ** 2))


def doubled(x, batch):
    return scipy.optimize.nnls(np.eye(len(x)) / 2, x)[0]


def personal(problem):
    hyper = H.zeroth_order(problem, lambda key, x, y, b: doubled(x, b), 1, central=True)
    return dbo.algorithms.personal(
        problem, channel=SERVER, upper_step=0.05, hyper=hyper
    )


def fg2u(problem, fit=doubled, upper_step=0.05):
    options = {"inner": H.black_box(fit), "directions": 3, "upper_step": upper_step}
    return dbo.algorithms.fg2u(problem, **options)


def test_a_black_box_equals_its_twin_in_jax_for_four_fits_in_a_step(key):
    fits, start = [], jnp.ones((2, 2, 4))
    ours = fg2u(PROBLEM, lambda x, batch: fits.append(x) or doubled(x, batch))
    options = {"inner": lambda key, x, y, b: 2 * x, "directions": 3, "chunk": 1}
    twin = dbo.algorithms.fg2u(PROBLEM, upper_step=0.05, **options)
    a, b = (dbo.run(m, key, m.init(*start), TARGETS, 5)[0].x for m in (ours, twin))
    np.testing.assert_allclose(a, b)
    assert len(fits) == 5 * 2 * 4


@pytest.mark.parametrize(
    ("method", "lower", "status"),
    [
        (fg2u, (), "unchecked"),
        (personal, (None,), "unchecked"),
        (personal, (lambda x, y, b: y @ y,), "unchecked"),
        (fg2u, (lambda x, y, b: y @ (y - 4 * x),), "success"),
    ],
)
def test_minimize_reports_what_the_solver_achieves(method, lower, status):
    given = dbo.Problem(PROBLEM.upper, *lower), jnp.ones(1), jnp.zeros(1), TARGETS
    result = dbo.minimize(*given, method=method, steps=40)
    assert (result.status, result.loss) == (status, pytest.approx(1))
    np.testing.assert_allclose(result.y, np.full((2, 1), 3), 1e-4)


def test_failures_name_their_causes(key):
    def broken(x, batch):
        raise KeyError("no such kernel")

    given = PROBLEM, jnp.ones(1), jnp.zeros(1), TARGETS
    with pytest.raises(Exception, match="no such kernel"):
        dbo.minimize(*given, method=functools.partial(fg2u, fit=broken), steps=2)
    with pytest.warns(UserWarning, match="worse than the start"):
        dbo.minimize(*given, method=functools.partial(fg2u, upper_step=0.5), steps=1)
    for options in {}, {"method": dbo.algorithms.ef_soba_plus, "steps": 2}:
        with pytest.raises(ValueError, match=r"needs `problem\.lower`"):
            dbo.minimize(*given, **options)
    plain = H.forward(PROBLEM, lambda key, x, y, batch: doubled(x, batch))
    with pytest.raises(TypeError, match="black_box"):
        plain.estimate(key, *given[1:3], (), 1.0)
    hyper = H.forward_scalars(PROBLEM, H.black_box(doubled))
    for name in "directions", "inner_steps":
        with pytest.raises(ValueError, match=f"`hyper` replaces `{name}`"):
            dbo.algorithms.fg2u(PROBLEM, upper_step=0.1, hyper=hyper, **{name: 2})


@pytest.mark.parametrize("name", ["int8", "sign", "blockwise"])
def test_a_derivative_through_a_quantizer_warns(name, key):
    channel, x = dbo.channels.server(getattr(dbo.compressors, name)()), jnp.arange(8.0)

    def sent(x):
        rows = dbo.replicate(x, 2)
        return channel.send(key, rows, channel.init(rows))[0][0]

    def straight(x):
        return x + jax.lax.stop_gradient(sent(x) - x)

    def trace(solve):
        hyper = H.forward(PROBLEM, lambda key, x, y, batch: solve(x))
        return jax.eval_shape(hyper.estimate, key, x, x, (), 1.0)[0]

    with pytest.warns(dbo.BiasWarning, match="compresses values that depend on x"):
        trace(sent)
    for fine in (
        straight,
        lambda v: v * sent(x),
        jax.checkpoint(lambda v: straight(v) ** 2),
    ):
        assert trace(fine).shape == x.shape


def test_the_rate_of_sign_descent_has_its_derivative(key):
    sign, goal = dbo.compressors.sign(), jnp.array([2.0, -3.0, 4.0, 2.5])

    def solver(key, x, y, b):
        def step(_, y):
            return y - x * sign.decompress(sign.compress(key, y - b), y)

        return jax.lax.fori_loop(0, 5, step, y)

    loss = jax.jit(lambda x: PROBLEM.upper(x, solver(key, x, 0 * goal, goal), goal))
    with pytest.warns(dbo.BiasWarning, match="compresses"):
        found = H.forward(PROBLEM, solver).estimate(key, 0.05, 0 * goal, (), goal)[0]
    assert float(found) == pytest.approx(float(loss(0.051) - loss(0.049)) / 0.002, 1e-3)
