"""The mean is over the workers that a mask names, whatever its `count` is."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

N, CH, SGD = 4, dbo.channels, optax.sgd(0.1)
HERE, MESH = {"nodes": N, "axis_name": None}, {"nodes": N, "mesh": dbo.mesh(N)}
TARGETS = np.arange(8.0).reshape(N, 2) ** 2
MASKS = np.random.default_rng(0).random((24, N)) < 0.5
MASKS[[3, 10]], MASKS[5] = False, True
COUNTS = {"usual": lambda present: 2, "exact": lambda present: present.sum()}


def train(tx, params, count, masks=MASKS):
    def step(carry, present):
        params, state = carry
        mask = dbo.Participation(present, COUNTS[count](present))
        gradients = jnp.broadcast_to(params, TARGETS.shape) - TARGETS
        updates, state = jax.jit(tx.update)(gradients, state, params, mask=mask)
        return (params + updates, state), None

    return jax.jit(lambda p: jax.lax.scan(step, (p, tx.init(p)), masks)[0][0])(params)


@pytest.mark.parametrize(
    "channel",
    [
        CH.server(),
        CH.server(chunks=True),
        CH.server(dbo.compressors.identity(), chunks=True),
        CH.spanning_tree(dbo.topology.ring(N), CH.server()),
    ],
    ids=["server", "dense chunks", "chunks", "tree"],
)
def test_a_channel_needs_all_named_workers_and_no_others(channel):
    @jax.jit
    def mean(v, present):
        mask = dbo.Participation(present, 2)
        return channel.send(jax.random.key(0), v, channel.init(v), mask=mask)[0][0]

    broken = np.where(np.arange(N)[:, None] == 3, np.nan, TARGETS)
    for present in MASKS:
        wanted = broken[present].mean(0) if present.any() else np.nan
        np.testing.assert_allclose(mean(broken, present), wanted)


@pytest.mark.parametrize(
    ("count", "place"), [("usual", HERE), ("exact", HERE), ("exact", MESH)]
)
def test_federated_averaging_with_dropouts_equals_a_loop(count, place):
    outer = optax.sgd(1.0, momentum=0.5)
    tx = dbo.optim.local_updates(SGD, outer, CH.server(), every=2, **place)
    params, anchor, trace = 0 * TARGETS, 0.0, 0.0
    for t, present in enumerate(MASKS):
        params = params - 0.1 * (params - TARGETS)
        if t % 2 and present.any():
            trace = 0.5 * trace + anchor - params[present].mean(0)
            anchor = anchor - trace
        if t % 2:
            params = 0 * params + anchor
    np.testing.assert_allclose(train(tx, 0 * TARGETS, count), params)


def test_control_variates_outlast_a_round_without_workers():
    tx = dbo.optim.local_updates(
        SGD, optax.sgd(1.0), CH.server(), every=2, control_variates=True, **HERE
    )
    params = train(tx, 0 * TARGETS, "usual", np.tile(MASKS, (50, 1)))
    np.testing.assert_allclose(params[0], TARGETS.mean(0), rtol=1e-4)


@pytest.mark.parametrize("count", COUNTS)
def test_cd_adam_plus_with_dropouts_finds_the_optimum(count):
    tx = dbo.optim.cd_adam_plus(SGD, **HERE)
    params = train(tx, np.zeros(2), count, np.tile(MASKS, (25, 1)))
    np.testing.assert_allclose(params, TARGETS.mean(0), rtol=1e-4)


def test_a_method_takes_a_computed_count_and_counts_its_bytes():
    tx = dbo.strategies.allreduce(CH.server(), SGD)
    problem = dbo.Problem(
        lambda x, y, t: (y - t) @ (y - t), lambda x, y, t: x @ y + y @ y
    )
    phase = dbo.algorithms.Phase(x=tx, y=tx, z=tx)
    method = dbo.algorithms.compose(problem, dbo.oracles.soba(problem), phase)
    start, present = method.init(0 * TARGETS, 0 * TARGETS), jnp.arange(N) < 3

    def step(mask):
        return method.step(jax.random.key(0), start, TARGETS, mask)

    state, given = jax.jit(step)(dbo.Participation(present, present.sum()))
    same, traced = jax.jit(lambda p: step(dbo.Participation(p, p.sum())))(present)
    np.testing.assert_allclose(same.z, state.z)
    np.testing.assert_allclose(abs(state.z[0]), 0.2 * TARGETS[:3].mean(0))
    assert given.traffic.total * N == traced.traffic.total * 3
