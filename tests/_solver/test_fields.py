"""`minimize`, `true_scores` and `optimality` solve a field, and certify no error."""

import doctest
import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy import sparse

import dbojax as dbo
from benchmarks.common.report import ROOT
from benchmarks.equilibria.__main__ import constrained
from dbojax._solver._questions import Nodes, Remote
from dbojax.base import Variables
from dbojax.hypergradients import _roots
from tests._solver.calls import minimize

pytestmark = pytest.mark.usefixtures("float32")
PLUS, START = dbo.algorithms.ef_soba_plus, np.zeros(3)


def upper(x, y, node):
    return jnp.sum((y - node[3]) ** 2) / 2 + x @ x / 100


def affine(x, y, node):
    return node[0] @ y - node[1] @ x - node[2]


FIELD = dbo.equilibrium(affine)
PROBLEM = dbo.Problem(upper, FIELD)


class Linear:
    """A linear field at four nodes with unequal Jacobians, and its closed forms."""

    def __init__(self, condition=3.0, skew=2.0, size=6, units=1.0, shift=0.0):
        rng = np.random.default_rng(0)
        axes = np.linalg.qr(rng.normal(size=(size, size)))[0]
        turn, own = rng.normal(size=(size, size)), rng.normal(size=(4, size, size))
        turn = (turn - turn.T) / np.linalg.norm(turn - turn.T, 2)
        mean = axes * (np.geomspace(1, condition, size) + shift) @ axes.T + skew * turn
        rows = np.geomspace(1, units, size)[:, None]
        parts = mean + (own - own.mean(0)) / size, rng.normal(size=(4, size, 3))
        data = *(rows[None] * part for part in parts), *rng.normal(size=(2, 4, size))
        self.data, self.y = tuple(map(np.float32, data)), np.zeros(size)
        matrix, *rights, self.target = (a.mean(0, float) for a in self.data)
        self.slope, self.base = (np.linalg.solve(matrix, b) for b in rights)
        hessian = self.slope.T @ self.slope + np.eye(3) / 50
        self.best = np.linalg.solve(hessian, self.slope.T @ (self.target - self.base))

    def root(self, x):
        return self.slope @ x + self.base

    def value(self, x):
        return np.sum((self.root(x) - self.data[3]) ** 2) / 8 + x @ x / 100

    def share(self, x):
        first, last, least = map(self.value, (START, np.asarray(x, float), self.best))
        return (first - last) / (first - least)

    def minimize(self, **options):
        return minimize(upper, FIELD, START, self.y, self.data, **options)


GAME = Linear()


def ending_at(x, y):
    """Return the options of a method that ends at this point."""

    def step(key, state, batch):
        return Variables(*dbo.replicate((jnp.float32(x), jnp.float32(y)), 4)), {}

    return {"method": lambda _: dbo.Algorithm(Variables, step), "steps": 1}


def scores(problem, x, y, data):
    method = dbo.algorithms.c_soba(problem, upper_step=0.1, lower_step=0.1)
    state = method.init(*dbo.replicate((x, y), dbo.nodes.count(data)))
    return dbo.true_scores(problem, method, data)(state)


def test_a_solved_td_problem_is_told_from_a_short_run():
    moves = np.float32([[0.5, 0.5, 0], [0, 0.5, 0.5], [0.5, 0, 0.5]])
    run = functools.partial(
        minimize,
        lambda x, y, reward: jnp.mean((y / 100 - 3) ** 2),
        dbo.equilibrium(lambda x, y, reward: y - (reward + x + 0.99 * moves @ y)),
        np.zeros(1),
        np.zeros(3),
        np.array([[1.0, 0, 2], [1, 2, 0]]),
    )
    exact, short = run(), run(method=PLUS, steps=100)  # y*(x) = 100 (1 + x)
    assert exact.success
    np.testing.assert_allclose(exact.x, 2, atol=1e-3)
    assert abs(short.x[0] - 2) > 0.5
    assert not short.success


