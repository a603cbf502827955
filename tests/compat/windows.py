"""RAFBO+ with one full client of 20, whose windows the release aligned.

In a checkout of the release, this writes the directories that `test_windows.py` opens:

    PYTHONPATH=. python windows.py windows.zip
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
from dbojax.distributed import rounds
from tests.compat import resumed, runs

STORED, ROUNDS = 4, 8  # both kinds of windows agree in the first four rounds
CLIENTS, CONNECTED = 20, (0, 1)
START = -np.ones(()), list(np.cos(np.arange(3.0 * 64) ** 2).reshape(3, 8, 8) / 2)


def upper(x, y, rows):
    return jnp.mean((jnp.tanh(jnp.tanh(rows @ y[0]) @ y[1]) @ y[2] - rows) ** 2)


def lower(x, y, rows):
    return upper(x, y, rows) + jnp.exp(x) * optax.tree.vdot(y, y) / 100


def method(**options):
    return dbo.federated.rafbo_plus(
        dbo.Problem(upper, lower),
        capacities=[1] + [0.25] * (CLIENTS - 1),
        labels=(None, ["_ a", "a b", "b _"]),
        rescale="io",
        upper_step=0.1,
        lower_step=0.1,
        compressor=dbo.compressors.sign(),
        **options,
    )


def protocol(**options):
    return dbo.federated.protocol(method(**options), *START)


def load(client, t, directory):
    return resumed.ROWS[(t + client) % 4]


def simulate(own, steps, **options):
    state = own.init(*dbo.replicate(START, 1))
    data = np.stack([load(client, 0, None) for client in range(CLIENTS)])
    key = jax.random.key(0)
    state, history = dbo.run(own, key, state, data, steps, every=STORED, **options)
    return jax.device_get(state.y), history


def serve(own, directory, until, packets=None):
    """Continue a run, and return the server's y and the small client's buffer."""
    server = rounds.Server(own, directory / "server")
    while server.round < until:
        requests = server.requests(CONNECTED)
        replies = {
            c: rounds.reply(own, load, c, directory, requests[c]) for c in CONNECTED
        }
        if packets is not None:
            packets.append((tuple(requests[1]), tuple(replies[1])))
        assert server.finish(replies).counted == CONNECTED
        server.save()
    client = rounds.client_state(own, next(directory.glob("dbojax-client-*-1")))
    return jax.device_get((server.model.y, jax.tree.leaves(client)))


def main(path):
    """Write the first rounds, the first packets, and the variables after all."""
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryDirectory() as other:
        simulated, own, packets = method(), protocol(), []
        simulate(simulated, STORED, checkpoint=Path(top, "run"))
        ends = {
            "run": simulate(simulated, ROUNDS)[0],
            "stored": serve(own, Path(top, "served"), STORED, packets),
            "served": serve(own, Path(other), ROUNDS),
            "packets": packets[0],
        }
        Path(top, "ends").write_bytes(pickle.dumps(ends))
        runs.pack(top, path)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    main(sys.argv[1])
