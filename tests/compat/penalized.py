"""A server and clients of EF-SOBA+ with the default penalty, and packets of both.

In a checkout of the release, this writes the directories that the tests open:

    PYTHONPATH=. python penalized.py penalized.zip
"""

import pickle
import shutil
import sys
import tempfile
from pathlib import Path

import jax

import dbojax as dbo
from dbojax.distributed import rounds
from tests.compat import absent, runs, serialized

STORED = absent.BEHIND[: absent.STORED]  # client 2 has missed two broadcasts


def protocol():
    x = serialized.variable(4)
    method = dbo.algorithms.ef_soba_plus(serialized.PROBLEM, 12, lower_step=0.05)
    return dbo.federated.protocol(method, x, x, clients=3)


def main(path):
    """Write the first rounds, their model, and a request and a reply of the next."""
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryDirectory() as other:
        own, directory = protocol(), Path(top, "run")
        server, _ = absent.serve(own, directory, STORED)
        copy = shutil.copytree(directory, Path(other, "run"))
        request = rounds.Server(own, copy / "server").requests([0])[0]
        reply = rounds.reply(own, absent.load, 0, copy, request)
        found = serialized.arrays(server.model), tuple(request), tuple(reply)
        Path(top, "ends").write_bytes(pickle.dumps(found))
        runs.pack(top, path)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    main(sys.argv[1])
