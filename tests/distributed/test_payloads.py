"""Between processes, compressed payloads cross, with the results of one device."""

from unittest import mock

import chex
import jax
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.nodes import routes

C, CH, KEY = dbo.compressors, dbo.channels, jax.random.key(0)


def as_processes():
    """Return a context in which the devices of this process count as processes."""
    return mock.patch.object(routes, "spans_processes", return_value=True)


def test_gathered_submodels_equal_one_device():
    def loss(x, y, rows):
        return ((rows @ x @ y - 1) ** 2).mean()

    method = dbo.federated.rafbo_plus(
        dbo.Problem(loss, loss),
        capacities=[1, 0.5, 0.5, 0.5] * 2,
        labels=("_ h", "h"),
        rescale=("io", "i"),
        participants=5,
        compressor=C.blockwise(),
        upper_step=0.01,
        lower_step=0.01,
    )
    rng, mesh = np.random.default_rng(0), dbo.mesh(8, devices=jax.devices()[:4])
    *start, data = (rng.normal(size=s) / 8 for s in ((256, 32), 32, (8, 2, 256)))
    mask = dbo.Participation(np.arange(8) != 2, 7)

    def step(state, data):
        return method.step(KEY, state, data, mask=mask)[0]

    with as_processes():
        given = dbo.start(method, *start, mesh, n=8), dbo.place(data, mesh)
        program = jax.jit(step).lower(*given).compile()
    expected = jax.jit(step)(method.init(*dbo.replicate(tuple(start), 1)), data)
    chex.assert_trees_all_close(program(*given), expected, atol=1e-12)
    dense = 2 * 3 * start[0].nbytes
    assert sum(dbo.testing.wire(program).values()) < dense / 5


@pytest.mark.slow
@pytest.mark.parametrize("kind", [CH.ef14, CH.ef21])
def test_between_processes_a_channel_sends_about_what_it_counts(kind):
    channel, v = kind(C.blockwise(), C.blockwise()), jax.random.normal(KEY, (8, 2**15))
    *wanted, traffic = jax.jit(channel.send)(KEY, v, channel.init(0 * v))
    with as_processes():
        v = dbo.place(np.asarray(v), dbo.mesh(8))
        given = KEY, v, jax.jit(channel.init)(0 * v)
        program = jax.jit(channel.send).lower(*given).compile()
    np.testing.assert_allclose(program(*given)[0], wanted[0], atol=1e-12)
    assert sum(dbo.testing.wire(program).values()) < 1.1 * traffic.total


def test_a_server_stays_whole_within_a_process_and_where_workers_may_be_lost():
    mesh, channel = dbo.mesh(8), CH.ef14(C.blockwise(), C.blockwise())
    v, sgd = dbo.place(np.ones((8, 8192)), mesh), optax.sgd(1.0)
    assert channel.init(v).down.shape == (8192,)
    with as_processes():
        assert jax.eval_shape(channel.init, v).down.shape == v.shape
        relay = CH.relay(dbo.topology.ring(8), channel)
        assert jax.eval_shape(relay.init, v).down.shape == (8192,)
        [memory] = (
            dbo.optim.local_updates(sgd, sgd, channel, 2, mesh=mesh).init(v).channel
        )
    assert memory.down.shape == (8192,)
    assert memory.workers.sharding.is_equivalent_to(v.sharding, 2)
