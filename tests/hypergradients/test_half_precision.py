"""Differences are judged by the coarsest dtype in which a model computes."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._tracing import rules

pytestmark = pytest.mark.usefixtures("float32")
H, KEY = dbo.hypergradients, jax.random.key(0)
X, Y = np.float32([1.1, 0.9]), np.float32([3.0, 4.0])


def half(v):
    return v.astype("bfloat16").astype("float32")


def problem(cast):
    return dbo.Problem(
        lambda x, y, b: jnp.sum(y**2) / 2,
        lambda x, y, b: jnp.sum((cast(y) - 3 * x) ** 2) / 2,
    )


def estimate(hyper):
    return jax.jit(hyper.estimate)(KEY, X, Y, hyper.init(X, Y), None)[::3]


ESTIMATORS = {
    "darts": lambda p: H.darts(p, 0.5, epsilon=0.02),
    "penalty": lambda p: H.penalty(p, 300.0, optax.sgd(0.5), 40),
    "zeroth_order": lambda p: H.zeroth_order(
        p, H.descent(p, optax.sgd(0.5), 9), 1, step=1e-3
    ),
}


@pytest.mark.parametrize("name", ESTIMATORS)
def test_a_difference_that_bfloat16_rounds_away_is_not_ok(name):
    assert estimate(ESTIMATORS[name](problem(lambda y: y)))[1].ok
    assert not estimate(ESTIMATORS[name](problem(half)))[1].ok


@pytest.mark.parametrize("solver", ["traced", "black_box"])
def test_the_default_step_is_large_enough_for_half_precision(solver):
    total, law = dbo.Problem(lambda x, y, b: y.sum()), H.directions.orthogonal
    if solver == "traced":
        hyper = H.zeroth_order(total, lambda key, x, y, b: half(x + 4), 2, law=law)
    else:
        fit = H.black_box(lambda x, b: (x + 4).astype(jnp.bfloat16))
        hyper = H.forward(total, fit)
    with warnings.catch_warnings(action="ignore"):  # few digits remain
        np.testing.assert_allclose(estimate(hyper)[0], 1, atol=0.35)


@jax.custom_vjp
def custom(v):
    return half(v)


custom.defvjp(lambda v: (half(v), None), lambda _, bar: (bar,))


def looped(step):
    return lambda v: jax.lax.while_loop(lambda v: v.sum() < 9, step, v)


def frozen(v):
    return v + half(jnp.cos(Y))


COARSE = {
    "in jit": jax.jit(half),
    "in a loop": looped(half),
    "in a branch": lambda v: jax.lax.cond(v[0] > 0, half, frozen, v),
    "in checkpoint": jax.checkpoint(half),
    "in a custom_vjp": custom,
    "in a custom_jvp": lambda v: jax.nn.relu(v.astype("bfloat16")).astype(v.dtype),
}
FINE = {
    "frozen features": jax.jit(frozen),
    "in a scan": lambda v: jax.lax.scan(lambda v, a: (v + half(a), ()), v, Y)[0],
    "beside a callback": lambda v: frozen(H.black_box(min)(KEY, v, v, None)),
}


@pytest.mark.parametrize("name", COARSE | FINE)
def test_only_values_that_depend_on_the_variable_count(name):
    wanted = jnp.finfo("bfloat16" if name in COARSE else "float32").eps
    assert rules.coarsest((COARSE | FINE)[name], X) == float(wanted)


def test_minimize_names_half_precision():
    with pytest.warns(UserWarning, match="computes in bfloat16"):
        assert dbo.minimize(problem(half), X, Y).status == "lower level"
