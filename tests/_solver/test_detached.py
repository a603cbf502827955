"""A `stop_gradient` that hides terms from the hypergradient is named; no other is."""

import functools
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax._tracing import detached
from dbojax.distributed import rounds

pytestmark = pytest.mark.usefixtures("float32")  # whose rounding must not accuse
KEY, DISCOUNT, stop = jax.random.key(0), 0.8, jax.lax.stop_gradient
_rng = np.random.default_rng(0)
MOVES = _rng.dirichlet(np.full(6, 0.3), 6)
REWARDS, WANTED, ZERO = _rng.uniform(size=(3, 6)), _rng.normal(size=6), np.zeros(6)
NAMED = r"`stop_gradient`.*dbo\.equilibrium"


def upper(x, value, reward):
    return jnp.sum((value - WANTED) ** 2) / 2 + 5 * x @ x


def td_loss(x, value, target, reward):
    return jnp.sum((value - reward - x - DISCOUNT * MOVES @ target) ** 2) / 2


def td(x, value, reward):
    return td_loss(x, value, stop(value), reward)


def soft_td(x, value, reward):
    ahead = stop(jax.nn.logsumexp(jnp.stack([value, value[::-1]]), 0))
    return td_loss(x, value, ahead, reward)


def hypergradient(x):
    inverse = np.linalg.inv(np.eye(6) - DISCOUNT * MOVES)
    return inverse.T @ (inverse @ (REWARDS.mean(0) + x) - WANTED) + 10 * x


@jax.custom_vjp
def clipped(v):
    """The identity, whose gradient is clipped."""
    return v


clipped.defvjp(lambda v: (v, None), lambda _, bar: (jnp.clip(bar, -0.01, 0.01),))


def entropy(logits):
    return -jax.nn.log_softmax(logits)[0] - jax.nn.softmax(logits)[1]


def in_bfloat16(y):
    return entropy((MOVES @ y).astype("bfloat16")).astype(y.dtype)


def iterated(y):
    return jax.lax.while_loop(lambda v: v @ v > 1e-3, lambda v: v / 2, y)


def straight_through(y):
    """Rounding to a fine grid has no derivative, so it takes that of the identity."""
    return jnp.sum((y + stop(jnp.round(1e7 * y) / 1e7 - y) - 1) ** 2)


HARMLESS = {
    "a supplied derivative": straight_through,
    "a large offset": lambda y: jnp.sqrt(1 + (y - 293) ** 2).mean() + entropy(y),
    "a large constant": lambda y: 1e7 + entropy(y),
    "a custom_vjp": lambda y: entropy(clipped(y)),
    "a saturated softmax": lambda y: jax.nn.logsumexp(20 * y) - 20 * y[5],
    "bfloat16": in_bfloat16,
    "max and abs": lambda y: jnp.abs(y).max() + entropy(jnp.abs(y)),
    "a random key": lambda y: entropy(y * jax.random.bernoulli(KEY, 0.5, y.shape)),
    "a detached constant": lambda y: y @ stop(jnp.cos(WANTED)),
    "a detached mask": lambda y: jnp.sum(stop(y > 1) * y**2),
    "no derivative": lambda y: y @ y + y @ stop(iterated(y)),
}
HARMFUL = {
    "a target": lambda y: td(ZERO, y, REWARDS[0]),
    "beside a large constant": lambda y: 1e7 + td(ZERO, y, REWARDS[0]),
    "in jit": lambda y: jax.jit(soft_td)(ZERO, y, REWARDS[0]),
    "in checkpoint": lambda y: jax.checkpoint(td)(ZERO, y, REWARDS[0]),
    "in scan": lambda y: jax.lax.map(lambda r: td(ZERO, y, r), REWARDS).sum(),
    "in cond": lambda y: jax.lax.cond(y @ y < 0, upper, td, ZERO, y, REWARDS[0]),
    "a weight": lambda y: jnp.sum(stop(1 / jnp.sqrt(1 + y**2)) * (y - 1) ** 2),
    "with a logarithm": lambda y: jnp.log(y + 1).sum() * stop(y.sum()),
}


@pytest.mark.parametrize("name", HARMLESS | HARMFUL)
def test_only_a_stop_gradient_that_changes_the_gradient_is_found(name):
    f = (HARMLESS | HARMFUL)[name]
    excess = jax.jit(functools.partial(detached.excess, f))
    for y in jnp.zeros(6), jnp.array([0.1, 0.2, 0.3, 0.4, 0.5, 2.0]):
        assert (excess(y) > 0) == (name in HARMFUL)


@pytest.mark.parametrize(("size", "is_found"), [(1.0, False), (0.003, True)])
def test_a_quantizer_passes_unless_the_weights_are_as_small_as_its_grid(size, is_found):
    def ridge(inputs, truth, y):
        quantized = y + stop(jnp.round(128 * y) / 128 - y)
        errors = inputs @ (quantized - truth)
        return jnp.mean(jnp.sqrt(1 + errors**2)) + 0.1 * y @ y

    def excess(inputs, truth):
        return detached.excess(functools.partial(ridge, inputs, truth), truth)

    rng = np.random.default_rng(0)
    draws = rng.normal(size=(20, 30, 4)), size * rng.normal(size=(20, 4))
    assert (np.mean(jax.jit(jax.vmap(excess))(*draws) > 0) > 0.25) == is_found


