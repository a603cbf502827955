"""Servers with logs, views and the clients' variates, while some clients are absent.

In a checkout of the release, this writes the directories that `test_absent.py` opens:

    PYTHONPATH=. python absent.py absent.zip
"""

import functools
import pickle
import shutil
import sys
import tempfile
from pathlib import Path

import jax
import numpy as np
import optax

import dbojax as dbo
from dbojax.distributed import rounds
from tests.compat import runs, serialized, served

A, TOP, ADAM, ALL = dbo.algorithms, served.TOP, optax.adam(0.1), [0, 1, 2]
# When the run is stored, client 2 is behind, or has left. Later it returns.
BEHIND = [ALL, ALL, [0, 1], [0, 1], [1, 2], [0], ALL]
LEFT = [ALL, [0, 1], [0, 1], [0, 1], [0, 1], ALL, ALL]
STORED = 4
# The protocol, the connected clients of each round, and the options of the server.
RUNS = {
    "log": ("ef21", BEHIND, {}),
    "left": ("ef21", LEFT, {"gone_after": 1}),
    "no_variates": ("ef21", BEHIND, {"gone_after": None}),
    "drawn": ("ef21", [ALL] * 7, {"participants": 2}),
    "views": ("views", BEHIND, {}),
    "personal": ("personal", LEFT, {"gone_after": 1}),
    "ef_soba_plus": ("ef_soba_plus", BEHIND, {}),
    "uncompressed": ("uncompressed", [ALL] * 7, {}),
    "uncompressed_behind": ("uncompressed", BEHIND, {}),
    "uncompressed_drawn": ("uncompressed", [ALL] * 7, {"participants": 2}),
    "uncompressed_own_draw": ("own_draw", [ALL] * 7, {}),
}
EF_SOBA_PLUS = {
    "ef_soba_plus": {},
    "uncompressed": {"compressor": None},
    "own_draw": {"compressor": None, "participants": 2},
}


def protocol(name):
    x, channel = serialized.variable(4), dbo.channels.ef21(TOP, TOP)
    if name in ("ef21", "views"):
        optimizer = [dbo.communicate(channel, nodes=3), ADAM]
        return dbo.optim.protocol(optimizer, serialized.loss, x, views=name == "views")
    if name == "personal":
        method = A.personal(serialized.PROBLEM, channel=channel, upper_step=ADAM)
    else:
        method = A.ef_soba_plus(serialized.PROBLEM, 12, **EF_SOBA_PLUS[name])
    return dbo.federated.protocol(method, x, x, clients=3)


def load(client, *_):
    return np.asarray(serialized.SHIFTS[client])


def serve(protocol, directory, schedule, **options):
    """Continue a run to the end of its schedule; return the server and its reports."""
    server, reports = rounds.Server(protocol, directory / "server", **options), []
    for connected in schedule[server.round :]:
        replies = {
            client: rounds.reply(protocol, load, client, directory, request)
            for client, request in server.requests(connected).items()
        }
        reports.append(server.finish(replies))
        server.save()
    return server, reports


def outcome(server, reports):
    """Return the model, who has left, and who was counted in each round."""
    model = serialized.arrays(server.model)
    return model, server.departed, [report.counted for report in reports]


def main(path):
    """Write the first rounds, and beside them the outcomes of these and of the rest."""
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryDirectory() as other:
        ends, protocol_of = {}, functools.cache(protocol)
        for name, (kind, schedule, options) in RUNS.items():
            own, directory = protocol_of(kind), Path(top, name)
            stored = outcome(*serve(own, directory, schedule[:STORED], **options))
            copy = shutil.copytree(directory, Path(other, name))
            ends[name] = stored, outcome(*serve(own, copy, schedule, **options))
        Path(top, "ends").write_bytes(pickle.dumps(ends))
        runs.pack(top, path)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    main(sys.argv[1])
