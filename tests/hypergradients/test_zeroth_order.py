"""Estimators from values of the upper objective alone."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.hypergradients import descent, directions

h = dbo.hypergradients
N = 6
X, Y = jnp.linspace(-1.0, 1.0, N), jnp.zeros(N)


def test_quotients_approach_slopes_at_their_order(key):
    problem = dbo.Problem(
        lambda x, y, b: jnp.sum(jnp.sin(3 * y)) + jnp.sum(x**3),
        lambda x, y, b: jnp.sum((y - jnp.exp(x)) ** 2) / 2,
    )
    inner = descent(problem, optax.sgd(0.3), 3)

    @jax.jit
    @jax.vmap
    def run(step):
        exact = h.forward_gradient(problem, inner, 4, 4, directions.gaussian)
        ways = [
            h.zeroth_order(problem, inner, 4, step, way, directions.gaussian, chunk=2)
            for way in (False, True)
        ]
        return [hyper.estimate(key, X, Y, (), None) for hyper in (exact, *ways)]

    exact, *ways = run(jnp.array([1e-2, 1e-3]))
    for order, (found, y, _, info) in enumerate(ways, 1):
        errors = np.linalg.norm(found - exact[0], axis=1)
        assert abs(np.log10(errors[0] / errors[1]) - order) < 0.1
        np.testing.assert_allclose(y, exact[1], rtol=1e-14)
        np.testing.assert_allclose(info.value, exact[3].value)
        np.testing.assert_allclose(info.variance[1], exact[3].variance[1], rtol=0.05)


def test_runs_share_their_noise_and_are_counted_on_trees(key):
    """Noise of the solver, a thousand times as large as the step, cancels."""

    def solve(key, x, y, batch):
        noise = 0.1 * jax.random.normal(key, (3,))
        return {"u": x["a"] * x["b"] + noise, "v": x["b"]}

    problem = dbo.Problem(lambda x, y, b: jnp.sum(y["u"]) + y["v"], None)
    x = {"a": jnp.arange(3.0), "b": jnp.array(2.0)}
    y = {"u": jnp.zeros(3), "v": jnp.array(0.0)}
    for way, solves in ((False, 5), (True, 9)):
        hyper = h.zeroth_order(problem, solve, 4, 1e-4, way, directions.orthogonal, 2)
        found, _, _, info = jax.jit(hyper.estimate)(key, x, y, (), None)
        np.testing.assert_allclose(found["a"], 2 * jnp.ones(3), rtol=1e-3)
        np.testing.assert_allclose(found["b"], 1 + 3.0, rtol=1e-3)
        assert int(info.cost.solves) == hyper.calls.solves == solves
        assert int(info.cost.tangents) == 0


def test_long_steps_and_stopped_solvers_are_flagged(key):
    f = dbo.Problem(lambda x, y, b: jnp.exp(y).sum(), lambda x, y, b: (y * x**2).sum())
    stopped = jax.lax.stop_gradient

    def solve(key, x, y, batch):
        return jnp.tanh(x)

    for x in (jnp.zeros(3), jnp.ones(3)):
        for good, bad in (
            (h.zeroth_order(f, solve, step=1e-3), h.zeroth_order(f, solve, step=1.0)),
            (h.darts(f, 0.1, 1e-3), h.darts(f, 0.1, 3.0)),
            (
                h.forward_gradient(f, solve),
                h.forward_gradient(f, lambda *args: stopped(solve(*args))),
            ),
        ):
            found = [m.estimate(key, x, x, (), None)[3].ok for m in (good, bad)]
            assert found == [True, False]


def test_bad_settings():
    with pytest.raises(ValueError, match="`step` must be > 0"):
        h.zeroth_order(None, None, step=0.0)
    with pytest.raises(
        ValueError, match=r"`directions` must be a positive integer .* 1.5"
    ):
        h.zeroth_order(None, None, 1.5)


@pytest.mark.parametrize(
    ("of_x", "of_loss", "step"),
    [
        ("float64", "float64", 1e-4),
        ("float32", "float32", 1e-2),
        ("float64", "float32", 1e-2),
        ("bfloat16", "bfloat16", 0.1),
    ],
)
def test_the_default_step_suits_the_least_precise_dtype(of_x, of_loss, step):
    """At its minimum, the difference quotient of a square is the step itself."""
    problem = dbo.Problem(*[lambda x, y, batch: (y**2).astype(of_loss)] * 2)
    hyper = h.zeroth_order(problem, lambda key, x, y, batch: x, 1)
    x = jnp.zeros((), of_x)
    quotient = jax.jit(hyper.estimate)(jax.random.key(0), x, x, (), None)[0]
    assert abs(float(quotient)) == pytest.approx(step, rel=0.02)
