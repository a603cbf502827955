"""Half-finished runs of the optimizers whose states or messages have changed since.

In a checkout of the release, this writes the files that `test_optimizers.py` opens:

    PYTHONPATH=. python optimizers.py optimizers.tar.xz
"""

import sys
import tarfile
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import serialization

import dbojax as dbo
from dbojax.distributed import rounds
from tests.compat import serialized

HERE, BLOCKS = {"nodes": 4, "axis_name": None}, dbo.compressors.blockwise()
NAMES = "tracking", "local_updates", "cd_adam_plus"
TARGETS = np.arange(4.0)[:, None] * np.ones(16)
# Client 1 misses broadcasts before the save, so the server's log has several.
CONNECTED = [[0, 1, 2], [0, 1, 2], [0, 2], [0, 2]]


def optimizer(name, **place):
    if name == "cd_adam_plus":
        return dbo.optim.cd_adam_plus(optax.sgd(0.1), **place)
    if name == "local_updates":
        channel = dbo.channels.ef14(BLOCKS, BLOCKS)
        return dbo.optim.local_updates(
            optax.sgd(0.1), optax.sgd(1.0), channel, 2, **place
        )
    ring = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
    channel = dbo.channels.exact(ring)
    tracking = dbo.strategies.gradient_tracking(channel, optax.sgd(0.02))
    return dbo.communicate(tracking, **place)


def start(name):
    """Return a step and its first state; gradient tracking is in bfloat16."""
    tx, params, axis = optimizer(name, **HERE), serialized.variable(2), None
    if name != "cd_adam_plus":
        params, axis = dbo.replicate(params, 4), 0
    if name == "tracking":
        params = optax.tree.cast(params, jnp.bfloat16)

    def step(key, state, shifts):
        gradients = jax.vmap(jax.grad(serialized.loss), (axis, 0))(state[0], shifts)
        updates, kept = tx.update(gradients, state[1], state[0])
        return (optax.apply_updates(state[0], updates), kept), {}

    return step, (params, tx.init(params))


def under_pmap():
    """Return a hundred steps on four devices, and their first parameters and state."""
    tx = optimizer("cd_adam_plus")

    def train(carry, target):
        def step(carry, _):
            updates, state = tx.update(carry[0] - target, carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), state), None

        return jax.lax.scan(step, carry, length=100)[0]

    first = jax.pmap(lambda a: (a, tx.init(a)), "nodes")(0 * TARGETS)
    return jax.pmap(train, "nodes"), first


def of_device_0(tree):
    return jax.tree.map(lambda a: a[0], jax.device_get(tree))


def protocol(name):
    def loss(params, target):
        return sum(jnp.sum((a - target) ** 2) for a in params.values())

    params = {"bias": jnp.zeros(7), "kernel": jnp.zeros((9, 11))}
    return dbo.optim.protocol(optimizer(name, nodes=3), loss, params)


def serve(protocol, directory, schedule):
    """Run a round for each list of clients; return the server and who was counted."""
    server, counted = rounds.Server(protocol, directory / "server"), []

    def load(client, t, directory):
        return np.float64(client)

    for connected in schedule:
        replies = {
            client: rounds.reply(protocol, load, client, directory, request)
            for client, request in server.requests(connected).items()
        }
        counted.append(list(server.finish(replies).counted))
    server.save()
    return server, counted


def main(path):
    with tempfile.TemporaryDirectory() as top, tarfile.open(path, "w:xz") as archive:
        for name in NAMES:
            serialized.record(Path(top, name), *start(name))
        for name in NAMES[1:]:
            server, _ = serve(protocol(name), Path(top, name, "served"), CONNECTED)
            np.savez(Path(top, name, "model"), **server.model)
        train, first = under_pmap()
        saved = of_device_0(train(first, TARGETS))
        Path(top, "pmap").write_bytes(serialization.to_bytes(saved))
        for file in Path(top).rglob("commit_success.txt"):
            file.write_text(file.read_text().replace(top, ""))
        archive.add(top, ".")


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_num_cpu_devices", 8)
    main(sys.argv[1])