@pytest.mark.parametrize("hessian", [True, False])
def test_the_solution_is_certified_and_no_planted_error(hessian):
    result, best = GAME.minimize(hessian=hessian), GAME.best
    assert result.success
    assert GAME.share(result.x) > 0.9999
    np.testing.assert_allclose(result.y, GAME.root(result.x), atol=1e-4)
    assert result.loss == pytest.approx(GAME.value(best), rel=1e-4)

    def status(x, y):
        return GAME.minimize(hessian=hessian, **ending_at(x, y)).status

    assert status(best, GAME.root(best)) == "success"
    assert status(0.7 * best, GAME.root(0.7 * best)) == "budget spent"
    assert status(-best, GAME.root(-best)) == "worse than the start"
    assert status(best, GAME.root(START)) == "lower level"


@pytest.mark.parametrize(
    ("hessian", "solved", "skew"), [(True, 1e4, 2), (False, 100, 0)]
)
def test_an_ill_conditioned_result_is_right_or_no_success(hessian, solved, skew):
    for size in 10.0 ** np.arange(1, 8):
        for game in Linear(size, skew), Linear(3, skew, units=size):
            result = game.minimize(hessian=hessian)
            assert game.share(result.x) > 0.99 or not result.success
            assert result.success or size > solved
            assert not result.success or size < 1e7


def test_an_f_that_the_rounding_of_the_field_hides_is_not_certified():
    game = Linear(2e4, 0)
    matrix, coupling, shift, target = game.data
    data = matrix, coupling, shift + matrix.sum(2) * 3000, target + 3000
    result = minimize(upper, FIELD, START, game.y + 3000, data)
    assert result.status == "lower level"
    assert "rounding the field can change F" in result.message


def first_entry(x, y, _):
    return (y[0] - 1) ** 2 + x[0] ** 2


# A field of two entries, and the words of its verdict. f ignores the second entry.
FAULTS = {
    "no root": (lambda x, y: [y[0] - x, y[1] ** 2 + 1], "no root"),
    "unequal units": (lambda x, y: [1e7 * (y[0] - x - 1), 0 * y[1] + 1], "no root"),
    "spiral": (lambda x, y: [y[1] - y[0] / 50, x - y[0] - y[1] / 50], "unstable"),
    "singular": (lambda x, y: [y.sum() - x, y.sum() - x], "singular"),
    "detached": (
        lambda x, y: [y[0] - x - jax.lax.stop_gradient(y[0]) / 2, y[1]],
        "`stop_gradient` in the field",
    ),
}


@pytest.mark.parametrize("name", FAULTS)
def test_a_field_without_a_reliable_root_is_named(name):
    rows, words = FAULTS[name]
    field = dbo.equilibrium(lambda x, y, _: jnp.stack(rows(x[0], y)))
    problem = dbo.Problem(first_entry, field)
    given = np.zeros(1), np.array([0.3, 1.3]), np.zeros((2, 1))
    for hessian in True, False:
        result = minimize(*problem, *given, hessian=hessian)
        assert result.status == "lower level"
        assert words in result.message
        assert not re.search(r"\bg\b", result.message)
    with pytest.warns(UserWarning, match=words):
        assert np.isnan(list(scores(problem, *given).values())).all()
    assert not dbo.optimality(problem, *given).ok


def test_logits_may_be_singular_and_terms_may_cancel_at_zero():
    def payoff(logits, x):
        p, q = jax.nn.log_softmax(logits)
        gain = jnp.exp(p) @ jnp.eye(2) @ jnp.exp(q) + x * jnp.exp(p[0])
        return gain + jnp.exp(p) @ p - jnp.exp(q) @ q

    def field(x, y, _):
        return jax.grad(payoff)(y, x) * jnp.array([[1], [-1]])

    def wanted(x, y, _):
        return (jax.nn.softmax(y[0])[0] - 0.7) ** 2

    result = minimize(wanted, dbo.equilibrium(field), 0.0, np.zeros((2, 2)), None)
    assert result.success
    assert result.loss < 1e-8
    # The mean of these offsets is a rounding error, which no step of y = 0 removes.
    field = dbo.equilibrium(lambda x, y, own: y - x + own)
    for drawn in np.random.default_rng(0).normal(size=(20, 4, 2)):
        offsets = drawn - drawn.mean(0)
        result = minimize(first_entry, field, np.zeros(1), np.zeros(2), offsets)
        assert result.success
        np.testing.assert_allclose(result.x, 0.5, atol=1e-3)


