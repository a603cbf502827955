"""Training loops that are saved and restarted, also on other devices and machines."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from tests._checkpoint import two_hosts
from tests.helpers import loops


@pytest.mark.parametrize("name", ["plain", "TrainState", "nnx", "equinox"])
def test_a_loop_continues_with_the_same_numbers(name, tmp_path):
    _, whole = loops.train(name, 9, tmp_path / "whole")
    loops.train(name, 6, tmp_path / "parts")
    done, found = loops.train(name, 9, tmp_path / "parts")
    assert done == 6
    np.testing.assert_array_equal(found, whole)
    assert len(list((tmp_path / "parts").iterdir())) == 2  # steps that are kept


def local(n, channel):
    tx = dbo.optim.local_updates(
        optax.adam(0.1), optax.sgd(1.0), channel, every=1, nodes=n
    )
    params = dbo.replicate(jnp.zeros(6), n)
    return tx, params, tx.init(params)


@pytest.mark.parametrize("n", [3, 6])
def test_another_number_of_workers_continues(n, tmp_path):
    """Unsent changes count once, and memories keep the mean that the server knows."""
    for channel in (
        dbo.channels.ef14(dbo.compressors.top_k(2)),
        dbo.channels.ef21(dbo.compressors.top_k(2)),
    ):
        tx, params, state = local(4, channel)
        for _ in range(3):
            gradients = jnp.arange(24.0).reshape(4, 6) - 10
            updates, state = tx.update(gradients, state, params)
            params = optax.apply_updates(params, updates)
        dbo.save(tmp_path, 3, (params, state))
        _, fresh, start = local(n, channel)
        done, (fewer, found) = dbo.restore(tmp_path, (fresh, start))
        assert done == 3
        np.testing.assert_array_equal(found.anchor, state.anchor)
        np.testing.assert_array_equal(fewer, jnp.repeat(state.anchor[None], n, 0))
        np.testing.assert_array_equal(found.inner[0].mu[:4], state.inner[0].mu[:n])
        (before,), (after,) = state.channel, found.channel
        if jax.tree.leaves(after.server):
            np.testing.assert_allclose(after.workers.mean(0), after.server, rtol=1e-6)
        else:
            np.testing.assert_array_equal(after.workers[:4], before.workers[:n])
            assert not after.workers[4:].any()


def test_two_hosts_save_alone_and_restore_together(tmp_path):
    """The assertions are in the script, and a failure is its exit status."""
    assert dbo.processes.launch([two_hosts.__file__, str(tmp_path)], 2, devices=2) == 0
    # One host is lost, and with it two of four workers.
    like = two_hosts.training(dbo.mesh(2), 2, 0)
    with pytest.warns(UserWarning, match="step 10 .* No save is complete"):
        step, (_, state) = dbo.restore(tmp_path / "apart-1", like)
    assert (step, state.inner[0].mu[:, 0].tolist()) == (10, [12, 13])
