"""A step of each system inside the user's own `jax.pmap` on eight devices."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from tests.helpers import toys

A, K, TASK, KEY = dbo.algorithms, dbo.compressors, toys.task(), jax.random.key(0)
STEPS = {"upper_step": 0.02, "lower_step": 0.1}
METHODS = {
    "c2dfb": A.c2dfb(
        TASK.problem,
        graph=dbo.topology.ring(8),
        compressor=K.top_k(2),
        inner_steps=1,
        **STEPS,
    ),
    "ef_soba": A.ef_soba(TASK.problem, compressor=K.random_k(2), **STEPS),
    "fg2u": A.fg2u(TASK.problem, inner_steps=1, directions=2, **STEPS),
}


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS.values(), ids=METHODS)
def test_each_device_holds_a_node(method):
    def step(x, y, batch):
        state, _ = method.step(KEY, method.init(x, y), batch)
        return jnp.concatenate([state.x, state.y], axis=1)

    given = *dbo.replicate((TASK.x0, TASK.y0), 8), TASK.batch
    ends = jax.pmap(step, "nodes")(*jax.tree.map(lambda leaf: leaf[:, None], given))
    np.testing.assert_allclose(ends[:, 0], jax.jit(step)(*given), atol=1e-12)


def test_each_device_is_a_worker_of_cd_adam():
    def step(gradients, **place):
        tx, params = dbo.optim.cd_adam(0.1, K.sign(), **place), jnp.zeros(5)
        return tx.update(gradients, tx.init(params), params)[0]

    gradients = jax.random.normal(KEY, (8, 5))
    wanted = jax.jit(lambda g: step(g, nodes=8, axis_name=None))(gradients)
    np.testing.assert_allclose(jax.pmap(step, "nodes")(gradients), [wanted] * 8)


def test_each_device_runs_a_whole_federation():
    method = dbo.federated.rabo(TASK.problem, capacities=[1.0] * 8, **STEPS)

    def step(x):
        state = method.init(*dbo.replicate((x, TASK.y0), 1))
        return method.step(KEY, state, TASK.batch)[0].x

    starts = jax.random.normal(KEY, (8, *TASK.x0.shape))
    with dbo.nodes.along(None):
        ends = jax.pmap(step)(starts)
    np.testing.assert_allclose(ends[3], jax.jit(step)(starts[3]))


def trace(method, axis, devices=8):
    def step(x, y, batch):
        return method.step(KEY, method.init(x, y), batch)[0].x

    given = *dbo.replicate((TASK.x0, TASK.y0), 8), TASK.batch
    blocks = jax.tree.map(lambda a: a.reshape(devices, -1, *a.shape[1:]), given)
    jax.eval_shape(jax.pmap(step, axis), *blocks)


@pytest.mark.parametrize(
    ("method", "axis"),
    [
        (A.soba(TASK.problem, channel=dbo.channels.server(), **STEPS), "batch"),
        (METHODS["fg2u"], None),
    ],
)
def test_another_axis_name_is_refused(method, axis):
    with pytest.raises(ValueError, match=r"separate.*axis_name='nodes'"):
        trace(method, axis)
    with dbo.nodes.along(None):
        trace(method, axis)


@pytest.mark.parametrize("devices", [4, 8])
def test_divided_clients_are_referred_to_a_mesh(devices):
    method = dbo.federated.rafbo(TASK.problem, capacities=[1.0] * 8, **STEPS)
    with pytest.raises(ValueError, match=r"dbo\.mesh\(8\)"):
        trace(method, "nodes", devices)
