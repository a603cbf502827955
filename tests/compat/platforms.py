"""Servers and clients that ran with the code for a CPU, or with that for a GPU.

In a checkout of 902eaf66, this writes the directories that `test_platforms.py` opens:

    PYTHONPATH=. python platforms.py cpu cpu.zip
    PYTHONPATH=. python platforms.py cuda cuda.zip
"""

import sys
import tempfile
from pathlib import Path

import jax
import numpy as np
import optax

import dbojax as dbo
from tests.compat import absent, runs

SIGN, SGD = dbo.compressors.sign(), optax.sgd(0.1)
OPTIMIZERS = {
    "cd_adam": lambda: dbo.optim.cd_adam(0.1, SIGN, nodes=3),
    "cd_adam_plus": lambda: dbo.optim.cd_adam_plus(SGD, nodes=3),
}


def protocol(name):
    """The model is large enough that the server logs broadcasts for absent clients."""
    start = np.random.default_rng(0).normal(size=300)

    def loss(w, shift):
        return ((w - shift.sum()) ** 2).sum()

    return dbo.optim.protocol(OPTIMIZERS[name](), loss, start)


def main(platform, path):
    def branch(*args, default, **platforms):
        return platforms.get(platform, default)(*args)

    jax.lax.platform_dependent = branch
    with tempfile.TemporaryDirectory() as top:
        for name in OPTIMIZERS:
            schedule = absent.BEHIND[: absent.STORED]
            absent.serve(protocol(name), Path(top, name), schedule)
        runs.pack(top, path)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    main(*sys.argv[1:])
