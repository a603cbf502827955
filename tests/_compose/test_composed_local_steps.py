"""`compose(local_steps=...)` against SCAFFOLD in NumPy, and its constraints."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from optax.projections import projection_non_negative

import dbojax as dbo
from dbojax.algorithms import Phase, compose

N, K, RATES, RNG = 8, 10, np.array([0.01, 0.05, 0.05]), np.random.default_rng(0)
H, C, T = DATA = RNG.uniform(0.3, 3, (N, 6)), *RNG.normal(size=(2, N, 6))
BEST = T.mean(0) - (H * C).sum(0) / H.sum(0)
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b[2]) ** 2) / 2,
    lambda x, y, b: b[0] @ (y - x - b[1]) ** 2 / 2,
)
S, SOBA, SERVER = dbo.strategies, dbo.oracles.soba(PROBLEM), dbo.channels.server()


def phase(channel=SERVER):
    return Phase(*(S.allreduce(channel, optax.sgd(rate)) for rate in RATES))


def loop(exchanges, gain):
    common, control = np.zeros((3, 1, 6)), np.zeros((3, N, 6))
    for _ in range(exchanges):
        v, mean, total = common + 0 * control, control.mean(1, keepdims=True), 0
        for _ in range(K):
            x, y, z = v
            d = np.array([H * z, H * (y - x - C), H * z - y + T]) - control + mean
            v, total = v - RATES[:, None, None] * d, total + d
        common, control = v.mean(1, keepdims=True), control + gain * (total / K - mean)
    return common[:, 0]


def run(method, steps, place=lambda tree: tree):
    state = method.init(*place((0 * H, 0 * H)))
    return dbo.run(method, jax.random.key(0), state, place(DATA), steps)


def test_it_equals_a_loop_and_is_exact_where_averaging_is_not():
    method = compose(PROBLEM, SOBA, phase(), local_steps=K)
    state, history = run(method, 7)
    np.testing.assert_allclose(np.array(state[:3])[:, -1], loop(7, 0.5), atol=1e-7)
    assert history["rounds"][-1] == 2 * 7
    assert history["products"][-1] == 2 * K * 7
    np.testing.assert_allclose(run(method, 400)[0].x[0], BEST, atol=1e-7)
    assert abs(loop(400, 0)[0] - BEST).max() > 0.01


def test_other_phases_are_refused():
    x, y, z, *_ = whole = phase()
    for phases in (
        [Phase(x=x), Phase(y=y, z=z)],
        [whole._replace(times=2)],
        [whole._replace(y=S.diffusion_cta(dbo.channels.local(), optax.sgd(1.0)))],
        [phase(dbo.channels.ef21(dbo.compressors.top_k(0.5)))],
    ):
        with pytest.raises(ValueError, match="`local_steps` needs"):
            compose(PROBLEM, SOBA, *phases, local_steps=K)


def test_a_projected_y_needs_the_penalty_and_a_projected_z():
    free, penalty = phase().y, dbo.oracles.penalty(PROBLEM, 100.0)
    bound = S.moving_average(S.projected(free, projection_non_negative), 0.5)
    for oracle, z in (None, free), (None, bound), (penalty, free):
        with pytest.warns(UserWarning, match="y is projected.*oracles.penalty"):
            dbo.algorithms.single_loop(PROBLEM, x=free, y=bound, z=z, oracle=oracle)
    compose(PROBLEM, penalty, Phase(bound, bound, bound))  # warnings are errors here
