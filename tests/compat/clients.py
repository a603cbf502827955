"""Checkpoints of a server and of its clients, in the middle of a run.

In a checkout of the release, this writes the directories that the tests open:

    PYTHONPATH=. python clients.py clients.zip
"""

import shutil
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from dbojax.distributed import rounds

ROUNDS, LAST = 5, 3  # of a run, and of its checkpoints
START, C = np.linspace(0.5, 1, 8), dbo.compressors


def loss(w, batch):
    return jnp.sum((w - batch) ** 2)


def local_updates():
    channel = dbo.channels.ef14(C.top_k(0.5), C.top_k(0.5))
    return dbo.optim.local_updates(optax.adam(0.1), optax.sgd(0.7), channel, 2, nodes=2)


def rabo():
    problem = dbo.Problem(
        lambda x, y, b: loss(y, b), lambda x, y, b: loss(y - x, b / 2)
    )
    steps = {"upper_step": 0.1, "lower_step": 0.1}
    return dbo.federated.rabo(problem, capacities=[1.0, 1.0], **steps)


PROTOCOLS = {
    "cd_adam": lambda: dbo.optim.protocol(
        dbo.optim.cd_adam(0.1, C.sign(), nodes=2), loss, START
    ),
    "local_updates": lambda: dbo.optim.protocol(local_updates(), loss, START),
    "rabo": lambda: dbo.federated.protocol(rabo(), START, 0 * START),
}


def load(client, t, directory):
    return np.cos(np.arange(8.0) * (1 + client) + t)


def run(protocol, directory, count):
    """Continue a run, in whose third round client 1 is late; return the model."""
    server = rounds.Server(protocol, directory / "server")
    while server.round < count:
        requests = server.requests([0, 1]).items()
        replies = {
            c: rounds.reply(protocol, load, c, directory, r) for c, r in requests
        }
        if server.round == 2:
            del replies[1]
        assert server.finish(replies).counted == tuple(replies)
        server.save()
    return jax.tree.leaves(server.model)[0]


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryDirectory() as other:
        for name, build in PROTOCOLS.items():
            run(protocol := build(), Path(top, name), LAST)
            np.save(
                Path(top, name, "end.npy"), run(protocol, Path(other, name), ROUNDS)
            )
        shutil.make_archive(sys.argv[1].removesuffix(".zip"), "zip", top)
