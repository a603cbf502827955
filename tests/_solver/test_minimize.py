"""`minimize`: its arguments, continuing a run, and each status."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.optimize

import dbojax as dbo
from tests._solver.calls import (
    SOBA,
    SOLVERS,
    TARGETS,
    ZERO,
    assert_equal,
    lower,
    minimize,
    raising,
    upper,
)

ONE_LEVEL = functools.partial(dbo.algorithms.single_level, optimizer=0.1)


def test_the_solution_is_found_and_a_second_call_compiles_nothing(caplog):
    minimize()
    with jax.log_compiles():
        result = minimize()
    assert "Compiling" not in caplog.text
    np.testing.assert_allclose([result.x, result.y], [[1, 2], [1, 2]], atol=1e-3)
    assert result.loss == pytest.approx(2 * np.cosh(1))
    assert result.traffic.rounds >= result.history["rounds"][-1] > 0
    assert str(result).startswith(" status: success")
    assert minimize(x=np.array([1.0, 2.0])).success


def test_nothing_is_evaluated_outside_the_bounds():
    def inside(x, y, target):
        return lower(x, y, target) + jnp.where(x.max() > 1.5, jnp.nan, 0)

    result = minimize(g=inside, x=np.array([0.0, 9.0]), bounds=(None, 1.5))
    np.testing.assert_allclose(result.x, [1, 1.5], atol=1e-3)
    assert result.success
    assert "Active bounds: 1 of 2 in `x`. `x0` was clipped" in result.message


def test_bounds_of_scipy_work_and_its_pairs_warn():
    def g(x, y, target):
        return lower(jnp.stack(x), y, target)

    solve = functools.partial(
        dbo.minimize, dbo.Problem(upper, g), (1.0, 1.0), ZERO, TARGETS
    )
    assert solve(bounds=scipy.optimize.Bounds([3, 0], [4, 1])).x == (3, 1)
    assert solve(bounds=((0, 0), (0.5, 1))).x == (0.5, 1)
    pairs = (0, None), (0, None)
    method = dbo.algorithms.ef_soba_plus(dbo.Problem(upper, g), 5, bounds=pairs)
    message = r"`bounds`.*`x\[0\]` would lie in \(0, 0\)"
    with pytest.raises(ValueError, match=message):
        solve(bounds=pairs)
    with pytest.raises(ValueError, match=message):
        method.init(*dbo.replicate(((1.0, 1.0), ZERO), 2))
    assert solve(bounds=jax.tree.map(np.asarray, pairs)).x[0] == 0


def test_no_data_are_one_node():
    def f(x, y, batch):
        assert batch is None
        return upper(x, y, 1.0)

    np.testing.assert_allclose(minimize(f, data=None).x, 1, atol=1e-3)


@pytest.mark.parametrize("solver", SOLVERS)
def test_the_lower_objective_may_have_a_custom_vjp(solver):
    square = jax.custom_vjp(lambda a: a**2)
    square.defvjp(lambda a: (square(a), a), lambda a, g: (2 * a * g,))
    result = minimize(g=lambda x, y, b: square(y - x).sum(), **SOLVERS[solver])
    assert result.success
    np.testing.assert_allclose(result.x, [1, 2], atol=1e-3)


@pytest.mark.parametrize("transform", [jax.jit, jax.vmap, jax.grad])
def test_a_transformed_call_names_what_to_use(transform):
    for solve in (
        lambda a: minimize(data=a.sum() * jnp.eye(2)),
        lambda a: minimize(lambda *args: a.sum() * upper(*args)),
    ):
        with pytest.raises(ValueError, match=r"`minimize`.*scan.*implicit_diff"):
            transform(solve)(jnp.ones(2))


def test_a_failure_warns():
    with pytest.warns(UserWarning, match="budget spent.*resume=result"):
        dbo.minimize(dbo.Problem(upper, lower), ZERO, ZERO, TARGETS, max_rounds=6)


def test_newton_continues_as_if_undisturbed(tmp_path):
    whole = minimize()
    stops = [raising(error, 2) for error in (dbo.Stop, KeyboardInterrupt)]
    parts = [minimize(max_rounds=6), *(minimize(callbacks=each) for each in stops)]
    assert [part.status for part in parts] == ["budget spent"] * 2 + ["unchecked"]
    for part in parts:
        assert_equal(minimize(resume=part), whole)
    with pytest.raises(SystemExit):
        minimize(checkpoint=tmp_path, callbacks=raising(SystemExit, 3))
    assert_equal(minimize(checkpoint=tmp_path), whole)
    with pytest.raises(ValueError, match=r"other data.*resume=False"):
        minimize(checkpoint=tmp_path, data=TARGETS + 1)
    for options in ({"checkpoint": tmp_path, "resume": False}, {"resume": whole}):
        result = minimize(data=TARGETS + 1, **options)
        assert result.success
        np.testing.assert_allclose(result.x, [2, 3], atol=1e-3)
    with pytest.raises(ValueError, match="of the same"):
        minimize(resume=whole, bounds=(0, 1))


def test_another_method_runs_and_continues(tmp_path):
    run = functools.partial(minimize, method=SOBA, steps=150)
    whole = run()
    assert whole.success
    assert whole.traffic.rounds == 2 * 150
    np.testing.assert_allclose(whole.x, [1, 2], atol=0.02)
    assert_equal(run(resume=run(callbacks=raising(KeyboardInterrupt, 50))), whole)
    with pytest.raises(SystemExit):
        run(checkpoint=tmp_path, callbacks=raising(SystemExit, 100))
    assert_equal(run(checkpoint=tmp_path), whole)
    assert run(steps=5).status == "budget spent"
    assert run(method=functools.partial(SOBA, lower_step=9.0)).status == "not finite"


@pytest.mark.parametrize("options", [{}, {"method": SOBA, "steps": 150}])
def test_a_mesh_gives_the_result_of_one_device(options):
    result = minimize(data=dbo.place(TARGETS, dbo.mesh(2)), **options)
    assert result.success
    np.testing.assert_allclose(result.x, minimize(**options).x, rtol=1e-6)


FAILURES = {
    "unbounded": ("lower level", {"f": lower, "g": lambda x, y, b: (x - 1) @ y}),
    "singular": ("lower level", {"g": lambda x, y, b: (y[0] - x[0]) ** 2}),
    "not smooth": (
        "lower level",
        {"g": lambda x, y, b: lower(x, y, b) + 9 * abs(y).sum(), "y": ZERO + 1},
    ),
    "`problem.upper` or its gradient is not finite at node 1": (
        "not finite",
        {"f": lambda x, y, b: upper(x, y, b) + jnp.log(1 - b[0])},
    ),
    "where F would fall, `problem.lower`": (
        "not finite",
        {"g": lambda x, y, b: lower(x, y, b) + jnp.where(x[1] > 1, jnp.nan, 0)},
    ),
    "`x` has reached": ("no minimum", {"f": lambda x, y, b: -y.sum()}),
    "kink": ("stalled", {"f": lambda x, y, b: abs(y - 0.7).sum()}),
}


@pytest.mark.parametrize("solver", SOLVERS)
@pytest.mark.parametrize("cause", FAILURES)
def test_a_failure_has_its_status_and_cause(cause, solver):
    status, options = FAILURES[cause]
    with jax.enable_x64(False):
        result = minimize(**SOLVERS[solver], **options)
    assert result.status == status, result.message
    assert cause in result.message


def test_a_tiny_leaf_that_starts_at_zero_is_not_thrown_onto_a_plateau():
    def f(x, y, target):  # F is flat beyond x = 0.01, and least at 0.001
        return jnp.sum((jnp.tanh(1e3 * y) - np.tanh(1)) ** 2)

    with jax.enable_x64(False):
        np.testing.assert_allclose(minimize(f).x, 1e-3, rtol=0.02)


def test_scales_change_no_status():
    data = np.array([[0.0, 1.0, 1, 1, 1], [2.0, 3.0, 1, 1, 1]])

    def f(x, y, b):
        return b[2] * upper(x, y, b[:2])

    def g(x, y, b):
        return b[3] * lower(jnp.array([x["a"] / b[4], x["b"]]), y, b)

    for scales in np.concatenate([np.diag([6, 6, 3]), -np.diag([6, 6, 3])]):
        data[:, 2:] = 10.0**scales
        x = {"a": 0.1 * data[0, 4], "b": 0.1}
        with jax.enable_x64(False):
            run = functools.partial(minimize, f, g, x, data=data)
            assert run().success
            assert run(max_rounds=6).status == "budget spent"


def test_budgets_of_the_lower_level_and_of_the_check():
    assert "lower level used the budget" in minimize(y=ZERO + 1, max_rounds=1).message
    for rounds in (0, 2):
        result = minimize(check_rounds=rounds)
        assert (result.status, result.check_traffic.rounds) == ("unchecked", rounds)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"bounds": (1, 0)}, "allow no value"),
        ({"bounds": [(0, 1), (0, 1)]}, "must be a tuple"),
        ({"bounds": (np.zeros(3), None)}, "like x"),
        ({"batch_size": 2}, "`batch_size` cannot be used"),
        ({"method": SOBA, "steps": 9, "bounds": (0, 1)}, "`bounds` cannot be used"),
        ({"method": SOBA}, "`steps` must be"),
        ({"method": ONE_LEVEL, "steps": 9}, "dbo.run"),
        ({"method": SOBA, "steps": 9, "personal": True}, "one y for all nodes"),
        ({"bounds": scipy.optimize.Bounds(np.zeros(3))}, "1 or 2 entries, got 3"),
        ({"method": dbo.algorithms.c2dfb_plus, "steps": 9}, "missing .* 'graph'"),
        ({"x": ZERO + np.nan}, "must be finite"),
    ],
)
def test_bad_arguments_are_refused(options, message):
    with pytest.raises(ValueError, match=message):
        minimize(**options)


def test_optimality_stays_within_traced_bounds():
    problem, x = dbo.Problem(upper, lower), jnp.array([1.0, 0.5])

    @jax.jit
    def gain(high):
        return dbo.optimality(problem, x, x, TARGETS, bounds=(None, high)).gain

    expected = np.cosh(1) * (np.cosh(1.5) - np.cosh(1))
    assert gain(jnp.array([9.0, 1.0])) == pytest.approx(expected, rel=1e-3)
    assert gain(jnp.array([9.0, 0.5])) == pytest.approx(0, abs=1e-9)