@pytest.mark.slow
def test_a_large_root_is_examined():
    game, unstable = Linear(2, 0.5, size=260), Linear(2, 0.5, size=260, shift=-3)
    result = game.minimize()
    assert result.success
    assert game.share(result.x) > 0.999
    assert "unstable" in unstable.minimize().message


def following(x, y, strength):
    """Each of many players follows the others; above 1, the root 0 is unstable."""
    return y - jnp.tanh(strength * y.mean() + x)


HERD = dbo.Problem(lambda x, y, _: y.mean() ** 2 + x**2, dbo.equilibrium(following))


def test_a_large_root_is_a_success_only_if_it_is_found_stable(monkeypatch):
    def verdicts(strength):
        given = 0.0, np.zeros(300), np.full(2, strength)
        return minimize(*HERD, *given).status, bool(dbo.optimality(HERD, *given, 1).ok)

    assert verdicts(0.5) == ("success", True)
    assert verdicts(2.0) == ("lower level", False)
    monkeypatch.setattr(_roots, "_leftmost", lambda *_: np.nan)
    assert verdicts(0.5) == ("unchecked", False)


def test_arnoldis_method_calls_no_unstable_matrix_stable():
    size, eps = 400, np.finfo("f4").eps
    turn = sparse.random(size, size, 0.02, random_state=0)
    identity, cycle = sparse.eye(size), sparse.csr_array(np.roll(np.eye(size), 1, 0))
    scales = sparse.diags(np.geomspace(1, 30, size))

    def flaw(j):
        j = j.tocsr()
        return _roots.flaw_by_products(lambda v: (j @ v, j.T @ v), j.shape[0], eps)

    for stable in (
        identity,
        identity - 0.99 * cycle,
        scales @ (identity - 0.9 * sparse.diags(1 / np.ravel(turn.sum(1) + 1)) @ turn),
        scales + 10 * (turn - turn.T),  # its leftmost eigenvalues are not the smallest
    ):
        assert not flaw(stable)
        assert "unstable" in flaw(sparse.block_diag([stable, [[-30.0]]]))
        assert flaw(sparse.block_diag([stable, [[-0.05]]]))


def test_optimality_certifies_no_detached_target():
    def ok(target):
        field = dbo.equilibrium(lambda x, y, reward: y - target(0.9 * y) - reward - x)
        problem = dbo.Problem(lambda x, y, _: (y - 1) ** 2 + 100 * x**2, field)
        return dbo.optimality(problem, 1 / 110, 1 / 11, np.zeros(2)).ok

    assert ok(lambda y: y)
    assert not ok(jax.lax.stop_gradient)


@pytest.mark.slow
def test_optimality_holds_one_backward_pass_at_a_time():
    rows, field = 10_000, lambda x, y, i: jax.grad(lambda y: jnp.sum(y[i] ** 4))(y) - x
    problem = dbo.Problem(lambda x, y, _: y @ y, dbo.equilibrium(field))
    measure = jax.jit(lambda i: dbo.optimality(problem, 1.0, jnp.ones(256), i, 1))
    compiled = measure.lower(np.arange(rows)[None] % 256).compile()
    assert compiled.memory_analysis().temp_size_in_bytes < 100 * 4 * rows


@pytest.mark.parametrize(
    "options",
    [{}, {"hessian": False}],
    ids=["Jacobian", "products"],
)
def test_bounds_callbacks_and_checkpoints(options, tmp_path):
    high, seen = np.array([GAME.best[0] - 0.5, 9, 9]), []
    run = functools.partial(GAME.minimize, bounds=(None, high), **options)

    def stop(point, history):
        seen.append(point.y.shape)
        if len(seen) == 3:
            raise dbo.Stop

    whole, stopped = run(), run(callbacks=[stop], checkpoint=tmp_path)
    assert seen == [GAME.y.shape] * 3
    assert len(stopped.history) < len(whole.history)
    for resumed in run(checkpoint=tmp_path), run(resume=stopped):
        np.testing.assert_array_equal(resumed.x, whole.x)
        assert resumed.traffic == whole.traffic
    assert whole.success
    assert whole.x[0] == np.float32(high[0])
    x = np.asarray(whole.x, float)
    slope = GAME.slope.T @ (GAME.root(x) - GAME.target) + x / 50
    assert abs(slope[1:]).max() < 0.05 * -slope[0]
    found = dbo.optimality(PROBLEM, x, GAME.y, GAME.data, bounds=(None, high))
    assert found.ok
    assert found.gain < 1e-3


