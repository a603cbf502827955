"""Runs that are interrupted, and the calls that continue them.

In a checkout of the release, this writes the folders that `test_stored_data.py` opens:

    PYTHONPATH=. python runs.py runs.zip
"""

import pickle
import shutil
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo

STEPS, EVERY, LAST = 12, 4, 8  # of the last checkpoint before an interruption
ROWS = np.cos(np.arange(1.0, 1 + 7 * 4 * 3)).reshape(7, 4, 3)


def upper(x, y, goal):
    return jnp.sum((y - goal) ** 2) / 2


def lower(x, y, goal):
    return jnp.sum((y - x - goal) ** 2)


def drawn(key, step):
    return jnp.asarray(ROWS)[step % 7] + 0.01 * jax.random.normal(key, (4, 3))


def loaded(step):
    return ROWS[step % 7]


BATCHES = {"drawn": drawn, "loaded": dbo.from_host(loaded), "fixed": ROWS[0]}


def solve(name, **settings):
    """Run a method over a ring; with a mesh for the batches that the host loads."""
    ring = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
    method = dbo.algorithms.sparkle(
        dbo.Problem(upper, lower),
        channel=dbo.channels.choco(ring, dbo.compressors.identity(), 0.5),
        upper_step=0.1,
        lower_step=0.1,
    )
    x = jnp.zeros((4, 3))
    if name == "loaded":
        x = dbo.place(x, dbo.mesh(4))
    return dbo.run(
        method,
        jax.random.key(1),
        method.init(x, x),
        BATCHES[name],
        STEPS,
        every=EVERY,
        evaluate=lambda state: {"size": jnp.abs(state.x).max()},
        **settings,
    )


def losses(params, data):
    return (params["slope"] * data + params["shift"] - jnp.sin(data)) ** 2


def train(folder=None, interrupt=False):
    """Return the sum of the trained parameters, and its slope in the weights."""
    batches = dbo.epochs(np.linspace(-1, 1, 24), batch_size=8, epochs=4, seed=2)

    def batch_at(step):
        if interrupt and step == LAST:
            raise KeyboardInterrupt
        return batches.batch_at(step)

    run = dbo.training(
        dbo.weighted(losses),
        optax.adam(0.1, eps_root=1e-8),
        batch_at,
        steps=STEPS,
        segment=EVERY // 2,
        folder=folder,
    )
    params = {"slope": jnp.ones(()), "shift": jnp.zeros(())}

    def total(weights):
        return sum(jax.tree.leaves(run(weights, params)))

    return jax.value_and_grad(total)(jnp.ones(24))


def interrupted(call, *args, **settings):
    try:
        call(*args, **settings)
    except KeyboardInterrupt:
        return
    raise AssertionError("The run ended.")


def stop(state, history):
    del state
    if len(history) == STEPS:
        raise KeyboardInterrupt


def pack(top, path):
    """Write a directory as a zip file that does not name it."""
    for file in Path(top).rglob("commit_success.txt"):
        file.write_text(file.read_text().replace(top, ""))
    shutil.make_archive(str(Path(path).with_suffix("")), "zip", top)


def main(path):
    """Write the folders, and beside them the results of whole runs."""
    with tempfile.TemporaryDirectory() as top:
        whole = {}
        for name in BATCHES:
            state, history = solve(name)
            whole[name] = jax.tree.map(np.asarray, state), dict(history)
        solve("fixed", checkpoint=Path(top, "fixed"))
        for name in ("drawn", "loaded"):
            interrupted(solve, name, checkpoint=Path(top, name), callbacks=[stop])
        whole["training"] = jax.tree.map(np.asarray, train())
        interrupted(train, Path(top, "training"), interrupt=True)
        Path(top, "whole").write_bytes(pickle.dumps(whole))
        pack(top, path)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_num_cpu_devices", 8)
    main(sys.argv[1])
