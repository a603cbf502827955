"""The verdict of `minimize` is true, says what was measured, and its advice helps."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from benchmarks.problems.case import squared
from dbojax._solver import _linear, _lower
from dbojax.base import Variables
from tests._solver.calls import SOBA, SOLVERS, TARGETS, ZERO, lower, minimize, upper

TIMES = np.linspace(0, 10, 10)
# f as a function of y = x, whose least value is 0; x0; the bounds
STARTS = {
    "bad": (lambda y: jnp.exp(y[0] * TIMES) - np.exp(0.2 * TIMES), ZERO + 2, None),
    "tiny bound": (lambda y: 3 / (1 + y) - 1, ZERO, (1e-10, None)),
    "maximum": (lambda y: 3 / (1 + y**2) - 1, ZERO, None),
    "saddle": (lambda y: y.prod() - 1, ZERO, None),
    "tiny saddle": (lambda y: y.prod() - 1, np.array([1e-9, -1e-9]), None),
    "plateau": (lambda y: jnp.exp(y) - 2, np.array([1.0, -1e3]), None),
}


@pytest.fixture(autouse=True)
def _in_float32():
    with jax.enable_x64(False):
        yield


def jumping_to(x):
    """Return the options of a method that ends at y = x."""

    def step(key, state, batch):
        return Variables(*dbo.replicate((jnp.array(x), jnp.array(x)), 2)), {}

    return {"method": lambda _: dbo.Algorithm(Variables, step), "steps": 1}


@pytest.mark.parametrize("name", STARTS)
def test_a_hard_start_is_no_success_and_newtons_method_leaves_it(name):
    errors, x0, bounds = STARTS[name]
    run = functools.partial(minimize, lambda x, y, b: jnp.sum(errors(y) ** 2))
    result = run(x=x0, bounds=bounds)
    assert result.success
    assert result.loss < 1e-4
    np.testing.assert_array_equal(run(x=x0, bounds=bounds, check_rounds=0).x, result.x)
    x0 = x0 + 1e-10 * bool(bounds)
    stuck = run(x=x0, **jumping_to(x0 - 0.65 * (name == "bad")))
    assert stuck.status == "budget spent"


def test_a_bad_start_does_not_excuse_the_floor_of_a_narrow_valley():
    def rosenbrock(x, y, batch):
        return 100 * (y[1] - y[0] ** 2) ** 2 + (1 - y[0]) ** 2

    np.testing.assert_allclose(minimize(rosenbrock, x=ZERO + 100).x, 1, atol=0.01)
    assert not minimize(rosenbrock, x=ZERO + 1e3, **jumping_to([30.0, 900.0])).success


def test_a_start_next_to_the_solution_succeeds_but_an_offset_excuses_nothing():
    near = np.array([1.0, 2.01])
    assert minimize(x=near, **jumping_to(near - 1e-4)).success
    far = minimize(lambda *a: 1e4 + upper(*a), x=near + 0.5, **jumping_to(near + 0.49))
    assert far.status == "budget spent"


@pytest.mark.parametrize("solver", ["products", "personal"])
def test_a_saddle_of_a_large_y_is_found_and_a_random_start_leaves_it(solver):
    rng = np.random.default_rng(1)
    table = rng.normal(size=(50, 3)) @ rng.normal(size=(3, 50))
    data = dbo.Batch(*(table + 0.3 * rng.normal(size=(2, 2, 50, 50))))

    def f(x, y, table):
        return jnp.mean((y[0] @ y[1].T - table) ** 2)

    def g(x, y, table):
        return f(x, y, table) + jnp.exp(x) * jnp.mean(y**2)

    run = functools.partial(minimize, f, g, -3.0, data=data, **SOLVERS[solver])
    result = run(np.zeros((2, 50, 3)))
    assert result.status == "lower level"
    assert re.search("saddle point in y.*at random", result.message)
    assert run(rng.normal(size=(2, 50, 3)), check_rounds=0).loss < result.loss / 10


def test_the_advised_smoothing_solves_the_lasso():
    rng = np.random.default_rng(3)
    a = rng.normal(size=(2, 3, 20, 25))
    b = a[..., :3].sum(-1) + rng.normal(size=(2, 3, 20))

    def run(size):
        def g(x, y, batch):
            return squared(x, y, batch) + jnp.exp(x) * size(y).sum()

        return minimize(
            squared, g, 0.0, np.zeros(25), dbo.Batch(*zip(a, b, strict=True))
        )

    kinked, smooth = run(abs), run(lambda y: jnp.sqrt(y**2 + 1e-6))
    assert "`jnp.sqrt(y**2 + 1e-6)`" in kinked.message
    assert smooth.success
    assert smooth.loss < kinked.loss / 2


def relu_loss(x, y, batch):
    return jnp.mean((jax.nn.relu(batch[0] @ y[1:]) @ y[0] - batch[1]) ** 2)


def test_the_advised_method_adapts_a_personal_relu_network():
    rng = np.random.default_rng(0)
    a, x0 = rng.normal(size=(2, 4, 30, 3)), rng.normal(size=(4, 8)) / 2
    data = dbo.Batch(*zip(a, abs(a[..., 0]) + a[..., 1], strict=True))

    def g(x, y, d):
        return relu_loss(x, y, d) + jnp.sum((y - x) ** 2)

    run = functools.partial(minimize, relu_loss, g, x0, x0, data, personal=True)
    first = run()
    assert "fg2u_plus" in first.message
    method = functools.partial(dbo.algorithms.fg2u_plus, upper_step=0.1, lower_step=0.1)
    assert run(method=method, steps=50, check_rounds=0).loss < first.loss / 2


def test_given_steps_do_not_warn_and_more_are_advised_only_if_they_help():
    run = functools.partial(
        dbo.minimize, dbo.Problem(upper, lower), ZERO, ZERO, TARGETS
    )
    short = run(method=SOBA, steps=5)
    assert (short.status, short.success) == ("budget spent", False)
    assert short.message.endswith("run it with more `steps`.")
    assert run(method=SOBA, steps=10, resume=short).loss < short.loss
    frozen = functools.partial(SOBA, upper_step=lambda t: 0.05 * (t < 5))
    assert "more `steps`" not in run(method=frozen, steps=50).message


def test_a_check_that_runs_out_reports_its_measurements():
    whole = minimize()
    short = minimize(check_rounds=whole.check_traffic.rounds - 1)
    assert short.status == "unchecked"
    assert re.search(
        r"F is 3.086\d+, and was .* at the start. The check", short.message
    )


def test_x_is_checked_although_the_lower_level_fails_at_the_start():
    def g(x, y, target):
        return lower(x, y, target) / x.sum()

    result = minimize(g=g, **jumping_to([1.0, 2.0]))
    assert result.success
    assert "at the start, the lower level could not be solved" in result.message


def test_on_a_graph_the_check_counts_no_server():
    def counted(traffic):
        def step(key, state, batch):
            return state, {"traffic": traffic}

        return minimize(
            method=lambda _: dbo.Algorithm(Variables, step), steps=1
        ).check_traffic

    graph, star = counted(dbo.Traffic(8, 16, 1)), counted(dbo.Traffic(8, 32, 2, 8))
    assert star.total == 2 * (star.message + star.down)
    assert (graph.total, graph.down) == (star.total / 2, 0)  # one link, not two


def test_rounding_in_a_saturated_softmax_is_no_saddle():
    rng = np.random.default_rng(0)
    y = jnp.asarray(rng.normal(size=(200, 6)) + np.eye(6)[:1] * 17)
    slope = jax.grad(lambda y: -jax.nn.log_softmax(y)[:, 0].sum())
    p = np.asarray(jax.nn.softmax(y), float)
    p[:, 0] = p[:, 1:].sum(1)  # the diagonal of the Hessian

    def least(shift):
        def product(v):
            image = jax.jvp(slope, (y,), (jnp.asarray(v).reshape(y.shape),))[1]
            return np.ravel(image) - shift * p.ravel() * v

        return _linear.least_curvature(product, p.ravel() ** -0.5, _lower.SADDLE)

    assert least(0.5) < _lower.SADDLE < least(0)
