"""Solutions differentiated implicitly, with and without constraints."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

implicit_diff, fixed_point = dbo.implicit_diff, dbo.hypergradients.fixed_point
prox_l1, projections = dbo.hypergradients.prox_l1, optax.projections

RNG = np.random.default_rng(5)
ROOT = RNG.normal(size=(4, 4))
A = ROOT @ ROOT.T / 4 + np.eye(4)
B = np.array([2.0, 0.5, -1.0, 0.3])
STEP = 1 / float(np.linalg.norm(A, 2))


def ridge(x, y, b):
    """Its minimum is (A + exp(x) I)^-1 b."""
    return 0.5 * y @ (A @ y) + 0.5 * jnp.exp(x) * jnp.sum(y**2) - y @ b


@implicit_diff(jax.grad(ridge, 1))
def numpy_solver(x, y0, b):
    """Solve outside JAX, where nothing has a derivative."""
    return jax.pure_callback(
        lambda x, b: np.linalg.solve(A + np.exp(x) * np.eye(4), b),
        jax.ShapeDtypeStruct((4,), float),
        x,
        b,
        vmap_method="sequential",
    )


def test_both_modes_give_the_derivative_of_the_closed_form_in_batches():
    xs, bs, y0 = jnp.array([0.3, 1.0]), jnp.stack([B, 2 * B]), jnp.ones(4)

    @jax.jit
    @jax.vmap
    def derivatives(x, b):
        modes = jax.jacfwd, jax.jacrev
        return [mode(numpy_solver, (0, 1, 2))(x, y0, b) for mode in modes]

    for in_x, in_start, in_b in derivatives(xs, bs):
        assert not in_start.any()
        for i, x in enumerate(xs):
            inverse = np.linalg.inv(A + np.exp(x) * np.eye(4))
            expected = -np.exp(x) * inverse @ inverse @ bs[i]
            np.testing.assert_allclose(in_x[i], expected, rtol=0, atol=1e-10)
            np.testing.assert_allclose(in_b[i], inverse, rtol=0, atol=1e-10)


def test_lineax_solvers_give_the_same():
    lineax = pytest.importorskip("lineax")
    solver = lineax.CG(rtol=1e-12, atol=1e-12)
    other = implicit_diff(jax.grad(ridge, 1), solver)(numpy_solver.__wrapped__)

    @jax.jit
    def both(x, b):
        return [jax.jacrev(f)(x, b, b) for f in (numpy_solver, other)]

    np.testing.assert_allclose(*both(0.3, jnp.asarray(B)), rtol=1e-10)


def test_second_derivatives():
    root = implicit_diff(lambda x, y: y**3 - x)(lambda x, y0: jnp.cbrt(x))
    x = 1.7

    @jax.jit
    def second(x):
        modes = (jax.jacfwd, jax.jacrev)
        return [a(b(lambda x: root(x, 1.0)))(x) for a, b in (modes, modes[::-1])]

    np.testing.assert_allclose(second(x), -2 / 9 * x ** (-5 / 3), rtol=1e-9)


def test_trees_integers_keys_and_aux_pass_through():
    def optimality(x, y, power, key):
        return {"u": y["u"] - x[0], "v": y["v"] - x[1] ** power}

    @implicit_diff(optimality, has_aux=True)
    def solver(x, y0, power, key):
        return {"u": x[0], "v": x[1] ** power}, {"steps": 3, "x": x[1]}

    def loss(x):
        y, aux = solver(x, None, 3, jax.random.key(1))
        return jnp.sum(y["u"]) + y["v"] + aux["x"], aux

    x = (jnp.ones(2), jnp.array(2.0))
    grads, aux = jax.jit(jax.grad(loss, has_aux=True))(x)
    np.testing.assert_allclose(grads[0], 1.0)
    np.testing.assert_allclose(grads[1], 12.0)  # and nothing through aux
    assert aux["steps"] == 3


def test_a_derivative_whose_system_breaks_down_is_nan_and_the_value_is_not():
    solver = implicit_diff(lambda x, y: x - jnp.nan * y)(lambda x, y0: x)
    value, grad = jax.jit(jax.value_and_grad(solver))(2.0, 0.0)
    assert value == 2.0
    assert jnp.isnan(grad)


@pytest.mark.parametrize("y", [jnp.ones(3), jnp.ones(2), {"u": 1.0, "v": 1.0}])
def test_has_aux_needs_a_solver_that_returns_a_pair(y):
    with pytest.raises(ValueError, match=r"`has_aux=True`.* must return `\(y, aux\)`"):
        implicit_diff(lambda x, y: y, has_aux=True)(lambda x, y0: y0)(1.0, y)


def test_what_cannot_be_differentiated_is_refused():
    with pytest.raises(ValueError, match="`y` must hold floating-point arrays"):
        implicit_diff(lambda x, y: y)(lambda x, y0: 3)(1.0, 0.0)
    with pytest.raises(ValueError, match=r"`optimality\(x, y, \*args\)` must match"):
        implicit_diff(lambda x, y: (y, y))(lambda x, y0: x)(1.0, 0.0)


# --- constrained problems: the active set is known, so the derivative is too ---


def kkt(bend, normals):
    """Derivative in x of argmin y'Ay/2 - x'y, the normals of what is active given."""
    normals = np.atleast_2d(normals)
    m = len(normals)
    system = np.block([[bend, normals.T], [normals, np.zeros((m, m))]])
    return np.linalg.inv(system)[:4, :4]


CONSTRAINED = {
    "box": (
        lambda v: projections.projection_box(v, -0.4, 0.6),
        lambda y: kkt(A, np.eye(4)[(y <= -0.4) | (y >= 0.6)]),
    ),
    "simplex": (
        projections.projection_simplex,
        lambda y: kkt(A, np.concatenate([np.eye(4)[y <= 0], np.ones((1, 4))])),
    ),
    "ball": (  # A y + pull y = x
        lambda v: projections.projection_l2_ball(v, 0.5),
        lambda y: kkt(A + y @ (B - A @ y) / (y @ y) * np.eye(4), y),
    ),
    "lasso": (lambda v: prox_l1(v, 0.6 * STEP), lambda y: kkt(A, np.eye(4)[y == 0])),
}


@pytest.mark.slow
def test_constrained_quadratics_have_the_derivative_of_their_active_set():
    """By projected gradient descent; its map is not symmetric."""

    def solver(project):
        def update(x, y):
            return project(y - STEP * (A @ y - x))

        @implicit_diff(fixed_point(update))
        def solve(x, y0):
            return jax.lax.fori_loop(0, 400, lambda _, y: update(x, y), y0)

        return solve

    @jax.jit
    def run(x):
        solvers = {name: solver(project) for name, (project, _) in CONSTRAINED.items()}
        modes = dict(zip(solvers, [jax.jacfwd, jax.jacrev] * 2, strict=True))
        return {name: (f(x, x), modes[name](f)(x, x)) for name, f in solvers.items()}

    for name, (y, found) in run(jnp.asarray(B)).items():
        expected = CONSTRAINED[name][1](np.asarray(y))
        assert 0 < np.linalg.matrix_rank(expected, tol=1e-9) < 4
        np.testing.assert_allclose(found, expected, rtol=0, atol=1e-10)


def test_the_prox_has_the_derivatives_of_its_pieces_and_takes_trees():
    v = jnp.array([-2.0, 0.5, 3.0, 0.0])
    in_v, in_weight = jax.jacrev(prox_l1, (0, 1))(v, 1.0)
    np.testing.assert_array_equal(in_v, np.diag([1.0, 0.0, 1.0, 0.0]))
    np.testing.assert_array_equal(in_weight, [1, 0, -1, 0])
    tree = {"a": jnp.ones(2, jnp.float32), "b": jnp.ones(3)}
    shrunk = prox_l1(tree, {"a": 0.25, "b": jnp.array([2.0, 0.5, 0.0])})
    assert shrunk["a"].dtype == jnp.float32
    assert shrunk["a"].tolist() == [0.75] * 2
    assert shrunk["b"].tolist() == [0.0, 0.5, 1.0]
    assert jnp.isnan(prox_l1(v, -1.0)).all()


# --- values that are closed over, forms of calls, and systems without an answer ---


@pytest.mark.slow
def test_closed_over_values_have_derivatives():
    def solution(t, x=2.0):
        """Return sqrt(t x)."""
        return implicit_diff(lambda x, y: y**2 - t * x)(lambda x, y0: (t * x) ** 0.5)(
            x, 0.0
        )

    class Model:
        def __init__(self, t):
            self.t = t

        def condition(self, x, y):
            return y - self.t * x

        def solve(self, x, y0):
            return self.t * x

    def method(t):
        model = Model(t)
        return implicit_diff(model.condition)(model.solve)(2.0, 0.0)

    def scaled(x, k):  # an integer of an outer vmap
        return implicit_diff(lambda x, y: y - k * x)(lambda x, y0: k * x)(x, 0.0)

    ts = jnp.array([1.0, 3.0])

    @jax.jit
    def run(ts):
        first, second = jax.vmap(jax.grad(solution))(ts), jax.hessian(solution)(ts[1])
        sums = jax.grad(lambda x: jax.vmap(scaled)(x, jnp.arange(2)).sum())(ts)
        return first, second, jax.grad(method)(ts[1]), sums

    first, second, of_method, sums = run(ts)
    np.testing.assert_allclose(first, (2 / ts) ** 0.5 / 2)
    np.testing.assert_allclose(second, -(2**0.5) / 4 * 3**-1.5)
    assert of_method == jax.grad(method)(1.0) == 2.0
    assert sums.tolist() == [0.0, 1.0]


@pytest.mark.slow
def test_ill_conditioned_systems_are_solved_and_singular_ones_give_nan():
    def derivative(d, dtype):
        d = jnp.asarray(d, dtype)
        solve = implicit_diff(lambda x, y: d * y - x)(lambda x, y0: x / d)
        ones = jnp.ones_like(d)
        return jax.jit(jax.grad(lambda x: jnp.sum(solve(x, ones))))(ones) * d

    assert abs(derivative(np.logspace(0, 5, 30), np.float32) - 1).max() < 1e-5
    assert abs(derivative(np.logspace(0, -8, 60), np.float64) - 1).max() < 1e-3
    assert abs(derivative(np.logspace(0, 2, 600), np.float64) - 1).max() < 0.1
    assert np.isnan(derivative([1.0, 0.0], np.float64)).all()


def test_derivatives_far_from_a_root_are_nan():
    """The solver stopped early, or F is another function than the user thinks."""

    def derivative(optimality, solver):
        return jax.jit(jax.grad(implicit_diff(optimality)(solver)))(8.0, 1.0)

    assert np.isnan(derivative(lambda x, y: y**3 - x, lambda x, y0: y0))
    assert np.isnan(derivative(lambda y, x: y**3 - x, lambda x, y0: jnp.cbrt(x)))
    near = derivative(lambda x, y: y**3 - x, lambda x, y0: jnp.cbrt(x) + 1e-4)
    np.testing.assert_allclose(near, 1 / 12, rtol=1e-3)
    # The derivative of a tenth root would be wrong by a third.
    assert np.isnan(derivative(lambda x, y: y**10 - x, lambda x, y0: 1.05 * x**0.1))
    zero = derivative(lambda x, y: y + 0 * x, lambda x, y0: 1e-17 * x)
    assert zero == 0


def test_defaults_and_keywords_of_the_solver():
    @implicit_diff(lambda x, y, a=1.0, t=1.0: a * y - t * x)
    def solve(x, y0, a=1.0, t=2.0, *, option=None):
        return t * x / a

    assert jax.grad(solve)(3.0, 0.0) == 2
    assert jax.grad(solve)(3.0, 0.0, 4.0, option=1.0) == 0.5
    with pytest.raises(ValueError, match=r"does not take \['option'\], whose deriv"):
        jax.grad(lambda t: solve(3.0, 0.0, option=t))(1.0)


def test_solvers_for_symmetric_systems_are_not_trusted_with_others():
    lineax = pytest.importorskip("lineax")
    skew = jnp.array([[2.0, 0.6], [0.0, 2.0]])
    for solver in (lineax.Cholesky(), lineax.CG(rtol=1e-9, atol=1e-9)):
        solve = implicit_diff(lambda x, y: skew @ y - x, solver)(
            lambda x, y0: jnp.linalg.solve(skew, x)
        )
        assert np.isnan(jax.grad(lambda x: solve(x, x)[0])(jnp.ones(2))).all()  # noqa: B023


@pytest.mark.slow
def test_solvers_written_for_jaxopt():
    """The start comes first, options are keywords, and the state comes last."""
    inputs = jnp.asarray(RNG.normal(size=(9, 4)))
    data = inputs, inputs @ B

    def objective(w, penalty, data):
        inputs, targets = data
        return jnp.sum((inputs @ w - targets) ** 2) / 2 + penalty * jnp.sum(w**2) / 2

    def descend(w, penalty, data, *, steps=3000, name="ridge"):
        step = jax.grad(objective)
        y = jax.lax.fori_loop(
            0, steps, lambda _, w: w - 0.02 * step(w, penalty, data), w
        )
        return y, {"name": name}

    def shrink(w, penalty, data):  # the lasso
        return prox_l1(w - 0.02 * jax.grad(objective)(w, 0.0, data), 0.02 * penalty)

    def lasso(w, penalty, data):
        return jax.lax.fori_loop(0, 3000, lambda _, w: shrink(w, penalty, data), w)

    ridge = implicit_diff(jax.grad(objective), argnum=0, has_aux=True)(descend)
    sparse = implicit_diff(fixed_point(shrink, argnum=0), argnum=0)(lasso)

    @jax.jit
    def run(penalty):
        w = jnp.zeros(4)
        by_name = jax.jacrev(lambda p: ridge(w, data=data, penalty=p, steps=2000)[0])
        by_place = jax.jacfwd(lambda p: ridge(w, p, data)[0])
        in_data = jax.grad(lambda data: ridge(w, penalty, data)[0][0])(data)
        return (
            by_name(penalty),
            by_place(penalty),
            in_data,
            jax.jacrev(sparse, 1)(w, penalty, data),
        )

    by_name, by_place, in_data, sparse_slope = run(0.5)
    gram = np.asarray(inputs.T @ inputs)
    inverse = np.linalg.inv(gram + 0.5 * np.eye(4))
    expected = -inverse @ inverse @ gram @ B
    np.testing.assert_allclose(by_name, expected, atol=1e-8)
    np.testing.assert_allclose(by_place, expected, atol=1e-8)
    np.testing.assert_allclose(in_data[1], inputs @ inverse[0], atol=1e-8)
    np.testing.assert_allclose(
        sparse_slope, -np.linalg.solve(gram, np.sign(B)), atol=1e-8
    )


# --- equations of many kinds ---


def slopes(f, x, width=1e-4):
    """The derivative in both modes, and the difference quotient that it must equal."""

    @jax.jit
    def run(x):
        quotient = (f(x + width) - f(x - width)) / (2 * width)
        return jnp.stack([jax.grad(f)(x), jax.jacfwd(f)(x)]), quotient

    return run(x)


@pytest.mark.slow
def test_a_leaf_whose_equation_does_not_contain_the_value():
    """A ridge that leaves the intercept alone; and a leaf that x does not reach."""
    inputs, targets = RNG.normal(size=(9, 2)), RNG.normal(size=9)

    def loss(y, ridge):
        gaps = inputs @ y["w"] + y["b"] - targets
        return gaps @ gaps + ridge * y["w"] @ y["w"] + (y["apart"] - 3) ** 2

    def exact(_, ridge):
        full = np.c_[inputs, np.ones(9)]
        found = jnp.linalg.solve(
            full.T @ full + ridge * np.diag([1, 1, 0]), full.T @ targets
        )
        return {"w": found[:2], "b": found[2], "apart": jnp.array(3.0)}

    solve = implicit_diff(jax.grad(loss), argnum=0)(exact)
    for read in (lambda y: y["b"], lambda y: y["b"] * y["w"][0] + y["apart"]):
        found, wanted = slopes(lambda x, read=read: read(solve(None, x)), 0.3)
        np.testing.assert_allclose(found, wanted, rtol=1e-6)


@pytest.mark.slow
def test_solutions_that_a_shift_leaves_solutions():
    """The derivative is the one of least norm, if the system has a solution at all."""
    ring = np.eye(6) - np.roll(np.eye(6), 1, 0)  # particles in a periodic box
    rest = RNG.normal(size=6)

    def pull(x):
        return ring.T @ (x * rest - x**2)

    def place(x, y0):
        return jnp.asarray(np.linalg.pinv(ring.T @ ring)) @ pull(x)

    h = dbo.hypergradients
    for solver in (None, h.linear.cg(tol=1e-9)):
        particles = implicit_diff(lambda x, y: ring.T @ (ring @ y) - pull(x), solver)
        solve = particles(place)
        wanted = np.linalg.pinv(ring.T @ ring) @ ring.T @ (rest - 1.4)

        @jax.jit
        def run(x, solve=solve):
            start = jnp.zeros(6)
            # Distances do not depend on the shift, so they have a gradient as well.
            distances = jax.jacrev(lambda x: ring @ solve(x, start))(x)
            return jax.jacfwd(solve)(x, start), distances

        found, distances = run(0.7)
        np.testing.assert_allclose(found, wanted, atol=1e-8)
        np.testing.assert_allclose(distances, ring @ wanted, atol=1e-8)

    cost, half = RNG.uniform(size=(3, 4)), np.full(3, 1 / 3)

    def plan(x, y):
        return jnp.exp(y["rows"][:, None] + y["columns"][None] - x * cost)

    def sums(x, y):
        p = plan(x, y)
        return {"rows": p.sum(1) - half, "columns": p.sum(0) - 1 / 4}

    @implicit_diff(sums)
    def potentials(x, y):
        def scale(_, y):
            rows = y["rows"] - jnp.log(plan(x, y).sum(1) / half)
            y = {"rows": rows, "columns": y["columns"]}
            columns = y["columns"] - jnp.log(plan(x, y).sum(0) * 4)
            return {"rows": rows, "columns": columns}

        return jax.lax.fori_loop(0, 200, scale, y)

    start = {"rows": jnp.zeros(3), "columns": jnp.zeros(4)}
    found, wanted = slopes(lambda x: jnp.sum(cost * plan(x, potentials(x, start))), 2.0)
    np.testing.assert_allclose(found, wanted, rtol=1e-6)

    free = implicit_diff(lambda x, y: jnp.array([y[0] - x, x - 1.0]))
    solve = free(lambda x, y: jnp.array([x, 0.0]))
    assert np.isnan(jax.jit(jax.jacfwd(solve))(1.0, 0.0)).all()


def test_equations_that_have_reverse_mode_alone():
    from jax.experimental.ode import odeint

    def end(y, rate):  # y exp(-rate)
        return odeint(lambda y, _, rate: -rate * y, y, jnp.array([0.0, 1.0]), rate)[-1]

    @jax.custom_vjp
    def cube(y):
        return y**3

    cube.defvjp(lambda y: (y**3, y), lambda y, d: (3 * y**2 * d,))

    begin = implicit_diff(lambda x, y: end(y, x) - 1)(lambda x, y0: jnp.exp(x))
    root = implicit_diff(lambda x, y: cube(y) - x)(lambda x, y0: jnp.cbrt(x))
    inside = implicit_diff(lambda x, y: y - cube(x))(lambda x, y0: x**3)
    # Forward mode stays possible where the rule is applied to constants.
    beside = implicit_diff(lambda x, y: y - x * cube(2.0))(lambda x, y0: 8 * x)

    @jax.jit
    def derivatives(x):
        first = [jax.grad(solve)(x, 1.0) for solve in (begin, root, inside, beside)]
        second = jax.grad(jax.grad(root))(x, 1.0)
        return [*first, second, jax.jacfwd(beside)(x, 1.0)]

    wanted = [np.exp(0.5), 0.5 ** (-2 / 3) / 3, 0.75, 8, -2 / 9 * 0.5 ** (-5 / 3), 8]
    np.testing.assert_allclose(derivatives(0.5), wanted, rtol=1e-5)


@pytest.mark.slow
def test_complex_solutions():
    def update(x, y):  # a surface Green's function
        return 1 / (x + 0.1j - 0.3 - 0.64 * y)

    @implicit_diff(fixed_point(update))
    def green(x, y):
        return jax.lax.fori_loop(0, 300, lambda _, y: (y + update(x, y)) / 2, y)

    found, wanted = slopes(lambda x: green(x, 0j).imag, 1.0)
    np.testing.assert_allclose(found, wanted, rtol=1e-6)

    root = implicit_diff(lambda x, y: {"a": y["a"] ** 2 - x, "b": y["b"] - abs(x) ** 2})

    @root
    def roots(x, y0):
        return {"a": jnp.sqrt(x), "b": abs(x) ** 2}

    def both(solve):
        return lambda x: abs(solve(x, None)["a"] + 1) ** 2 + solve(x, None)["b"]

    plain = jax.grad(both(roots.__wrapped__))(1 + 2j)
    found = jax.jit(jax.grad(both(roots)))(1 + 2j)
    np.testing.assert_allclose(found, plain, rtol=1e-9)


@pytest.mark.parametrize("advisor", [dbo.implicit_diff, dbo.hypergradients.implicit])
def test_the_advised_solver_of_lineax_works_in_float32(advisor, float32):
    advice = re.search(r"lineax\.\w+\(.*?\)", advisor.__doc__)[0]
    solver = eval(advice, {"lineax": pytest.importorskip("lineax")})
    digits = dbo.data.digits()
    inputs, targets = digits.inputs / 16, digits.labels % 2
    gram, b = inputs.T @ inputs / len(inputs), inputs.T @ targets / len(inputs)
    c, hessian = np.random.default_rng(0).normal(size=64), gram + 0.01 * np.eye(64)

    @dbo.implicit_diff(lambda x, y: gram @ y + x * y - b, solver)
    def ridge(x, y0):
        return jnp.linalg.solve(gram + x * jnp.eye(64), b)

    found = jax.jit(jax.grad(lambda x: c @ ridge(x, jnp.zeros(64))))(0.01)
    exact = -np.linalg.solve(hessian, b) @ np.linalg.solve(hessian, c)
    assert found == pytest.approx(exact, rel=0.02)


def test_an_inexact_equilibrium_layer_has_a_gradient_by_the_advice():
    rng = np.random.default_rng(0)
    w, u = 0.95 * np.linalg.qr(rng.normal(size=(32, 32)))[0], rng.normal(size=32)

    def iterated(w, z, count=6):
        return jax.lax.fori_loop(0, count, lambda _, z: jnp.tanh(z @ w + u), z)

    def residual(w, z):
        return iterated(w, z, 1) - z

    def centered(w, z):
        return (r := residual(w, z)) - jax.lax.stop_gradient(r)

    def gradient(layer):
        return jax.jit(jax.grad(lambda w: jnp.sum((layer(w, jnp.zeros(32)) - 1) ** 2)))(
            w
        )

    strict, advised = (
        gradient(dbo.implicit_diff(f)(lambda w, z: iterated(w, z)))
        for f in (residual, centered)
    )
    assert np.isnan(strict).all()
    z = np.asarray(iterated(w, jnp.zeros(32)))
    slopes = 1 - np.tanh(z @ w + u) ** 2
    adjoint = np.linalg.solve(np.eye(32) - w * slopes, 2 * (z - 1))
    np.testing.assert_allclose(advised, np.outer(z, slopes * adjoint), atol=1e-3)
