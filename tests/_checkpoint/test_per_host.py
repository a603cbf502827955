"""Training loops that are saved and restarted, also on other devices and machines."""

import shutil

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from tests._checkpoint import two_hosts
from tests.helpers import loops


@pytest.mark.parametrize(
    "name",
    [
        "plain",
        pytest.param("TrainState", marks=pytest.mark.slow),
        pytest.param("nnx", marks=pytest.mark.slow),
        pytest.param("equinox", marks=pytest.mark.slow),
    ],
)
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_every_loop_continues_on_one_two_and_four_processes(tmp_path, monkeypatch):
    """Each machine has a folder; those of new machines are empty."""
    monkeypatch.setenv("JAX_ENABLE_X64", "1")  # as here; dropout draws other masks then
    whole = {name: loops.train(name, 15, tmp_path / name)[1] for name in loops.LOOPS}
    for name in loops.LOOPS:
        loops.train(name, 3, tmp_path / f"0-{name}")
    for processes, steps, done in ((2, "6,9", [3, 6]), (4, "12,15", [9, 12])):
        result = tmp_path / f"{processes}.npz"
        script = [loops.__file__, steps, str(tmp_path / "{}-"), str(result)]
        assert dbo.processes.launch(script, processes, devices=4 // processes) == 0
        with np.load(result) as found:
            for name in loops.LOOPS:
                assert found[f"done {name}"].tolist() == done
    with np.load(tmp_path / "4.npz") as found:
        for name, expected in whole.items():
            np.testing.assert_allclose(found[name], expected, atol=1e-5, err_msg=name)
            copies = tmp_path / f"copies-{name}"  # of all folders, for one process
            for process in range(4):
                folder = tmp_path / f"{process}-{name}"
                shutil.copytree(folder, copies, dirs_exist_ok=True)
            done, again = loops.train(name, 15, copies)
            assert done == 15
            np.testing.assert_array_equal(again, found[name])


@pytest.mark.slow
def test_two_hosts_save_alone_and_restore_together(tmp_path):
    """The assertions are in the script, and a failure is its exit status."""
    assert dbo.processes.launch([two_hosts.__file__, str(tmp_path)], 2, devices=2) == 0
    # One host is lost, and with it two of four workers.
    like = two_hosts.training(dbo.mesh(2), 2, 0)
    with pytest.warns(UserWarning, match="step 10 .* No save is complete"):
        step, (_, state) = dbo.restore(tmp_path / "apart-1", like)
    assert (step, state.inner[0].mu[:, 0].tolist()) == (10, [12, 13])
