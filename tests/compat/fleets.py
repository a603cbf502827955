"""Real clients that miss rounds, with uncompressed Adam and with control variates.

In a checkout of the release, this writes the directories that `test_fleets.py` opens:

    PYTHONPATH=. python fleets.py fleets.zip
"""

import pickle
import sys
import tempfile
from pathlib import Path

import jax
import numpy as np
import optax

import dbojax as dbo
from dbojax.distributed import rounds
from tests.compat import resumed, runs, served

CONNECTED = [0, 1], [0, 1], [0], [0], [1], [1], [0, 1]
STORED, ADAM = 3, optax.adam(0.1)


def protocol(name):
    variates = dbo.channels.ef21(served.TOP, served.TOP)
    if name == "personal":  # which runs on real clients since 0.10
        method = dbo.algorithms.personal(
            served.PROBLEM, channel=variates, upper_step=ADAM
        )
        return dbo.federated.protocol(method, np.ones(8), np.zeros(8), clients=2)
    channel = variates if name == "ef21" else dbo.channels.server()
    optimizer = [dbo.communicate(channel, nodes=2), ADAM]
    return dbo.optim.protocol(optimizer, resumed.loss, np.zeros(8))


def serve(protocol, directory, schedule, **options):
    """Continue a run to the end of its schedule, and return the server."""
    server = rounds.Server(protocol, directory / "server", **options)
    for connected in schedule[server.round :]:
        replies = {
            c: rounds.reply(protocol, lambda c, *_: resumed.ROWS[c], c, directory, sent)
            for c, sent in server.requests(connected).items()
        }
        assert server.finish(replies).counted == tuple(connected)
    server.save()
    return server


def main(path):
    """Write the first rounds, and beside them the models after all."""
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryDirectory() as other:
        ends = {}
        for name in ["dense", "ef21"] + ["personal"] * (dbo.__version__ != "0.9.0"):
            serve(own := protocol(name), Path(top, name), CONNECTED[:STORED])
            ends[name] = jax.device_get(serve(own, Path(other, name), CONNECTED).model)
        Path(top, "ends").write_bytes(pickle.dumps(ends))
        runs.pack(top, path)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    main(sys.argv[1])
