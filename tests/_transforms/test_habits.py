"""The advice for the habits of real training loops gives the right results."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

HERE = {"nodes": 4, "axis_name": None}


def train(tx, gradients, params, steps, state=None):
    """Return the last parameters and state, given `gradients(key, params)`."""

    def step(carry, key):
        params, state = carry
        updates, state = tx.update(gradients(key, params), state, params)
        return (optax.apply_updates(params, updates), state), None

    keys = jax.random.split(jax.random.key(0), steps)
    return jax.lax.scan(step, (params, state or tx.init(params)), keys)[0]


def test_loaded_weights_stay_with_and_without_another_init():
    fresh, loaded = (dbo.replicate(jnp.full(3, value), 4) for value in (5.0, 1.0))
    outer = optax.sgd(0.7, momentum=0.9, nesterov=True)
    tx = dbo.optim.local_updates(
        optax.adam(1e-4), outer, dbo.channels.server(), every=5, **HERE
    )

    @jax.jit
    def distance(state):
        _, state = train(tx, lambda key, p: p - loaded, loaded, 20, state)
        return abs(state.anchor - 1).max()

    assert distance(tx.init(loaded)) == 0
    assert distance(tx.init(fresh)) == 0


@pytest.mark.slow
def test_unused_rows_stay_in_place():
    start, wanted = np.random.default_rng(0).normal(size=(2, 32, 8)) / 10
    used = (np.arange(32) % 2 == 0)[None, :, None]

    def gradients(key, table):
        return used * ((table - wanted)[None] + jax.random.normal(key, (4, 32, 8)) / 50)

    def errors(*compressor):
        adam = optax.adam(optax.cosine_decay_schedule(0.01, 300))
        tx = dbo.optim.cd_adam_plus(adam, *compressor, **HERE)
        table, _ = train(tx, gradients, start, 300)
        return (table - start)[1::2].std(), (table - wanted)[::2].std()

    assert max(errors(dbo.compressors.int8())) < 0.005
    assert max(errors()) < 0.005
    assert errors(dbo.compressors.blockwise(4, 128, unbiased=True))[0] > 0.02


@pytest.mark.parametrize("chunks", [False, True])
def test_a_copied_optimizer_continues_on_other_workers(chunks):
    """Without compression, any number of workers takes the steps of Adam."""
    adam = optax.adam(optax.linear_schedule(0.1, 0.0, 20))
    start, target = jnp.zeros(300), jnp.linspace(-1, 1, 300)

    def plus(n, **place):
        exact = 2 * [dbo.compressors.identity()]
        return dbo.optim.cd_adam_plus(adam, *exact, nodes=n, **place)

    def gradients(n):  # whose mean does not depend on n
        return lambda key, p: (p - target)[None] + jnp.linspace(-1, 1, n)[:, None]

    before, after = (plus(n, mesh=dbo.mesh(n), chunks=chunks) for n in (4, 8))
    params, old = jax.device_get(train(before, gradients(4), start, 5))
    assert optax.tree.get(old, "mu").shape == (4,) * chunks + (300,)
    with pytest.raises(ValueError, match=r"`local_updates`, got tuple.*tree\.set"):
        dbo.optim.resize(old, params, 8)
    old = dbo.migrate(old, plus(4, axis_name=None).init(params))
    new = plus(8, axis_name=None).init(params)
    new = optax.tree.set(new, optimizer=optax.tree.get(old, "optimizer"))
    new = dbo.migrate(new, after.init(params))
    found, _ = train(after, gradients(8), params, 5, new)
    wanted, _ = train(adam, lambda key, p: p - target, start, 10)
    chex.assert_trees_all_close(jax.device_get(found), wanted, atol=1e-6)


def test_a_tracker_keeps_the_mean_of_gradients_in_bfloat16():
    ring = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
    tracking = dbo.strategies.gradient_tracking(
        dbo.channels.exact(ring), optax.sgd(0.01)
    )
    tx = dbo.communicate(tracking, **HERE)

    def gradients(key, params):
        noise = jax.random.normal(key, params.shape, jnp.bfloat16)
        return (params.astype(jnp.bfloat16) + noise).astype(params.dtype)

    def bias(dtype):
        _, state = train(tx, gradients, jnp.zeros((4, 64), dtype), 1000)
        own = (optax.tree.get(state, name) for name in ("tracker", "direction"))
        tracker, direction = (np.float64(a).mean(0) for a in own)
        return (tracker - direction).std()

    assert max(bias(jnp.float32), bias(jnp.bfloat16)) < 1e-4


def test_compressed_gossip_trains_a_leaf_with_small_gradients():
    rng = np.random.default_rng(0)
    targets = {"a": rng.normal(size=(4, 100)), "b": rng.normal(size=(4, 20))}
    ring = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
    gossip = dbo.channels.choco(ring, dbo.compressors.blockwise(4), gamma=0.6)
    adam = optax.adam(optax.cosine_decay_schedule(0.02, 600))
    tx = dbo.communicate(dbo.strategies.gradient_tracking(gossip, adam), **HERE)

    def gradients(key, params):
        a, b = optax.tree.sub(params, targets).values()
        return {"a": 1000 * (a + 0.3 * jax.random.normal(key, a.shape)), "b": b}

    params, _ = train(tx, gradients, optax.tree.zeros_like(targets), 600)
    np.testing.assert_allclose(params["b"].mean(0), targets["b"].mean(0), atol=0.01)
