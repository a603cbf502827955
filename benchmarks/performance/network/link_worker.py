"""One of two workers that train a network over a slow link, in two ways."""

import json
import sys
import time

import dbojax as dbo

dbo.processes.start()

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.experimental.multihost_utils import sync_global_devices
from jax.sharding import NamedSharding, PartitionSpec

from dbojax.tasks import _characters as text

WORKERS, BATCH = 2, 128
ch, co = dbo.channels, dbo.compressors


def start(key, width=32, units=256):
    """Parameters of a network that predicts a character from those before it."""
    keys, inputs = jax.random.split(key), text.LENGTH * width
    return {
        "embed": jax.random.normal(keys[0], (text.CHARACTERS, width)),
        "hidden": jax.random.normal(keys[1], (inputs, units)) * inputs**-0.5,
        "out": jnp.zeros((units, text.CHARACTERS)),
    }


def loss(params, rows):
    seen = params["embed"][rows[:, :-1]].reshape(len(rows), -1)
    logits = jax.nn.relu(seen @ params["hidden"]) @ params["out"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, rows[:, -1]).mean()


def transform(every, steps, mesh):
    """Return Adam on mean gradients, or on each worker with short exchanges."""
    adam = optax.adam(optax.cosine_decay_schedule(0.005, steps, alpha=0.1))
    if every == 0:
        send = dbo.communicate(ch.server(), nodes=WORKERS, mesh=mesh)
        return optax.chain(send, adam)
    top = co.chunked_top_k(1 / 64, chunk=4096)
    message = co.composed(top, co.codebook(bits=2))
    channel = ch.ef14(message, decay=0.95, per_sender=True)
    return dbo.optim.local_updates(adam, optax.sgd(1.0), channel, every, mesh=mesh)


class Training:
    """A training with an exchange every ``every`` steps; 0: of all gradients."""

    def __init__(self, every, steps, rows, mesh):
        self.every, self.steps, self.rows = every, steps, rows
        self.seconds, self.losses, self.busy = [], [], 0.0
        tx, params = transform(every, steps, mesh), start(jax.random.key(0))
        if every:
            params = dbo.place(dbo.replicate(params, WORKERS), mesh)
        else:
            everywhere = NamedSharding(mesh, PartitionSpec())
            params = jax.jit(lambda p: p, out_shardings=everywhere)(params)
        slopes = jax.vmap(jax.grad(loss), (0 if every else None, 0))

        @jax.jit
        def step(params, state, rows, t):
            gradients = slopes(params, rows[:, t])
            updates, state = tx.update(gradients, state, params)
            return optax.apply_updates(params, updates), state

        self.step, self.params, self.state = step, params, jax.jit(tx.init)(params)
        jax.block_until_ready(step(params, self.state, rows, 0))  # compile

    def advance(self, t):
        """Take one step, and note its seconds, and those of the processor."""
        begun, busy = time.perf_counter(), time.process_time()
        new = self.step(self.params, self.state, self.rows, t)
        self.params, self.state = jax.block_until_ready(new)
        self.seconds.append(time.perf_counter() - begun)
        self.busy += time.process_time() - busy


def main(case):
    mesh, (known, held) = dbo.mesh(WORKERS), text.code()
    parts, most = np.array_split(known, WORKERS), max(case["steps"])

    def read(node):
        rows = text.draw(np.random.default_rng(node), parts[node], most * BATCH)
        return rows.reshape(most, BATCH, -1)

    rows, test = dbo.load(read, WORKERS, mesh), jax.jit(loss)
    tests = text.draw(np.random.default_rng(99), held, 4096)
    both = zip(case["every"], case["steps"], strict=True)
    trainings = [Training(every, steps, rows, mesh) for every, steps in both]
    sync_global_devices("start")
    for t in range(most):  # in turn, so that other work disturbs both alike
        for training in trainings:
            if t < training.steps:
                training.advance(t)
            if t < training.steps and (t + 1) % case["measure"] == 0:
                model = training.state.anchor if training.every else training.params
                training.losses.append(float(test(model, tests)))
    return [
        {
            "message": optax.tree.get(training.state, "traffic").message,
            "seconds": training.seconds,
            "busy": training.busy / training.steps,
            "losses": training.losses,
        }
        for training in trainings
    ]


if __name__ == "__main__":
    found = main(json.loads(sys.argv[1]))
    if jax.process_index() == 0:
        print(json.dumps(found))
