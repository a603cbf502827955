"""On a graph, a user's optimizer moves a network as far as on pooled batches."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._systems.c2dfb import ahead

N = 8
CHANNEL = dbo.channels.exact(
    dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(N))), 0.6
)


def end(strategy, directions):
    def step(carry, d):
        return strategy.update(jax.random.key(0), carry[0], d, carry[1])[:2], None

    v = jnp.zeros(directions.shape[1:])
    return jax.lax.scan(step, (v, strategy.init(v)), directions)[0][0]


def test_a_linear_optimizer_takes_the_steps_of_plain_tracking(key):
    directions, sgd = jax.random.normal(key, (20, N, 3)), optax.sgd(0.1, 0.9)
    ours = end(ahead.tracking(CHANNEL, sgd, CHANNEL, N), directions)
    plain = end(dbo.strategies.gradient_tracking(CHANNEL, sgd), directions)
    np.testing.assert_allclose(ours, plain, rtol=1e-6)


def test_adam_follows_a_noisy_slope_as_fast_as_on_the_mean(key):
    directions, adam = 0.1 + jax.random.normal(key, (300, N, 200)), optax.adam(0.01)
    pooled = dbo.strategies.allreduce(dbo.channels.server(), adam)
    plain = dbo.strategies.gradient_tracking(CHANNEL, adam)
    ours = ahead.tracking(CHANNEL, adam, CHANNEL, N)
    wanted, plain, ours = (end(own, directions).mean() for own in (pooled, plain, ours))
    assert plain / wanted < 0.5
    assert ours / wanted == pytest.approx(1, abs=0.25)


@pytest.mark.slow
def test_a_bias_beside_sparse_leaves_reaches_consensus(key):
    """Unrotated messages sent it as a multiple of its size, so it diverged."""
    problem = dbo.Problem(*[lambda x, y, _: 0.0 * optax.tree.sum((x, y))] * 2)
    method = dbo.algorithms.c2dfb_plus(
        problem, 60, graph=dbo.topology.ring(N), lower_step=0.1, penalty=1.0
    )
    zeros, bias = list(jnp.zeros((8, N, 15))), jax.random.normal(key, (N, 1))
    state = method.init(*[[0 * bias, *zeros]] * 2)._replace(z=[bias, *zeros])

    def step(state, key):
        bias, *others = state.z
        others = [a.at[:, 0].add(jax.random.normal(key, N)) for a in others]
        state = state._replace(z=[bias, *others])
        return method.step(key, state, jnp.zeros(N))[0], None

    state, _ = jax.lax.scan(step, state, jax.random.split(key, 60))
    assert state.z[0].std() < 0.1 * bias.std()
