"""The defaults do not end above their start, and a run that does says so."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._systems.step_sizes import measurements

A, RING = dbo.algorithms, dbo.topology.ring(4)
CHASE = dbo.Problem(
    lambda x, y, t: jnp.sum((y - t) ** 2), lambda x, y, t: jnp.sum((y - x) ** 2)
)
TARGETS = 0.5 + 0.5 * np.random.default_rng(0).normal(size=(4, 20))


def solved(method, start, data, steps):
    state, history = dbo.run(
        method, jax.random.key(0), method.init(*start), data, steps
    )
    return *jax.device_get(dbo.node_mean(method.solution(state))), history


def test_an_optimum_near_the_start():
    rng = np.random.default_rng(0)
    a = np.logspace(0, -1.24, 16)[:, None] * np.linalg.qr(rng.normal(size=(16, 16)))[0]
    t = np.tile(0.03 * rng.normal(size=16), (4, 1))
    problem = CHASE._replace(lower=lambda x, y, t: jnp.sum((a @ (y - x)) ** 2))
    x, _, _ = solved(A.ef_soba_plus(problem, 300), (0 * t, 0 * t), t, 300)
    assert np.sum((x - t) ** 2) < np.sum(t**2)


def test_x_does_not_run_away_from_a_slow_lower_step():
    def run(**options):
        options |= {"lower_step": optax.adam(0.003), "compressor": None}
        method, best = A.ef_soba_plus(CHASE, 2000, **options), TARGETS.mean(0)
        x, _, history = solved(method, [0 * TARGETS] * 2, TARGETS, 2000)
        return np.linalg.norm(x - best) / np.linalg.norm(best), history.problems()

    (tied, silent), (loose, [said]) = run(), run(penalty=2.0)
    assert (tied < 0.2, silent) == (True, [])
    assert loose > 1
    assert "`lower_step`" in said
    assert "`tie=0.05`" in said


def test_the_default_penalty_follows_the_scales_from_any_start(key):
    @jax.jit
    def both(y, curved, linear, of_g):
        problem = dbo.Problem(
            lambda x, y, b: curved * jnp.sum((y - 2) ** 2) / 2 + linear * y.sum(),
            lambda x, y, b: of_g * y @ y / 2,
        )
        return measurements.smoothness(problem, key, 0.0, jnp.full(9, y), None)

    for y in 0.0, 2.0, 50.0:  # the minima of g and of f
        np.testing.assert_allclose(both(y, 0.01, 0.0, 5.0), [0.01, 5])
    np.testing.assert_allclose(both(0.0, 0.0, 8.0, 1.0), [2, 1])
    np.testing.assert_allclose(both(0.0, 0.0, 0.0, 5.0), [0, 5])
    assert not both(0.0, 3.0, 0.0, np.nan).any()


def test_descent_is_stable_at_the_step_size_of_g():
    method = A.ef_soba_plus(CHASE, 400, lower_step=0.5, compressor=None)
    x, _, _ = solved(method, [0 * TARGETS] * 2, TARGETS, 400)
    np.testing.assert_allclose(x, TARGETS.mean(0), atol=0.02)


def test_the_tie_of_a_composed_method_equals_a_loop(key):
    move = dbo.strategies.allreduce(dbo.channels.server(), optax.sgd(0.1))
    parts = CHASE, dbo.oracles.penalty(CHASE, 2.0), A.Phase(move, move, move)
    method, (x, y, z) = A.compose(*parts, tie=0.05), np.zeros((3, 20))
    for _ in range(9):
        own = -0.1 * (2 * (y - x) + y - TARGETS.mean(0))
        x, y, z = x - 0.4 * (z - y), y + 0.6 * own + 0.05 * (z - y), z - 0.2 * (z - x)
    np.testing.assert_allclose(
        solved(method, [0 * TARGETS] * 2, TARGETS, 9)[:2], (x, z)
    )
    for tie in -0.1, 0.5, np.nan, "0.05":
        with pytest.raises(ValueError, match="`tie` must be"):
            A.compose(*parts, tie=tie)
    with pytest.raises(ValueError, match="copy of y"):
        A.compose(CHASE, dbo.oracles.soba(CHASE), parts[2], tie=0.05)
    with pytest.raises(ValueError, match="`tie` needs a `lower_step`"):
        A.c2dfb_plus(CHASE, 9, graph=RING, tie=0.05)


def test_any_method_reports_a_loss_that_grew():
    steps = {"upper_step": 0.15, "lower_step": 0.025}
    method = A.soba(CHASE, channel=dbo.channels.server(), **steps)
    *_, history = solved(method, jnp.zeros((2, 2)), jnp.ones(2), 500)
    assert "got worse" in history.problems()[0]

    def said(**columns):
        return bool(dbo.History(columns).problems())

    t, noise = np.linspace(0, 1, 400), np.random.default_rng(0).normal(size=400)
    again = np.exp(-20 * t) + 0.7 * t
    for name in "hyperobjective", "upper", "lower", "loss":
        assert said(**{name: again + 0.05 * noise - 3})
        assert not said(**{name: np.exp(-20 * t) + noise})
    assert not said(upper=again, hypergrad_norm=np.exp(-20 * t))
    assert not said(upper=again, hyperobjective=1 - t)


def test_the_limits_of_the_penalty_are_named():
    assert "stop_gradient" in A.ef_soba_plus.__doc__
    assert "stop_gradient" in dbo.oracles.penalty.__doc__


@pytest.mark.slow
def test_minimize_advises_a_lower_step_for_a_network():
    rng = np.random.default_rng(2)
    a = rng.normal(size=(2, 3, 60, 20))
    b = abs(a[..., 0]) + a[..., 1] + 0.3 * rng.normal(size=(2, 3, 60))

    def f(x, y, d):
        return jnp.mean((jax.nn.relu(d[0] @ y[:-1]) @ y[-1] - d[1]) ** 2)

    problem = dbo.Problem(
        f, lambda x, y, d: f(x, y, d) + 0.02 * jnp.exp(x) * jnp.sum(y**2)
    )
    given = rng.normal(size=(21, 16)) / 4, dbo.Batch(*zip(a, b, strict=True))
    with (
        jax.enable_x64(False),
        pytest.warns(Warning, match="ef_soba_plus, lower_step="),
    ):
        dbo.minimize(problem, 0.0, *given)
