"""Between processes, compressed payloads cross, with the results of one device."""

import chex
import jax
import numpy as np
import pytest

import dbojax as dbo
from benchmarks.common.processes import as_processes

C, CH, KEY = dbo.compressors, dbo.channels, jax.random.key(0)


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


def test_a_channel_says_once_that_chunks_would_pay():
    c, v = C.blockwise(), dbo.place(np.zeros((8, 8192)), dbo.mesh(8))
    CH.ef14(c, c).init(v)  # within one process
    with as_processes():
        for channel in CH.ef14(c, c), CH.ef21(c, c):
            with pytest.warns(UserWarning, match="Pass `chunks=True`"):
                jax.eval_shape(channel.init, v)
            jax.eval_shape(lambda v, init=channel.init: init(v), v)
        for silent in (
            CH.ef14(c, c, chunks=True),
            CH.ef14(c),
            CH.ef21(C.top_k(0.1), C.top_k(0.1)),
            CH.relay(dbo.topology.ring(8), CH.ef14(c, c)),
        ):
            chex.assert_tree_all_finite(jax.jit(silent.init)(v))
