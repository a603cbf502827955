"""An interrupted `dbo.training` whose loss holds arrays inside `jax.checkpoint`.

In a checkout of the release, this writes the states that `test_stored_data.py` opens:

    PYTHONPATH=. python frozen.py frozen.zip
"""

import sys
import tempfile
from unittest import mock

import jax
import numpy as np

from tests.compat import runs


def train(*args, **options):
    scaled, losses = jax.jit(lambda a: a * np.linspace(1, 2, 8)), runs.losses

    def frozen(*given):
        return jax.checkpoint(lambda a: scaled(a) ** 2)(scaled(losses(*given)))

    with mock.patch.object(runs, "losses", frozen):
        return runs.train(*args, **options)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    with tempfile.TemporaryDirectory() as top:
        runs.interrupted(train, top, interrupt=True)
        runs.pack(top, sys.argv[1])