def on_clients(problem):
    own = rounds.Objectives(problem, ZERO, ZERO)

    def exchange(requests):
        load = lambda client, *_: REWARDS[client]  # noqa: E731
        return {c: rounds.reply(own, load, c, ".", r) for c, r in requests.items()}

    return rounds.clients(3, exchange)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["shared", "personal", "by a method", "on clients"])
def test_minimize_does_not_certify_a_detached_target(how):
    problem = dbo.Problem(upper, soft_td)
    data = on_clients(problem) if how == "on clients" else REWARDS
    method = {"method": dbo.algorithms.ef_soba_plus, "steps": 50}
    options = {"personal": {"personal": True}, "by a method": method}.get(how, {})
    with pytest.warns(UserWarning, match=NAMED):
        result = dbo.minimize(problem, ZERO, ZERO, data, **options)
    assert result.status == "lower level"


def test_a_bonus_for_a_soft_q_learner_is_no_success():
    """Newton's method converges here, but to a bonus that is not the best."""
    rng = np.random.default_rng(1)
    moves = rng.dirichlet(np.full(10, 0.1), (10, 3))
    rewards, wish = rng.uniform(size=(4, 10, 3)), rng.normal(size=10)

    def leader(x, q, reward):
        walk = jnp.einsum("sa,sat->st", jax.nn.softmax(2 * q), moves)
        gain = jnp.linalg.solve(jnp.eye(10) - DISCOUNT * walk, wish).mean()
        return 0.05 * jnp.sum(x**2) - (1 - DISCOUNT) * gain

    def learner(x, q, reward):
        ahead = stop(jax.nn.logsumexp(2 * q, 1) / 2)
        return jnp.sum((q - reward - x - DISCOUNT * moves @ ahead) ** 2) / 2

    zero = np.zeros((10, 3))
    with pytest.warns(UserWarning, match=NAMED):
        result = dbo.minimize(dbo.Problem(leader, learner), zero, zero, rewards)
    assert result.status == "lower level"


def test_clients_with_a_softmax_succeed():
    problem = dbo.Problem(upper, lambda x, y, r: td_loss(x, y, y, r) + entropy(y) / 50)
    assert dbo.minimize(problem, ZERO, ZERO, on_clients(problem)).status == "success"


@pytest.mark.slow
def test_the_check_runs_on_a_mesh():
    data = dbo.place(REWARDS, dbo.mesh(3))

    def status(lower):
        problem = dbo.Problem(lambda x, y, own: upper(x, y, own) + own @ y, lower)
        return dbo.minimize(problem, ZERO, ZERO, data).status

    assert status(lambda x, y, reward: td_loss(x, y, y, reward)) == "success"
    for lower in td, lambda x, y, reward: td(x, y, 1.0):  # the second reads no data
        with pytest.warns(UserWarning, match=NAMED):
            assert status(lower) == "lower level"


def test_run_checks_a_field_on_a_mesh():
    _, method, state = soba(dbo.equilibrium(jax.grad(td, 1)))
    state = method.init(*dbo.place((state.x, state.y), dbo.mesh(3)))
    with pytest.raises(ValueError, match="`stop_gradient` in the field"):
        dbo.run(method, KEY, state, dbo.place(REWARDS, dbo.mesh(3)), 3)


def soba(lower):
    sizes = {"upper_step": 0.02, "lower_step": 0.5}
    problem = dbo.Problem(upper, lower)
    method = dbo.algorithms.soba(problem, channel=dbo.channels.server(), **sizes)
    return problem, method, method.init(*dbo.replicate((ZERO, ZERO), 3))


def test_true_scores_are_nan_where_soba_has_stopped_at_a_wrong_x():
    problem, method, state = soba(td)
    state, history = dbo.run(method, KEY, state, REWARDS, 1000)
    assert history["hypergrad_norm"][-1] < 1e-4
    assert np.linalg.norm(hypergradient(state.x[0])) > 10
    with pytest.warns(UserWarning, match=NAMED):
        scores = dbo.true_scores(problem, method, REWARDS)(state)
    assert np.isnan(list(scores.values())).all()


@pytest.mark.parametrize("form", ["one batch", "donated", "sampler", "host", "seeds"])
def test_run_refuses_a_detached_target_in_a_field(form):
    _, method, state = soba(dbo.equilibrium(jax.grad(td, 1)))
    batches = {
        "sampler": lambda key, step: REWARDS + jnp.cos(step),
        "host": dbo.from_host(lambda step: REWARDS),
    }.get(form, REWARDS)
    options = {"donated": {"donate": True}, "seeds": {"seeds": 2}}.get(form, {})
    with pytest.raises(ValueError, match="`stop_gradient` in the field"):
        dbo.run(method, KEY, state, batches, 9, every=3, **options)


def test_the_field_of_the_advice_is_right_and_silent():
    def field(x, value, reward):
        tilt = 1e-9 * jax.nn.softmax(value)  # for its harmless `stop_gradient`
        return jax.grad(td_loss, 1)(x, value, value, reward) + tilt

    _, method, state = soba(dbo.equilibrium(field))
    with warnings.catch_warnings(action="error"):
        state, _ = dbo.run(method, KEY, state, REWARDS, 3000)
    assert np.linalg.norm(hypergradient(state.x[0])) < 1e-2
