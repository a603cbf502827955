"""Differences of a solver on the host: their steps, their bounds, and their calls."""

import os
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo

H, KEY = dbo.hypergradients, jax.random.key(0)
SUM, BASIS = dbo.Problem(lambda x, y, batch: y.sum()), H.directions.orthogonal
WAYS = {
    "tangents": lambda solver: H.forward_gradient(SUM, solver, 2, law=BASIS),
    "values": lambda solver: H.zeroth_order(SUM, solver, 2, law=BASIS),
    "central": lambda solver: H.zeroth_order(SUM, solver, 2, central=True, law=BASIS),
}


def estimator(hyper):
    estimate = jax.jit(lambda x, batch: hyper.estimate(KEY, x, x, (), batch)[::3])
    return lambda x, batch=0: jax.device_get(estimate(np.float32(x), np.float32(batch)))


def derivative(solver):
    def along(x, v):
        return jax.jvp(lambda x: solver(KEY, x, x, None), (x,), (v,))[1]

    jitted = jax.jit(along)
    return lambda x, v=1: float(jitted(np.float32(x), np.float32(v)))


@pytest.mark.parametrize("way", WAYS)
def test_the_default_step_suits_any_size_of_x(way):
    seen = []
    solver = H.black_box(lambda x, scale: seen.append(x) or 1 / (1 + x / scale))
    estimate = estimator(WAYS[way](solver))
    cases = [([s, 2 * s], [s, s]) for s in (1e-9, 1e-3, 0.06, 1, 30, 1e6)]
    cases += [(x, x) for x in ([1e-3, 1], [1e-3, -2], [1e-3, 1e3])]
    cases += [(x, [1, 1]) for x in ([0, 0], [1e-9, 1], [1e-4, 1e-4])]
    for x, scale in np.array([*cases, ([0, 0], [1e-3, 1e-3])]):
        seen.clear()
        (found, info), true = estimate(x, scale), -scale / (scale + x) ** 2
        assert np.linalg.norm(found - true) < 0.05 * np.linalg.norm(true), x
        assert info.ok == (way == "tangents" or x[1] != 1e3), x
        assert x.min() <= 0 or np.min(seen) > 0
        assert way == "tangents" or info.cost.solves == len(seen)


@pytest.mark.parametrize("way", WAYS)
def test_the_default_step_follows_a_pole_and_a_ripple(way):
    seen = []

    def fit(x, is_pole):
        seen.append(x)
        with np.errstate(divide="ignore"):
            return 1 / (1 - x) if is_pole else x + np.sin(x)

    estimate = estimator(WAYS[way](H.black_box(fit)))
    for x, is_pole in (0.9, 1), (0.99, 1), (0.999, 1), (100, 0), (300, 0):
        seen.clear()
        found, info = estimate([x, x], is_pole)
        true = (1 - x) ** -2 if is_pole else 1 + np.cos(x)
        np.testing.assert_allclose(found, true, 0.1, err_msg=x)
        assert info.ok, x
        assert way == "tangents" or info.cost.solves == len(seen)
    seen.clear()
    estimate([1, 1], 0)
    assert len(seen) == (5 if way == "central" else 3)  # no trials


@pytest.mark.parametrize("way", WAYS)
def test_rounding_does_not_widen_the_bounds(way):
    seen = []
    solver = H.black_box(lambda x, b: seen.append(x) or x, bounds=(0.7, 1.1))
    found, info = estimator(WAYS[way](solver))([0.7, 1.1])  # both round outward
    np.testing.assert_allclose(found, 1, 1e-3)
    assert info.ok
    assert 0.7 <= float(np.min(seen)) < float(np.max(seen)) <= 1.1


def test_the_default_is_linear_in_the_tangent_and_a_given_step_is_kept():
    default = derivative(H.black_box(lambda x, batch: np.sin(x)))
    for x in 0.5, 1000:
        found = [default(x, v) / v for v in (1e-9, 1, -1e6)]
        np.testing.assert_allclose(found, np.cos(x), 0.05)
    assert default(1, 0) == 0
    given = derivative(H.black_box(lambda x, batch: x**2, 0.5))
    assert given(1, 4) == (3**2 - 1) / 0.5
    with pytest.warns(UserWarning, match="`step`"):
        given(1e9)


def test_a_small_x_in_half_precision():
    ridge = H.black_box(lambda x, batch: 1e-3 / (1e-3 + np.float32(x)))
    x = jnp.bfloat16(1e-3)
    found = jax.jit(jax.jacfwd(lambda x: ridge(KEY, x, x, None)))(x)
    assert float(found) == pytest.approx(-250, 0.2)


def test_a_jump_is_reported_and_a_little_noise_is_not():
    jump = H.black_box(lambda x, batch: 2.0 + (x != np.float32(1e-3)))
    with pytest.warns(UserWarning, match="`step`"):
        derivative(jump)(1e-3)
    assert not estimator(WAYS["values"](jump))([1e-3, 1e-3])[1].ok
    rounded = H.black_box(lambda x, batch: 1 + 1e-5 * x)
    with pytest.warns(UserWarning, match="lost in rounding"):
        derivative(rounded)(1)
    rng = np.random.default_rng(0)
    noisy = derivative(H.black_box(lambda x, batch: 1 + x + 3e-5 * rng.normal()))
    np.testing.assert_allclose([noisy(x) for x in (0, 1e-7, -1e-3)], 1, 0.05)


