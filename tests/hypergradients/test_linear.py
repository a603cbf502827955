"""Linear solvers against NumPy, and what they report where there is no solution."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from dbojax.hypergradients import linear

RNG = np.random.default_rng(3)
SQUARE = RNG.normal(size=(5, 5))
POSITIVE = SQUARE @ SQUARE.T + np.eye(5)
RIGHT = RNG.normal(size=5)
STEP = 1.0 / np.linalg.norm(POSITIVE, 2)
MATRICES = {
    "positive": POSITIVE,
    "indefinite": np.diag([3.0, 2.0, 1.0, -1.0, -2.0]) + 0.1 * (SQUARE + SQUARE.T),
    "square": SQUARE,
    "singular": np.diag([1.0, 2.0, 3.0, 4.0, 0.0]),
    "nan": np.full((5, 5), np.nan),
}
SOLVERS = {
    "cg": linear.cg(tol=1e-12),
    "normal": linear.cg(tol=1e-12),
    "neumann": linear.neumann(4000, STEP),
    "dense": linear.dense(),
}


def relative_residual(matrix, z):
    with np.errstate(over="ignore"):
        return np.linalg.norm(matrix @ z - RIGHT) / np.linalg.norm(RIGHT)


def check(found, any_matrix):
    """Compare solutions of all matrices, and of b = 0, with NumPy."""
    assert jnp.isfinite(found.z).all()
    for i, (kind, matrix) in enumerate(MATRICES.items()):
        z, told, ok = found.z[i], found.residual[i], bool(found.ok[i])
        if kind == "positive" or (any_matrix and kind in ("indefinite", "square")):
            truth = np.linalg.solve(matrix, RIGHT)
            np.testing.assert_allclose(z, truth, rtol=0, atol=1e-10)
            assert ok
            assert told < 1e-10
            assert np.linalg.norm(z - truth) <= 4 * found.error[i] + 1e-12
        elif kind != "nan" and told < 1e10:
            true = relative_residual(matrix, z)
            np.testing.assert_allclose(told, true, rtol=1e-6, atol=1e-12)
        if kind in ("nan", "singular") or (kind == "indefinite" and not any_matrix):
            assert not ok
        if kind == "singular":  # leaves at least b's share outside the range
            assert told > abs(RIGHT[-1]) / np.linalg.norm(RIGHT) * (1 - 1e-12)
    assert not found.z[-1].any()
    assert found.ok[-1]
    assert found.residual[-1] == 0


def on_all(solver, symmetric=True):
    """Solve each system, and one with b = 0, in one program."""
    matrices = jnp.stack([*MATRICES.values(), POSITIVE])
    rights = jnp.stack([RIGHT] * len(MATRICES) + [np.zeros(5)])

    def run(matrix, b):
        return solver.solve(lambda v: matrix @ v, b, None, symmetric)

    return jax.jit(jax.vmap(run))(matrices, rights)


@pytest.mark.parametrize("name", SOLVERS)
def test_systems_are_solved_or_flagged(name):
    found = on_all(SOLVERS[name], symmetric=name != "normal")
    check(found, any_matrix=name in ("normal", "dense"))
    assert found.error[-1] == 0


def test_singular_systems_have_the_solution_of_least_norm():
    shift = np.ones(5) / np.sqrt(5)
    plane = np.eye(5) - np.outer(shift, shift)
    for matrix, names in (
        (plane @ POSITIVE @ plane, ("cg", "normal", "dense")),
        (SQUARE @ plane, ("normal", "dense")),
    ):
        b, inverse = matrix @ RIGHT, np.linalg.pinv(matrix, rcond=1e-12)
        for name in names:

            def run(b, matrix=matrix, name=name):
                return SOLVERS[name].solve(
                    lambda v: jnp.dot(matrix, v), b, None, name != "normal"
                )

            found = jax.jit(run)(b)
            np.testing.assert_allclose(found.z, inverse @ b, atol=1e-9)
            assert found.ok
            outside = np.linalg.svd(matrix)[0][:, -1]
            assert not jax.jit(run)(b + outside).ok


def test_lineax_solvers_are_adapted():
    lineax = pytest.importorskip("lineax")
    found = on_all(linear.adapted(lineax.GMRES(rtol=1e-13, atol=1e-13)))
    assert found.error is None
    truth = np.linalg.solve(SQUARE, RIGHT)
    np.testing.assert_allclose(found.z[2], truth, rtol=0, atol=1e-10)
    assert found.ok.tolist() == [True, True, True, False, False, True]
    cg = linear.adapted(lineax.CG(rtol=1e-12, atol=1e-12, max_steps=20))
    b = {"a": jnp.ones(2, jnp.float32), "b": jnp.full(3, 1e-25)}
    start = jax.tree.map(jnp.ones_like, b)

    @jax.jit
    def run(b, start):
        def double(v):
            return jax.tree.map(lambda a: 2 * a, v)

        return cg.solve(double, b), cg.solve(double, b, start)

    for found in run(b, start):
        np.testing.assert_allclose(found.z["a"], 0.5)
        assert found.z["a"].dtype == jnp.float32
        assert found.ok


def test_each_solver_takes_the_steps_of_its_formula():
    b, bent = jnp.asarray(RIGHT), np.diag([3.0, 3.0, 3.0, 3.0, -1.0])

    def solve(solver, matrix=POSITIVE, start=None):
        return solver.solve(lambda v: jnp.dot(matrix, v, precision="highest"), b, start)

    @jax.jit
    def run():
        near = jnp.linalg.solve(POSITIVE, b) + 1e-13
        return {
            "krylov": solve(linear.cg(3)),
            "damped": solve(linear.cg(tol=1e-12, damping=2.5)),
            "bent": solve(linear.cg(9), bent),
            "series": solve(linear.neumann(7, STEP)),
            "diverging": solve(linear.neumann(4000, 3 * STEP)),
            "rough": solve(linear.cg(50, tol=0.5)),
            "warm": solve(linear.cg(50, tol=1e-9), start=near),
        }

    found = run()
    z = {name: np.asarray(solution.z) for name, solution in found.items()}

    powers = [np.linalg.matrix_power(POSITIVE, k) @ RIGHT for k in range(3)]
    space = np.linalg.qr(np.stack(powers, axis=1))[0]
    best = space @ np.linalg.solve(space.T @ POSITIVE @ space, space.T @ RIGHT)
    np.testing.assert_allclose(z["krylov"], best, rtol=0, atol=1e-9)

    damped = np.linalg.solve(POSITIVE + 2.5 * np.eye(5), RIGHT)
    np.testing.assert_allclose(z["damped"], damped, rtol=0, atol=1e-10)

    # The first direction is b with a positive curvature; the next one bends down.
    alpha = RIGHT @ RIGHT / (RIGHT @ bent @ RIGHT)
    np.testing.assert_allclose(z["bent"], alpha * RIGHT, rtol=1e-12)
    assert not found["bent"].ok

    term = total = RIGHT
    for _ in range(7):
        term = term - STEP * POSITIVE @ term
        total = total + term
    np.testing.assert_allclose(z["series"], STEP * total, rtol=1e-12)
    assert not found["diverging"].ok
    assert np.isfinite(z["diverging"]).all()

    for name in ("krylov", "damped", "series"):
        told = relative_residual(POSITIVE, z[name])
        np.testing.assert_allclose(found[name].residual, told, rtol=1e-6)
    assert not found["krylov"].ok  # a limit on the steps says nothing of the error
    # A check takes as many steps again, and each of them ends with the true residual.
    assert [int(found[k].products) for k in ("krylov", "series")] == [8, 16]
    assert 1e-3 < found["rough"].residual < 0.5  # it stops early
    assert found["warm"].products < found["damped"].products


def test_products_are_counted_as_they_are_made():
    made = []

    def matvec(v):
        jax.debug.callback(lambda _: made.append(1), v[0])
        return POSITIVE @ v

    for solver in (linear.cg(3), linear.neumann(2, STEP)):
        for start, more in ((None, 0), (jnp.ones(5), 1)):
            made.clear()
            solution = solver.solve(matvec, jnp.asarray(RIGHT), start)
            jax.effects_barrier()
            assert solution.products == len(made) <= solver.products + more


def test_numbers_whose_inverse_is_out_of_range():
    for solver in (linear.cg(), linear.dense()):
        found = jax.jit(lambda b, s=solver: s.solve(lambda v: 2 * v, b))(
            jnp.full(3, 2e38, jnp.float32)
        )
        assert found.ok
        np.testing.assert_allclose(np.asarray(found.z, float), 1e38, rtol=1e-6)


def test_short_floats_and_trees_of_mixed_dtypes():
    """No digit is lost at either end of the range of float32."""
    sizes = jnp.array([1e-30, 1e25], jnp.float32)
    matrix = jnp.asarray(POSITIVE, jnp.float32)

    def matvec(v):
        return {"a": matrix @ v["a"], "b": 2 * v["b"]}

    @jax.jit
    @jax.vmap
    def run(size):
        b = {"a": size * jnp.asarray(RIGHT, jnp.float32), "b": size.astype(float)}
        return [SOLVERS[name].solve(matvec, b) for name in ("cg", "normal", "dense")]

    for found in run(sizes):
        assert found.ok.all()
        assert found.z["a"].dtype == jnp.float32
        truth = np.linalg.solve(POSITIVE, RIGHT)
        for i, size in enumerate(sizes):
            np.testing.assert_allclose(found.z["a"][i] / size, truth, atol=1e-4)
            np.testing.assert_allclose(found.z["b"][i] / size, 0.5, rtol=1e-6)
