"""Implicit hypergradients against closed forms, and where there is none."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from tests.helpers import toys

hg = dbo.hypergradients
KEY = jax.random.key(0)


def one_node():
    """The mean of the task's nodes as one problem, on a dict and a tuple."""
    task = toys.task()
    a, b, c = (np.asarray(leaf).mean(0) for leaf in task.batch.lower)
    target = np.asarray(task.batch.upper).mean(0)

    def flat(x, y):
        return jnp.concatenate([x["a"], x["b"]]), jnp.concatenate(y)

    def upper(x, y, batch):
        x, y = flat(x, y)
        return 0.5 * jnp.sum((y - target) ** 2) + 0.05 * jnp.sum(x**2)

    def lower(x, y, batch):
        x, y = flat(x, y)
        return 0.5 * y @ (a @ y) - y @ (b @ x + c)

    x = {"a": jnp.ones(1), "b": jnp.array([0.5, -2.0])}
    flat_x = np.array([1.0, 0.5, -2.0])
    solution = np.linalg.solve(a, b @ flat_x + c)
    exact = np.asarray(task.exact.hypergradient(flat_x))
    y = jnp.asarray(solution[:2]), jnp.asarray(solution[2:])
    return dbo.Problem(upper, lower), x, y, exact, (a, b, flat_x, solution - target)


def test_estimates_of_a_quadratic_are_its_closed_forms():
    problem, x, y, exact, (a, b, flat_x, f_y) = one_node()
    step = 1.0 / float(np.linalg.norm(a, 2))
    inner = hg.descent(problem, optax.sgd(step), 2000)
    near = jax.tree.map(lambda a: a + 1e-7, y)
    makers = {
        "cg": hg.cg(problem, tol=1e-11),
        "dense": hg.dense(problem),
        "inner": hg.implicit(problem, inner=inner),
        "series": hg.neumann(problem, 9, step),
        "first term": hg.neumann(problem, 0, 0.3),
        "hessian free": hg.hessian_free(problem, 0.3),
    }
    warm = hg.cg(problem, tol=1e-6, warm_start=True)

    @jax.jit
    def run(x, y):
        found = {}
        for name, hyper in makers.items():
            start = jax.tree.map(lambda a: a * (name != "inner"), y)  # noqa: B023
            found[name] = hyper.estimate(KEY, x, start, (), None)
        cold = warm.estimate(KEY, x, y, warm.init(x, y), None)
        again = warm.estimate(KEY, x, near, cold[2], None)
        return found, cold, again, warm.estimate(KEY, x, near, again[2], None)

    found, *warmed = run(x, y)
    flat = {k: np.concatenate([g["a"], g["b"]]) for k, (g, *_) in found.items()}
    for name in ("cg", "dense", "inner"):
        np.testing.assert_allclose(flat[name], exact, rtol=0, atol=1e-10)
        info = found[name][3]
        assert info.ok
        assert info.residual < 1e-10
        assert info.error < 1e-10
        assert info.distance < 1e-10
    assert found["dense"][3].cost.products == 7
    rest = np.linalg.matrix_power(np.eye(5) - step * a, 10)
    z = np.linalg.solve(a, f_y - rest @ f_y)
    np.testing.assert_allclose(flat["series"], 0.1 * flat_x + b.T @ z, rtol=1e-10)
    np.testing.assert_allclose(flat["hessian free"], flat["first term"], rtol=1e-13)
    assert found["hessian free"][3].residual is None
    assert found["hessian free"][3].cost.products == 1
    # A warm start saves steps.
    cold, again, still = (int(info.cost.products) for *_, info in warmed)
    assert cold > again >= still
    np.testing.assert_allclose(warmed[1][0]["b"], exact[1:], atol=1e-5)


@pytest.mark.parametrize("last", [1, 3])
def test_truncated_unrolling_is_the_neumann_series_on_quadratics(last):
    problem, x, y, _, (a, *_) = one_node()
    step = 1.0 / float(np.linalg.norm(a, 2))
    inner = hg.descent(problem, optax.sgd(step), 4)
    truncated = hg.truncated(problem, inner, last)
    neumann = hg.neumann(problem, last - 1, step, inner)

    @jax.jit
    def both(y):
        return [each.estimate(KEY, x, y, (), None)[0] for each in (truncated, neumann)]

    one, other = both(jax.tree.map(jnp.ones_like, y))
    for name in x:
        np.testing.assert_allclose(one[name], other[name], rtol=1e-11, atol=1e-13)


