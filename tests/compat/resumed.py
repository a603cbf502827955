"""Interrupted runs of source weighting, and of a server with its clients.

In a checkout of the release, this writes the directories that the tests open:

    PYTHONPATH=. python resumed.py resumed.zip
"""

import pickle
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from dbojax.bench import sources
from dbojax.distributed import rounds
from tests.compat import runs

RECIPES = "dense_uniform", "dense_learned", "relay_uniform", "relay_learned"
LAST = 2  # step of the last checkpoint before an interruption
ROUNDS = 4  # of a server
ROWS = np.cos(np.arange(1.0, 1 + 4 * 6 * 8) ** 2).reshape(4, 6, 8)


def losses(mean, rows):
    return jnp.sum((rows - mean[None]) ** 2, 1)


def train(name, **options):
    """Weight three sources; return the fields of the result."""
    own = [ROWS[i] + i for i in range(3)]
    task = dbo.tasks.source_weights(losses, jnp.zeros(8), own, ROWS[3], ROWS[3, :2])
    training = sources.Training(dbo.topology.ring(3), 8, 2, local_steps=2, budget=0.5)
    recipe = sources.METHODS[name](task, training, 0.1)
    return jax.device_get(sources.train(task, training, recipe, **options)._asdict())


def stop(state, history):
    del state
    if len(history) > LAST:
        raise KeyboardInterrupt


def loss(params, rows):
    return losses(params, rows).mean()


def cd_adam():
    optimizer = dbo.optim.cd_adam(0.1, dbo.compressors.sign(), nodes=2)
    return dbo.optim.protocol(optimizer, loss, jnp.zeros(8))


def rabo():
    problem = dbo.Problem(
        lambda x, y, rows: loss(y, rows), lambda x, y, rows: loss(y - x, rows)
    )
    method = dbo.federated.rabo(
        problem,
        capacities=[1.0, 0.5],
        rule=dbo.federated.staggered(),
        upper_step=0.1,
        lower_step=0.1,
    )
    return dbo.federated.protocol(method, jnp.ones(8), jnp.zeros(8))


def cd_adam_plus():
    optimizer = dbo.optim.cd_adam_plus(optax.adam(0.1), nodes=2)
    return dbo.optim.protocol(optimizer, loss, jnp.zeros(8))


PROTOCOLS = {"cd_adam": cd_adam, "rabo": rabo, "cd_adam_plus": cd_adam_plus}


def load(client, t, directory):
    return ROWS[t] + client


def serve(protocol, directory, until):
    """Continue a server and two clients; return the reports, and all variables."""
    clients, reports = directory / "clients", []
    server = rounds.Server(protocol, directory / "server", jax.random.key(1))
    while server.round < until:
        replies = {
            client: rounds.reply(protocol, load, client, clients, request)
            for client, request in server.requests(range(2)).items()
        }
        reports.append(server.finish(replies))
        server.save()
    own = [rounds.client_state(protocol, each) for each in sorted(clients.glob("*"))]
    return reports, jax.device_get((server.model, jax.tree.leaves(own)))


def main(path):
    """Write the directories, and beside them the results of whole runs."""
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryDirectory() as other:
        whole = {}
        for name in RECIPES:
            whole[name] = train(name)
            runs.interrupted(train, name, checkpoint=Path(top, name), callbacks=[stop])
        for name, build in PROTOCOLS.items():
            whole[name] = serve(build(), Path(other, name), ROUNDS)[1]
            serve(build(), Path(top, name), LAST)
        Path(top, "whole").write_bytes(pickle.dumps(whole))
        runs.pack(top, path)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_num_cpu_devices", 8)
    main(sys.argv[1])
