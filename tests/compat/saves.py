"""Directories of `dbo.save`, of runs on several hosts, and of a backward pass.

In a checkout of the release, this writes the directories that the tests open:

    PYTHONPATH=. python saves.py saves.zip
"""

import contextlib
import os
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import dbojax as dbo
from tests.compat import runs

STEPS, EVERY, LAST = 12, 4, 8  # of the last checkpoint before an interruption
ROWS = np.cos(np.arange(1.0, 1 + 4 * 9 * 3)).reshape(4, 9, 3)


def leaves(value):
    """A leaf of each kind."""
    return {
        "array": jnp.full((2, 3), float(value)),
        "half": jnp.full(3, value, jnp.bfloat16),
        "host": np.full(2, value),
        "key": jax.random.key(value),
        "count": value,
        "rate": value / 2,
        "empty": jnp.zeros((3, 0)),
        "function": jnp.tanh,
    }


class Tied(nnx.Module):
    """A model whose output layer is its embedding."""

    def __init__(self, value):
        self.embed = nnx.Param(jnp.full((2, 3), float(value)))
        self.gain = nnx.Param(jnp.full(3, value + 1.0))
        self.head = self.embed


def loop(directory, steps):
    """Train four workers from the last save on; return its step, and the model."""
    mesh = dbo.mesh(4)
    channel = dbo.channels.ef14(dbo.compressors.top_k(2))
    tx = dbo.optim.local_updates(
        optax.adam(0.1), optax.sgd(0.7, 0.9), channel, every=2, nodes=4, mesh=mesh
    )

    @jax.jit
    def step(params, state):
        updates, state = tx.update(params - ROWS[:, 0], state, params)
        return optax.apply_updates(params, updates), state

    params = dbo.place(np.zeros((4, 3)), mesh)
    done, held = dbo.restore(directory, (params, tx.init(params)))
    for t in range(done + 1, steps + 1):
        held = step(*held)
        if t % EVERY == 0:
            dbo.save(directory, t, held)
    return done, np.asarray(held[1].anchor)


def run(batches, steps, mesh=None, **options):
    """Run a walk toward the mean of the batches."""

    def step(key, x, batch):
        x = 0.9 * x + 0.1 * batch.mean(1) + 0.01 * jax.random.normal(key, x.shape)
        return x, {"size": jnp.abs(x).sum(), "positive": x[0] > 0}

    x = np.zeros((4, 3)) if mesh is None else dbo.place(np.zeros((4, 3)), mesh)
    return dbo.run(step, jax.random.key(1), x, batches, steps, every=EVERY, **options)


def sampler():
    return dbo.data.samplers.minibatches(jnp.asarray(ROWS), batch_size=2)


def gradient(directory, steps_seen, interrupt=False):
    """Differentiate a training run; ``interrupt`` ends it amid the backward pass."""

    def batch_at(step):
        steps_seen.append(step)
        if interrupt and step == 3 and steps_seen.count(3) == 2:
            raise KeyboardInterrupt
        return ROWS[step % 4, 0]

    def loss(x, params, batch):
        return jnp.sum(x * (params - batch) ** 2)

    train = dbo.training(loss, optax.sgd(0.1, 0.5), batch_at, STEPS, 2, directory)
    return jax.grad(lambda x: train(x, jnp.zeros(3)).sum())(jnp.ones(3))


def on_two_hosts(top):
    dbo.processes.start()
    own, mesh = jax.process_index(), dbo.mesh(4)
    loop(top / f"loop-{own}", LAST)
    run(ROWS, LAST, mesh, checkpoint=top / f"apart-{own}")
    run(ROWS, LAST, mesh, checkpoint=top / "shared")


def main(path):
    with tempfile.TemporaryDirectory() as name:
        top = Path(name)
        for step in (1, 2):
            dbo.save(top / "leaves", step, leaves(step))
        dbo.save(top / "tied", 3, Tied(3))
        run(sampler(), LAST, checkpoint=top / "sampler")
        with contextlib.suppress(KeyboardInterrupt):
            gradient(top / "backward", [], interrupt=True)
        assert dbo.processes.launch([__file__, "--host", name], 2, devices=2) == 0
        runs.pack(name, path)


if __name__ == "__main__":
    os.environ["JAX_ENABLE_X64"] = "1"
    jax.config.update("jax_enable_x64", True)
    if sys.argv[1] == "--host":
        on_two_hosts(Path(sys.argv[2]))
    else:
        main(sys.argv[1])