def test_an_unfinished_y_is_reported():
    problem = dbo.Problem(
        lambda x, y, b: jnp.sum((y - 1) ** 2), lambda x, y, b: jnp.sum((y - x) ** 2)
    )
    y = jnp.array([2.0, 0.0])
    for hyper in (hg.implicit(problem), hg.cg(problem), hg.neumann(problem, 9)):
        info = hyper.estimate(KEY, jnp.array(3.0), y, (), None)[3]
        np.testing.assert_allclose(info.distance, 10**0.5 / 2, rtol=1e-6)


def test_gradients_by_rules_of_their_own_have_the_derivative_of_their_root():
    """The gradient is not that of any function, so its Jacobian is not symmetric."""
    bend = jnp.array([[2.0, 0.5], [-0.8, 1.0]])
    bent = jax.custom_vjp(lambda y: jnp.sum(y**2) / 2)
    bent.defvjp(lambda y: (bent(y), y), lambda y, g: (g * (bend @ y),))
    problem = dbo.Problem(
        lambda x, y, b: jnp.sum(y * jnp.array([1.0, 3.0])),
        lambda x, y, b: bent(y) - jnp.sum(x * y),
    )
    x = jnp.array([0.4, 2.0])
    y, expected = jnp.linalg.solve(bend, x), jnp.linalg.solve(bend.T, jnp.array([1, 3]))
    for hyper in (hg.implicit(problem), hg.cg(problem, 99), hg.neumann(problem, 99)):
        found, *_, info = hyper.estimate(KEY, x, y, (), None)
        np.testing.assert_allclose(found, expected, rtol=1e-2)
        assert info.ok
    oracle = dbo.oracles.neumann(problem, 60, 3.0)
    found = oracle.directions(KEY, x, y, jnp.zeros(()), (), None)[0][0]
    np.testing.assert_allclose(found, expected, rtol=1e-6)


def test_bad_problems_are_flagged_and_a_zero_gradient_gives_zero():
    # g = y'Dy / 2 - x y with y in R^2: D tells what the linear system is like.
    problem = dbo.Problem(
        lambda x, y, batch: 0.5 * jnp.sum((y - 1) ** 2),
        lambda x, y, batch: 0.5 * jnp.sum(batch * y**2) - x * jnp.sum(y),
    )
    curvatures = jnp.array([[1.0, -1.5], [1.0, 0.0], [1.0, np.nan], [1.0, 1.0]])
    flags = {  # indefinite, singular, nan, zero gradient
        hg.cg(problem): [True, True, True, False],
        hg.neumann(problem, 200, 0.5): [True, True, True, False],
        hg.dense(problem): [False, True, True, False],
    }
    diverging = hg.descent(problem, optax.sgd(1e3), 400)
    starts = jnp.array([[3.0, 2.5]] * 3 + [[1.0, 1.0]])
    x = jnp.array(1.0)

    @jax.jit
    @jax.vmap
    def run(curvature, y):
        found = [hyper.estimate(KEY, x, y, (), curvature) for hyper in flags]
        lost = hg.cg(problem, inner=diverging, warm_start=True)
        return found, lost.estimate(KEY, x, y, lost.init(x, y), curvature)

    found, (g, y, z, info) = run(curvatures, starts)
    for (grads, ends, _, told), flagged in zip(found, flags.values(), strict=True):
        assert jnp.isfinite(grads).all()
        np.testing.assert_array_equal(ends, starts)
        assert told.ok.tolist() == [not flag for flag in flagged]
        # Nobody calls a singular system solved.
        assert told.residual[1] > 0.1
        assert grads[3] == told.residual[3] == 0
    assert not info.ok[0]
    np.testing.assert_array_equal(y[0], starts[0])
    assert np.isfinite([g[0], *z[0]]).all()


def test_levels_see_their_own_samples_and_rounds_their_steps():
    problem = dbo.Problem(
        lambda x, y, t: 0.5 * (y - t) ** 2, lambda x, y, s: 0.5 * (y - s * x) ** 2
    )
    outer = dbo.Batch(upper=jnp.array(1.0), lower=jnp.array(3.0))
    samples = dbo.Batch(upper=jnp.zeros(2), lower=jnp.array([3.0, 5.0]))
    inner = hg.descent(problem, optax.sgd(1.0), 2)  # lands on s x
    hyper, args = hg.cg(problem, inner=inner), (jnp.array(2.0), jnp.array(0.0), ())
    g, y, *_ = jax.jit(hyper.estimate)(KEY, *args, dbo.InnerBatches(outer, samples))
    assert y == 10.0
    np.testing.assert_allclose(g, (10.0 - 1.0) * 3.0)


def test_only_linear_solvers_are_taken():
    with pytest.raises(TypeError, match="`solver` must be a LinearSolver"):
        hg.implicit(None, lambda matvec, b: b)
    with pytest.raises(ValueError, match="`scale` must be > 0"):
        hg.hessian_free(None, -1.0)
