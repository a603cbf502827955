"""A script for two processes with two devices each: `two_hosts.py DIRECTORY`."""

import sys
import time
from pathlib import Path

import chex
import jax
import numpy as np
import optax
import pytest
from jax.experimental.multihost_utils import process_allgather, sync_global_devices

import dbojax as dbo


def training(mesh, n, step):
    """Parameters and state in which the momentum of worker i is step + i."""
    channel = dbo.channels.ef14(dbo.compressors.top_k(1))
    tx = dbo.optim.local_updates(
        optax.adam(0.1), optax.sgd(1.0), channel, every=1, nodes=n, mesh=mesh
    )
    params = dbo.place(np.ones((n, 3), np.float32), mesh)
    momentum = dbo.place(np.float32(step + np.indices((n, 3))[0]), mesh)
    return params, optax.tree.set(tx.init(params), mu=momentum)


def no_host_waits(top, own, mesh):
    """Process 1 begins its save when process 0 has finished two."""
    rows = dbo.place(np.arange(4.0), mesh)
    deadline = time.monotonic() + 60
    while own and not (top / "done").exists():
        assert time.monotonic() < deadline, "process 0 waits"
        time.sleep(0.01)
    for step in (1, 2):
        dbo.save(top / "alone", step, {"rows": rows, "position": 10 * own + step})
    (top / "done").touch()
    sync_global_devices("saved")
    step, tree = dbo.restore(top / "alone", {"rows": 0 * rows, "position": 0})
    assert (step, tree["position"]) == (2, 10 * own + 2)


def a_complete_save_wins(top, own, mesh):
    """Process 1 dies before it saves step 20."""
    for directory in (top / "shared", top / f"apart-{own}"):
        held = {step: training(mesh, 4, step) for step in (10, 20)}
        dbo.save(directory, 10, held[10])
        if own == 0:
            dbo.save(directory, 20, held[20])
        sync_global_devices("saved")
        with pytest.warns(UserWarning, match="step 20 lacks some arrays"):
            step, tree = dbo.restore(directory, training(mesh, 4, 0))
        assert step == 10
        momentum = process_allgather(tree[1].inner[0].mu, tiled=True)
        assert momentum[:, 0].tolist() == [10, 11, 12, 13]


def shards_move_between_hosts(top, own, mesh):
    """An array that is saved by columns is restored by rows; one disk flips a bit."""
    directory, whole = top / f"columns-{own}", np.arange(16.0).reshape(4, 4)
    columns = jax.NamedSharding(mesh, jax.P(None, "nodes"))
    for step in (1, 2):
        dbo.save(directory, step, jax.device_put(step * whole, columns))
    like = dbo.place(0 * whole, mesh)
    step, rows = dbo.restore(directory, like)
    assert (step, rows.sharding) == (2, like.sharding)
    chex.assert_trees_all_equal(process_allgather(rows, tiled=True), 2 * whole)
    if own:
        (directory / "dbojax-save-2-1-of-2/arrays.npz").write_bytes(b"")
    with pytest.warns(UserWarning, match="Restoring step 1"):
        step, rows = dbo.restore(directory, like)
    chex.assert_trees_all_equal(process_allgather(rows, tiled=True), whole)


def peers_clean_one_directory(top, own, mesh):
    """Both processes prune the same parts at the same time."""
    rows = dbo.place(np.arange(4.0), mesh)
    for step in range(60):
        sync_global_devices("together")
        dbo.save(top / "busy", step, rows)
    sync_global_devices("saved")
    names = sorted(path.name for path in (top / "busy").iterdir())
    assert names == [f"dbojax-save-{s}-{p}-of-2" for s in (58, 59) for p in (0, 1)]


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    dbo.processes.start()
    for check in (
        no_host_waits,
        a_complete_save_wins,
        shards_move_between_hosts,
        peers_clean_one_directory,
    ):
        check(Path(sys.argv[1]), jax.process_index(), dbo.mesh(4))
