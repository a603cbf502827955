"""The true F and its gradient against closed forms."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._compose.compose import local_update

# y is x / a, or x / 2 if it is shared.
DATA = jnp.array([1.0, 3.0])
PROBLEM = dbo.Problem(
    lambda x, y, a: jnp.sum((y - 1) ** 2), lambda x, y, a: jnp.sum(a * y**2 / 2 - x * y)
)
MOVE = dbo.strategies.allreduce(dbo.channels.server(), optax.sgd(0.01))
SHARED = dbo.algorithms.single_loop(PROBLEM, x=MOVE, y=MOVE, z=MOVE)


def measured(method, x, problem=PROBLEM, **options):
    state = method.init(*dbo.replicate((x, 0 * x), 2))
    return list(dbo.true_scores(problem, method, DATA, **options)(state).values())


def test_shared_personal_bounded_and_large():
    x = jnp.array([1.0, 5.0])
    assert measured(SHARED, x) == pytest.approx([2.5, 2.5**0.5, 1])
    assert measured(SHARED, x, bounds=(1, 5)) == pytest.approx([2.5, 2.5**0.5, 1])
    assert measured(SHARED, x, bounds=(x, None)) == pytest.approx([2.5, 0.5, 1])
    assert measured(SHARED, jnp.zeros(400)) == pytest.approx([400, 20, 0])
    own = dbo.algorithms.single_loop(
        PROBLEM, x=MOVE, y=local_update(), z=local_update()
    )
    assert measured(own, jnp.array([3.0])) == pytest.approx([2, 2, 1])
    # At x = 3, the shared solution is 1.5, and the personal ones are 3 and 1.
    for method, y, error in (
        (SHARED, [1, 1], 1 / 3),
        (SHARED, [6, 6], 0.75),
        (own, [3, 4], 0.6),
    ):
        state = method.init(jnp.full((2, 1), 3.0), jnp.array(y, float)[:, None])
        scores = dbo.true_scores(PROBLEM, method, DATA)(state)
        assert scores["true_lower_error"] == pytest.approx(error)


def test_a_run_measures_each_seed_and_pays_nothing(key):
    given = SHARED, key, SHARED.init(jnp.ones(2), jnp.zeros(2)), DATA, 9
    evaluate = dbo.true_scores(PROBLEM, SHARED, DATA)
    state, history = dbo.run(*given, evaluate=evaluate, seeds=2)
    np.testing.assert_allclose(history["true_loss"][-1], (state.x[:, 0] / 2 - 1) ** 2)
    assert np.all(history["rounds"][-1] == 18)


@pytest.mark.parametrize("is_personal", [False, True])
def test_kept_scores_follow_an_edit(is_personal, compilations):
    cell = {"target": 1.0, "weights": np.ones(1), "rule": 1.0}

    def upper(x, y, a):
        through = jax.custom_vjp(lambda y: y)
        through.defvjp(lambda y: (y, None), lambda _, g: (cell["rule"] * g,))
        return cell["weights"] @ (through(y) - cell["target"]) ** 2

    problem = dbo.Problem(upper, lambda x, y, a: jnp.sum((y - x) ** 2))
    move = local_update() if is_personal else MOVE
    method = dbo.algorithms.single_loop(problem, x=MOVE, y=move, z=move)
    state = method.init(jnp.full((2, 1), 4.0), jnp.zeros((2, 1)))
    scores = dbo.true_scores(problem, method, DATA)

    def loss_and_norm():
        return pytest.approx(list(scores(state).values())[:2])

    assert loss_and_norm() == [9, 6]
    compilations.clear()
    assert loss_and_norm() == [9, 6]
    assert not compilations
    cell["weights"][0] = 3
    assert loss_and_norm() == [27, 18]
    if not is_personal:
        cell["target"] = 2.0
        assert loss_and_norm() == [12, 12]
        cell["rule"] = 0.5
        assert loss_and_norm() == [12, 6]


@pytest.mark.parametrize(
    ("lower", "cause"),
    [
        (lambda x, y, a: -y @ y, "saddle"),
        (lambda x, y, a: (y[0] - x[0]) ** 2, "singular"),
        (lambda x, y, a: jnp.log(y - 1).sum(), "not finite"),
    ],
)
def test_a_failed_solve_gives_no_number(lower, cause):
    with pytest.warns(UserWarning, match=cause):
        found = measured(SHARED, jnp.ones(2), PROBLEM._replace(lower=lower))
    assert np.isnan(found).all()


def test_a_y_that_has_exploded_still_gives_f():
    matrix = np.random.default_rng(0).normal(size=(30, 20))

    def loss(x, y, _):
        return jnp.mean((matrix @ y - x) ** 2)

    problem = dbo.Problem(loss, loss)
    state = SHARED.init(jnp.ones(2), jnp.full((2, 20), 1e100))
    least = np.linalg.lstsq(matrix, np.ones(30))[1][0] / 30
    scores = dbo.true_scores(problem, SHARED, DATA)(state)
    assert scores["true_loss"] == pytest.approx(least)


def squared(x, y, target):
    return (y - target) ** 2


def with_solver(inner, estimator=dbo.hypergradients.reverse):
    """Return F and its norm at x = 6, for the targets 1 and 3."""
    problem, data = dbo.Problem(squared, squared), jnp.array([1.0, 3.0])
    hyper = estimator(problem, inner(problem))
    method = dbo.algorithms.personal(
        problem, channel=dbo.channels.server(), upper_step=0.1, hyper=hyper
    )
    state = method.init(jnp.full(2, 6.0), jnp.zeros(2))
    return list(dbo.true_scores(problem, method, data)(state).values())[:2]


def descent(*start):
    return lambda p: dbo.hypergradients.descent(p, optax.sgd(0.25), 1, *start)


def test_a_solver_that_starts_afresh_defines_f():
    # From x, one step halves the distance to the target.
    assert with_solver(descent(lambda key, x, y: x)) == pytest.approx([4.25, 2])


@pytest.mark.parametrize(
    "wrap",
    [
        lambda oracle: dbo.oracles.scheduled(lambda t: dbo.oracles.storm(oracle, 0.5)),
        lambda oracle: oracle._replace(directions=lambda *a: oracle.directions(*a)),
    ],
    ids=["our wrappers", "a user's"],
)
def test_the_solver_of_an_oracle_defines_f_in_a_composed_method(wrap):
    problem = dbo.Problem(*[lambda x, y, target: (y - target) ** 2] * 2)
    hyper = dbo.hypergradients.reverse(problem, descent(lambda key, x, y: x)(problem))
    x = dbo.strategies.allreduce(dbo.channels.server(), optax.sgd(0.1))
    own = dbo.strategies.diffusion_cta(dbo.channels.local(), optax.sgd(1.0))
    oracle = wrap(dbo.oracles.from_hypergradient(hyper))
    method = dbo.algorithms.compose(problem, oracle, dbo.algorithms.Phase(x, own, own))
    state = method.init(jnp.full(2, 6.0), jnp.zeros(2))
    scores = dbo.true_scores(problem, method, jnp.array([1.0, 3.0]))(state)
    assert [*scores.values()][:2] == pytest.approx([4.25, 2])


def test_the_solver_of_an_oracle_defines_f_with_federated_clients():
    def oracle(p):
        hyper = dbo.hypergradients.reverse(p, descent(lambda key, x, y: x)(p))
        return dbo.oracles.from_hypergradient(hyper)

    problem = dbo.Problem(*[lambda x, y, target: jnp.sum((y - target) ** 2)] * 2)
    f, x = dbo.federated, jnp.full(1, 6.0)
    channel = f.channel(f.fleet(f.layout(x, x, ("unit", "unit")), [1, 1]))
    for clients in {"capacities": [1, 1]}, {"channel": channel}:
        method = f.rabo(problem, upper_step=0.1, lower_step=1, oracle=oracle, **clients)
        measure = dbo.true_scores(problem, method, jnp.array([1.0, 3.0]))
        scores = measure(method.init(x[None], x[None]))
        assert [*scores.values()][:2] == pytest.approx([4.25, 2])


@pytest.mark.slow
def test_other_solvers():
    assert with_solver(descent()) == pytest.approx([0, 0], abs=1e-6)
    estimator = dbo.hypergradients.zeroth_order

    def rate(key, x, y, target):
        return 0.05 * x * target

    found = with_solver(lambda _: rate, estimator)
    assert found == pytest.approx([5 * 0.7**2, 5 * 2 * 0.7 * 0.05])

    def on_host(function):
        def inner(key, x, y, target):
            like = jax.ShapeDtypeStruct((), x.dtype)
            return jax.pure_callback(
                function, like, x, target, vmap_method="sequential"
            )

        return lambda _: inner

    exact = on_host(lambda x, target: target)
    assert with_solver(exact, estimator) == pytest.approx([0, 0], abs=1e-6)
    with pytest.warns(UserWarning, match="ends away from the minimum of g"):
        found = with_solver(on_host(lambda x, target: (x + target) / 2), estimator)
    assert np.isnan(found).all()


def test_optimality_with_a_personal_y():
    for x, gain in (1.2, 0), (3.0, 1.8):
        found = dbo.optimality(PROBLEM, x, 0.0, DATA, personal=True)
        assert tuple(map(float, found)) == pytest.approx(
            (0.2 + gain, gain, 1), abs=1e-4
        )