@pytest.mark.parametrize("way", WAYS)
def test_the_solver_is_called_within_the_bounds(way):
    seen = []

    @jax.jit
    def estimate(x, *bounds):
        solver = H.black_box(lambda x, b: seen.append(x) or np.exp(x), bounds=bounds)
        return WAYS[way](solver).estimate(KEY, x, x, (), None)[0]

    for x, low, high in np.float32(
        [
            ([1, 1], [0.1, 0.1], [1, 1]),
            ([0, 1], [0, 0], [1, 1]),
            ([-1, 2], [0, 0], [1, 1]),
            ([1, 1], [0.999, 0], [1.002, 2]),
            ([1, 1], [1, 0], [1, 2]),
        ]
    ):
        seen.clear()
        true = np.exp(x.clip(low, high)) * (low < high)
        np.testing.assert_allclose(estimate(x, low, high), true, 0.04, 0.03)
        np.testing.assert_array_equal(np.clip(seen, low, high), seen)


def test_a_failure_at_a_shifted_x_names_the_bounds():
    def solve(key, x, y, batch):
        if x.max() > 1:
            raise ValueError("l1_ratio")
        return x

    solver = H.black_box(lambda x, batch: solve(None, x, x, batch))
    for hyper in H.forward(SUM, solver), H.zeroth_order(SUM, solve, step=0.1):
        with pytest.raises(Exception, match=r"(?s)l1_ratio.*`bounds`"):
            estimator(hyper)(1)
    bounded = estimator(H.zeroth_order(SUM, solve, step=0.1, bounds=(None, 1)))
    assert bounded(1)[0] == pytest.approx(1, 1e-4)
    assert [bounded(x)[1].ok for x in (1, 2)] == [True, False]
    with pytest.warns(UserWarning, match="`bounds`"):
        derivative(H.black_box(lambda x, batch: np.nan if x > 1 else x))(1)


@pytest.mark.parametrize("step", [None, 1e-3])
def test_features_that_depend_on_x_have_a_derivative(step):
    def fit(x, batch):
        a = batch["features"]
        a **= 2  # in place, which must not reach the next fit
        return x * np.nansum(a) * batch["count"] * batch["half"]

    def solver(key, x, y, a):
        others = {"count": 2, "half": jnp.bfloat16(0.5), "key": key, "no": a[:0] > 0}
        return H.black_box(fit, step)(key, x, y, {"features": x * a} | others)

    estimate = estimator(H.forward(SUM, solver))
    for unit in 1e-6, 1, 1e6:
        found, _ = estimate(2, unit * np.array([0, 1, -2, np.nan]))
        np.testing.assert_allclose(found, 3 * 2**2 * 5 * unit**2, 0.02)


def in_place(key, x, y, batch):
    y[...] = 3 * x
    return y


@pytest.mark.parametrize(
    "solve",
    [
        in_place,
        lambda key, x, y, batch: np.random.default_rng(key).normal() + 3 * x,
        lambda key, x, y, batch: key[1] % 2 + 3 * x,
    ],
)
def test_a_solver_that_rejects_tracers_runs_on_the_host(solve):
    assert estimator(H.zeroth_order(SUM, solve, 1, 0.1))(2)[0] == pytest.approx(3, 1e-3)


def test_a_checkpoint_notices_an_edited_solver(tmp_path):
    def tuned(factor, steps, checkpoint=tmp_path):
        solver = H.black_box(lambda x, batch: factor * x)
        method = dbo.algorithms.fg2u(SUM, upper_step=0.1, inner=solver, directions=1)
        given = KEY, method.init(*jnp.zeros((2, 2))), jnp.zeros(2), steps
        return dbo.run(method, *given, checkpoint=checkpoint, donate=True)[0].x[0]

    assert tuned(2, 3) == tuned(2, 3) == pytest.approx(-0.6)
    with pytest.warns(UserWarning, match="outside JAX has changed.*stored result"):
        tuned(-2, 3)
    with pytest.warns(UserWarning, match="outside JAX has changed.*continues"):
        assert tuned(-2, 4) == pytest.approx(-0.4)


ON_A_MESH = """
import jax, jax.numpy as jnp, dbojax as dbo
problem = dbo.Problem(lambda x, y, rows: (y - 2) ** 2)
solver = dbo.hypergradients.black_box(lambda x, rows: x + rows[0, 0])
with jax.enable_x64(True):
    x, rows = dbo.place((jnp.zeros(4), jnp.ones((4, 5000, 20))), dbo.mesh(4))
    method = dbo.algorithms.fg2u(problem, upper_step=0.2, inner=solver, directions=1)
    state, _ = dbo.run(method, jax.random.key(0), method.init(x, x), rows, 60)
    assert abs(state.x - 1).max() < 1e-10
"""


def test_large_batches_on_as_many_devices_as_threads_in_a_float64_context():
    env = os.environ | {"PJRT_NPROC": "4", "JAX_NUM_CPU_DEVICES": "4"}
    subprocess.run([sys.executable, "-c", ON_A_MESH], env=env, check=True, timeout=200)
