"""What the "+" forms need for networks as x and as y."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._systems.step_sizes import penalized

A, RING = dbo.algorithms, dbo.topology.ring(4)
FORMS = {"server": A.ef_soba_plus, "ring": functools.partial(A.c2dfb_plus, graph=RING)}
FOLLOW = dbo.Problem(
    lambda x, y, t: jnp.sum((y - t) ** 2),
    lambda x, y, t: jnp.sum((y - x[: len(y)]) ** 2),
)


def solved(method, x, y, batches, steps, n=4, seed=0):
    start = method.init(*dbo.replicate((x, y), n))
    return dbo.run(method, jax.random.key(seed), start, batches, steps)


def test_an_outlier_is_sent_at_once_and_zeros_stay(key):
    rng, c = np.random.default_rng(0), dbo.compressors.blockwise(rotate=False)
    v = np.stack([np.full(256, 0.01), np.ones(256), rng.normal(size=256)])
    v[0, 7], v[1, 7], v[2, ::2] = -1, 15, 0
    sent = np.asarray(c.decompress(c.compress(key, v), v))
    np.testing.assert_allclose(sent[0], -np.eye(256)[7])
    np.testing.assert_allclose(sent[1], v[1].mean())  # here the others weigh more
    assert not sent[2, ::2].any()


@jax.custom_vjp
def square(v):
    """It has no second derivative, like a fused kernel."""
    return v**2


square.defvjp(
    lambda v: (v**2, v),
    lambda v, d: (
        d * jax.pure_callback(lambda a: 2 * a, v, v, vmap_method="expand_dims"),
    ),
)


@pytest.mark.slow
def test_lower_step_takes_gradients_only_and_the_solution_minimizes_g():
    problem = dbo.Problem(
        lambda x, y, b: square(y["w"][0] - b).mean(),
        lambda x, y, b: square(y["w"][0] - x) + square(y["frozen"]),
    )
    adam = optax.adam(optax.cosine_decay_schedule(0.05, 300))
    frozen = optax.chain(adam, optax.freeze({"w": False, "frozen": True}))
    result = dbo.minimize(
        problem,
        0.0,
        {"w": np.ones(8), "frozen": 1.0},
        np.full((4, 10), 4.0),
        method=functools.partial(FORMS["ring"], lower_step=frozen),
        steps=300,
        bounds=(None, 2.0),
        check_rounds=0,
    )
    # x is at its bound. The other copy ends well beyond it, toward the minimum of f.
    np.testing.assert_allclose([result.x, result.y["w"][0]], 2, atol=0.01)
    assert (np.append(result.y["w"][1:], result.y["frozen"]) == 1).all()


@pytest.mark.slow
def test_with_lower_step_a_mesh_equals_one_device(key):
    targets = np.random.default_rng(0).normal(size=(4, 40))
    problem = FOLLOW._replace(upper=lambda x, y, t: FOLLOW.upper(x, y, t) + x @ x)
    method = FORMS["server"](problem, 30, lower_step=optax.adam(0.1))
    one, _ = solved(method, *targets[:2], targets, 30)
    mesh = dbo.mesh(4, devices=jax.devices()[:4])
    given = dbo.start(method, *targets[:2], mesh, 4), dbo.place(targets, mesh)
    many, _ = dbo.run(method, jax.random.key(0), *given, 30)
    chex.assert_trees_all_close(*jax.device_get((one[:3], many[:3])), atol=1e-6)


@pytest.mark.parametrize("rest", [0, 1e3, -1e3], ids=["factor", "decay", "negative"])
def test_the_default_penalty_takes_the_slope_at_y_unless_x_is_a_factor_of_g(rest):
    problem = FOLLOW._replace(lower=lambda x, y, t: jnp.exp(x) * y @ y + rest)
    oracle = penalized.Penalized(problem, optax.sgd(0.1), None, None).oracle
    y, z = np.array([[1.0, 2.0], [3.0, -1.0]])
    (d_x, _, _), _ = oracle.directions(None, 0.0, y, z, 5.0, np.zeros(2))
    np.testing.assert_allclose(d_x, 5 * 2 * (y if rest else z) @ (y - z))
    assert [calls.gradients for calls in oracle.calls] == [4, 2, 1]


@pytest.mark.parametrize("tie", [None, 0.3])
def test_a_y_that_its_optimizer_keeps_positive_stays_in_the_domain_of_g(tie):
    def projected(updates, y):
        return jnp.maximum(y + updates, 1e-3) - y

    problem = dbo.Problem(  # f pulls y far below z, and both fall to their bound
        lambda x, y, t: jnp.sum((y - t) ** 2),
        lambda x, y, t: jnp.sum(y - jnp.exp(x) * jnp.log(y)),
    )
    descent = optax.chain(optax.adam(0.3), optax.stateless(projected))
    method = A.ef_soba_plus(problem, 200, lower_step=descent, tie=tie, compressor=None)
    targets = np.tile([-30.0, 2.0], (4, 1))
    state, history = solved(method, np.zeros(2), np.ones(2), targets, 200)
    chex.assert_tree_all_finite((state[:3], history["hypergrad_norm"]))
    assert state.y.min() > 0
    if tie is None:  # the other one slows x too much for so short a run
        np.testing.assert_allclose(state.z[0], [0, 2], atol=0.3)


def test_the_arguments_of_the_penalty(key):
    def rounds(**options):
        method, v = FORMS["ring"](FOLLOW, 9, **options), np.ones((4, 2))
        step = lambda: method.step(key, method.init(v, v), v)[1]  # noqa: E731
        return jax.eval_shape(step).traffic.rounds

    assert (rounds(lower_step=0.1), rounds(lower_step=0.1, inner_steps=10)) == (2, 11)
    for build in FORMS.values():
        with pytest.raises(ValueError, match="`penalty` needs a `lower_step`"):
            build(FOLLOW, 9, penalty=1.0)
        with pytest.raises(ValueError, match="penalty"):
            build(FOLLOW, 9, lower_step=0.1, penalty=0.0)


@pytest.mark.slow
def test_steps_that_leave_a_narrow_basin_are_named_and_the_default_stays():
    def upper(x, y, t):
        return 1.1 - jnp.exp(-1e3 * jnp.sum((x - t) ** 2)) + y @ y

    def run(**options):
        problem = dbo.Problem(upper, lambda x, y, t: y @ y)
        method = A.ef_soba_plus(problem, 100, compressor=None, **options)
        state, history = solved(method, np.ones(4), np.zeros(2), np.full(4, 1.01), 100)
        return abs(state.x - 1.01).max(), history.problems()

    error, [said] = run(upper_step=optax.adam(optax.linear_schedule(0, 1, 10)))
    assert error > 0.1
    assert "The steps of x were too large" in said
    for reach in 1, 100:
        assert run(reach=reach) == (pytest.approx(0, abs=1e-3), [])


@pytest.mark.slow
@jax.enable_x64(False)
def test_a_solved_policy_evaluation_has_no_finding():
    rng = np.random.default_rng(0)
    features, moves = rng.uniform(size=(200, 10)), rng.uniform(size=(200, 200))
    moves /= moves.sum(1, keepdims=True)
    rewards = (rng.uniform(size=(10, 200, 200)) * moves).sum(-1)
    ahead = 0.95 * moves @ features
    problem = dbo.Problem(
        lambda x, y, reward: jnp.mean((features @ x - y) ** 2) / 2,
        lambda x, y, reward: jnp.sum((y - reward - ahead @ x) ** 2) / 2,
    )
    method = A.ef_soba_plus(problem, 1000)
    state, history = solved(method, jnp.zeros(10), jnp.zeros(200), rewards, 1000, 10)
    best = np.linalg.lstsq(features - ahead, rewards.mean(0))[0]
    assert np.linalg.norm(state.x[0] - best) < 0.01 * np.linalg.norm(best)
    assert history["progress_overshoot"].max() > 3  # which the rule has corrected
    assert history.problems() == []


@pytest.mark.slow
def test_a_z_that_diverges_is_named_and_lower_step_repairs_it():
    def lower(x, y, t):  # y[1] starts at a maximum
        return (y[0] - x) ** 2 + jnp.cos(y[1]) / 10 + t * y[0] * y[1] ** 2

    def run(**options):
        method = A.ef_soba_plus(
            FOLLOW._replace(lower=lower), 200, compressor=None, **options
        )
        return solved(method, 0.0, np.zeros(2), dbo.Batch(np.ones(4), np.zeros(4)), 200)

    said, waiting = run()[1].problems()
    assert "still waiting" in waiting
    assert "g is not convex" in said
    assert "`lower_step`" in said
    state, history = run(lower_step=0.4)
    np.testing.assert_allclose(state.x, 1, atol=0.02)
    assert not history.problems()


def test_a_history_says_only_what_it_supports():
    falling, ones = np.linspace(3, 1, 50), np.ones(50)
    noisy, growing = falling + np.resize([0.2, -0.2], 50), np.geomspace(0.1, 1e3, 50)

    def said(upper, **fields):
        columns = {f"progress_{name}": column for name, column in fields.items()}
        return " ".join(dbo.History(columns | {"upper": upper}).problems())

    assert "Increase `steps`" in said(falling, residual_z=3 * ones)
    assert not said(noisy, residual_z=3 * ones, overshoot=9 * ones)
    assert "too large" in said(3 * ones, residual_z=3 * ones, overshoot=9 * ones)
    unknown = said(noisy, residual_z=growing, residual_y=ones, curvature=ones)
    assert unknown.startswith("z diverges:")
    assert "Increase" not in unknown
    assert "not convex" in said(noisy, residual_z=growing, curvature=-ones)
