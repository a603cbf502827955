"""A node whose gradient is often not finite does not silently lose its weight."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

HERE, TARGETS = {"nodes": 3, "axis_name": None}, np.array([0.0, 3.0, 6.0])
RING = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(3)))
SGD = optax.sgd(0.05)
OPTIMIZERS = {
    "local": lambda: dbo.optim.local_updates(
        SGD, optax.sgd(1.0), dbo.channels.server(), 2, **HERE
    ),
    "local on a ring": lambda: dbo.optim.local_updates(
        SGD, optax.sgd(1.0), dbo.channels.exact(RING), 2, **HERE
    ),
    "tracking": lambda: dbo.communicate(
        dbo.strategies.gradient_tracking(dbo.channels.exact(RING), SGD), **HERE
    ),
}


def train(name, period, mask=None):
    tx, start = OPTIMIZERS[name](), jnp.zeros(3)

    def step(key, state, targets):
        updates, kept = tx.update(state[0] - targets, state[1], state[0], mask=mask)
        return (state[0] + updates, kept), {}

    def sampler(key, t):
        return TARGETS + jnp.where(
            t % period == 1 % period, np.array([0, 0, np.nan]), 0
        )

    return dbo.run(step, jax.random.key(0), (start, tx.init(start)), sampler, 3000)[0][
        0
    ]


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_frequent_failures_stop_the_run_and_name_the_node(name):
    with pytest.raises(dbo.DivergedError, match="not finite at node 2"):
        train(name, period=2)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_rare_failures_are_skipped(name):
    np.testing.assert_allclose(train(name, period=200), TARGETS.mean(), atol=1e-3)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_mask_of_the_finite_nodes_trains_without_a_broken_one(name):
    params = train(name, period=1, mask=dbo.Participation(None, 3))
    np.testing.assert_allclose(params, TARGETS[:2].mean(), atol=1e-3)


def test_a_worker_that_fails_while_it_is_masked_may_return():
    tx, start = OPTIMIZERS["local"](), jnp.zeros(3)

    def step(key, state, t):
        is_in = (jnp.arange(3) != 2) | (t >= 40)
        gradients = jnp.where(is_in, state[0] - TARGETS, jnp.nan)
        mask = dbo.Participation(is_in, 2)
        updates, kept = tx.update(gradients, state[1], state[0], mask=mask)
        return (state[0] + updates, kept), {}

    given = step, jax.random.key(0), (start, tx.init(start)), lambda key, t: t
    np.testing.assert_allclose(dbo.run(*given, 400)[0][0], TARGETS.mean(), atol=1e-3)
