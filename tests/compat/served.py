"""Servers and clients whose sub-models were to have error feedback, and two others.

In a checkout of the release, this writes the directories that the tests open:

    PYTHONPATH=. python served.py served.zip
"""

import pickle
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp

import dbojax as dbo
from tests.compat import resumed, runs

F, TOP = dbo.federated, dbo.compressors.top_k(0.5)
PROBLEM = dbo.Problem(
    lambda x, y, rows: resumed.loss(y, rows),
    lambda x, y, rows: resumed.loss(y - x, rows),
)
OPTIONS = {"upper_step": 0.1, "lower_step": 0.1, "compressor": TOP}
METHODS = {
    "rafbo_plus": lambda: F.rafbo_plus(PROBLEM, capacities=[1, 1], **OPTIONS),
    "rabo": lambda: F.rabo(
        PROBLEM, capacities=[1, 0.5], rule=F.staggered(), error_feedback=True, **OPTIONS
    ),
    "ef_soba": lambda: dbo.algorithms.ef_soba(PROBLEM, **OPTIONS),
    "ef_soba_plus": lambda: dbo.algorithms.ef_soba_plus(PROBLEM, 9),
}


def protocol(name):
    return F.protocol(METHODS[name](), jnp.ones(8), jnp.zeros(8), clients=2)


def main(path):
    """Write two rounds, and beside them the variables after two and three."""
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryDirectory() as other:
        ends = {}
        for name in METHODS:
            own, places = protocol(name), {2: Path(top, name), 3: Path(other, name)}
            ends[name] = [resumed.serve(own, p, n)[1] for n, p in places.items()]
        Path(top, "ends").write_bytes(pickle.dumps(ends))
        runs.pack(top, path)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    main(sys.argv[1])
