"""Half-finished runs of C²DFB from a sampler, a loader and sparse rows.

In a checkout of the release, this writes the directories that `test_batches.py` opens:

    PYTHONPATH=. python batches.py batches.zip
"""

import shutil
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import scipy.sparse

import dbojax as dbo

NAMES, STEPS, LAST = ("sampler", "loader", "sparse"), 8, 4
ROWS = np.cos(np.arange(24.0 * 5) ** 2).reshape(24, 5)
ROWS = ROWS * (abs(ROWS) > 0.6)


def loss(x, y, batch):
    return dbo.data.masked_mean((batch.inputs @ y - batch.labels) ** 2, batch.mask)


PROBLEM = dbo.Problem(loss, lambda x, y, b: loss(x, y, b) + jnp.exp(x) @ y**2)


def batches(name, shift):
    inputs = scipy.sparse.csr_array(ROWS) if name == "sparse" else ROWS
    samples = dbo.data.stack(inputs, ROWS.sum(1) + shift, np.split(np.arange(24), 3))
    if name != "loader":
        return dbo.data.samplers.minibatches(samples, 4)
    return dbo.from_host(lambda t: jax.tree.map(lambda a: a[:, t % 2 :: 2], samples))


def solve(name, directory, steps=STEPS, shift=0.0):
    method = dbo.algorithms.c2dfb(
        PROBLEM, graph=dbo.topology.ring(3), upper_step=0.1, lower_step=0.01
    )
    start = method.init(*[jnp.zeros((3, 5))] * 2)
    given = method, jax.random.key(0), start, batches(name, shift), steps
    return dbo.run(*given, every=LAST, checkpoint=directory)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    with tempfile.TemporaryDirectory() as top:
        for name in NAMES:
            solve(name, Path(top, name), LAST)
        shutil.make_archive(sys.argv[1].removesuffix(".zip"), "zip", top)