@pytest.mark.parametrize("hessian", [True, False])
def test_each_mean_is_counted_as_a_round(hessian, monkeypatch):
    names, mean = [], Nodes.mean
    monkeypatch.setattr(Nodes, "mean", lambda *a: names.append(a[1]) or mean(*a))
    result = GAME.minimize(hessian=hessian)
    rounds = result.traffic.rounds + result.check_traffic.rounds
    assert rounds == len(names) - names.count("detachment")


def test_a_personal_y_and_real_clients_are_refused():
    method = dbo.algorithms.fg2u_plus(
        PROBLEM, upper_step=0.1, lower_step=0.1, inner_steps=2
    )
    state = method.init(*dbo.replicate((START, GAME.y), 4))
    with pytest.raises(ValueError, match="`true_scores` with a personal y needs"):
        dbo.true_scores(PROBLEM, method, GAME.data)(state)
    with pytest.raises(ValueError, match=r"real clients needs .* `equilibrium`"):
        dbo.minimize(PROBLEM, START, GAME.y, Remote(None))


def test_the_manuals_recipe_with_a_g_and_a_node_without_a_field():
    page = (ROOT / "docs" / "constraints.md").read_text("utf-8")
    examples = doctest.DocTestParser().get_examples(page)
    names = {}
    for example in examples:
        if example.source.startswith(("import", "def constrained")):
            exec(example.source, names)

    def g(x, y, own):
        return own * jnp.sum((y - jnp.stack([x, -x, 2 * x])) ** 2)

    def project(x, u):
        return jnp.clip(u, 0, 1)

    parts = lambda x, y, _: jnp.sum((y - 0.8) ** 2), jax.grad(g, 1), project
    problem, u = names["constrained"](*parts), jnp.array([-1, 0.5, 2])
    assert (
        problem.lower.field(0.7, u, 2.0) == constrained(*parts).lower.field(0.7, u, 2.0)
    ).all()
    result = minimize(*problem, 0.6, np.zeros(3), np.array([0.0, 1, 3]))
    assert result.success
    np.testing.assert_allclose(project(result.x, result.y), [0.8, 0, 1], atol=1e-3)


@pytest.mark.parametrize("delay", [100.0, 1000.0])
def test_large_multipliers_hide_no_wrong_y(delay):
    times, tolled = jnp.array([1.0, 1.3, 1.6]), jnp.array([1.0, 0, 0])
    roads = constrained(
        lambda x, y, _: y @ (times + 2 * y) + (x - 1) ** 2,
        lambda x, y, _: delay + times + 2 * y + x * tolled,
        lambda x, u: optax.projections.projection_simplex(u),
    )
    given = *roads, jnp.array(2.0), jnp.ones(3) / 3, jnp.zeros((4, 1))
    result = minimize(*given)
    flows = optax.projections.projection_simplex(result.y)
    exact = optax.projections.projection_simplex(-(times + result.x * tolled) / 2)
    np.testing.assert_allclose(flows, exact, atol=1e-3)
    for error, status in (0.0, "success"), (0.3, "lower level"):
        end = ending_at(result.x, result.y + error * jnp.array([0, -1, 1]))
        assert minimize(*given, **end).status == status


def test_an_error_about_y_is_not_blamed_on_the_batch():
    def field(x, y, batch):
        return {"a": y["a"] * y.size}

    problem = dbo.Problem(lambda x, y, _: y["a"] ** 2, dbo.equilibrium(field))
    with pytest.raises(AttributeError, match="size"):
        dbo.minimize(problem, 0.5, {"a": 0.0})
