"""`local_updates` with control variates minimizes the mean of non-IID losses."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from tests.reference.local_steps import summary

C, N, K, CODE = dbo.channels, 8, 5, dbo.compressors.blockwise()
RNG = np.random.default_rng(0)
CURVATURES, TARGETS = RNG.uniform(0.1, 2, (N, 6)), RNG.normal(size=(N, 6))
START = {"a": np.ones((N, 4)), "b": np.ones((N, 2))}


def flat(tree):
    return jnp.concatenate([tree["a"], tree["b"]], -1)


def built(inner=None, channel=None, **options):
    given = inner or optax.sgd(0.2), optax.sgd(1.0), channel or C.server(), K
    options = {"axis_name": None, "control_variates": True} | options
    return dbo.optim.local_updates(*given, **options)


def trained(tx, exchanges, start=START, absent=0):
    def step(carry, t):
        params, state = carry
        rows = CURVATURES * (flat(params) - TARGETS)
        mask = dbo.participation(jax.random.key(t), N, N - absent) if absent else None
        gradients = {"a": rows[:, :4], "b": rows[:, 4:]}
        updates, state = tx.update(gradients, state, params, mask=mask)
        return (optax.apply_updates(params, updates), state), None

    scan = functools.partial(jax.lax.scan, step, xs=jnp.arange(K * exchanges))
    return jax.jit(scan)((start, tx.init(start)))[0]


def solution(weights=None):
    return np.average(CURVATURES * TARGETS, 0, weights) / np.average(
        CURVATURES, 0, weights
    )


@pytest.mark.core
def test_a_numpy_loop_with_momentum():
    a, m, common, velocity = np.ones(6), np.zeros((N, 6)), 0, 0
    leaves = slice(4), slice(4, 6)
    for _ in range(4):
        v, c, mean = np.tile(a, (N, 1)), m - common, 0
        for _ in range(K):
            d = CURVATURES * (v - TARGETS) - c
            velocity, mean = 0.5 * velocity + d, mean + d / K
            v = v - 0.2 * velocity
        rows = [summary(d, u - a, 1, leaves) for d, u in zip(mean, v, strict=True)]
        along, *sizes = np.swapaxes(rows, 0, 1)
        s, (sigma, omega) = c + along, np.mean(sizes, 1)
        m, common = (m + s) / 2, (common + s.mean(0)) / 2
        length = summary(s.mean(0), a, 1, leaves)[1]
        a = a - omega * s.mean(0) / np.maximum(sigma, length)
    _, state = trained(built(optax.sgd(0.2, 0.5)), 4)
    np.testing.assert_allclose(flat(state.anchor), a, atol=1e-12)
    assert state.traffic.message == 8 * (6 + 2 * 2 + 1)


def test_one_device_equals_eight_and_the_state_follows_optax_and_resize():
    options, mesh = (optax.adam(0.05), C.ef14(CODE, CODE)), dbo.mesh(N)
    params, one = trained(tx := built(*options), 6)
    placed = built(*options, mesh=mesh, axis_name="nodes")
    _, eight = trained(placed, 6, dbo.place(START, mesh))
    chex.assert_trees_all_close(one.anchor, eight.anchor, atol=1e-8)

    zeroed = optax.tree.map_params(tx, jnp.zeros_like, one)
    assert optax.tree.norm(one.channel) > 0 == optax.tree.norm(zeroed.channel)
    params, state = dbo.optim.resize(one, params, 3)
    chex.assert_trees_all_equal_shapes(state.channel, tx.init(params).channel)
    assert optax.tree.norm(state.channel) == 0


def test_refusals():
    mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(N)))
    lossy = C.server(CODE), C.ef21(CODE), C.ef14(CODE, decay=0.9)
    for channel in C.exact(mix), C.ef14(CODE, per_sender=True), *lossy:
        with pytest.raises(ValueError, match="`control_variates` needs a `channel`"):
            built(channel=channel)
    for options in {"delay": 1}, {"fragments": 2}, {"keep": 0.5}:
        with pytest.raises(ValueError, match="`control_variates` cannot be used with"):
            built(**options)
    with pytest.raises(ValueError, match="`samples` and `control_variates`"):
        dbo.optim.protocol(built(nodes=N), lambda w, b: w.sum(), jnp.ones(2))
