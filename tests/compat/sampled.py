"""Runs whose batches come from the package's samplers, of small and of large data.

In a checkout of the release, this writes the folders that `test_stored_data.py` opens:

    PYTHONPATH=. python sampled.py sampled.zip
"""

import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp

import dbojax as dbo
from dbojax.data import Samples, samplers
from tests.compat import runs

STEPS, SIZES = 4, {"small": 20, "large": 400}


def solve(name, steps, shift=0.0, **settings):
    """Add up the inputs of a padded and of a plain data set."""
    rows = jnp.arange(2 * SIZES[name]).reshape(2, -1)
    padded = Samples(rows + shift, rows, (rows % 3 > 0) * 0.5)
    sampler = samplers.paired(
        samplers.minibatches(padded, 3), samplers.indexed(rows / 7, 2)
    )

    def step(key, total, batch):
        return total + batch.upper.inputs.sum() + batch.lower.data.sum(), {
            "total": total
        }

    return dbo.run(step, jax.random.key(1), jnp.zeros(()), sampler, steps, **settings)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_num_cpu_devices", 8)
    with tempfile.TemporaryDirectory() as top:
        for name in SIZES:
            solve(name, STEPS, checkpoint=Path(top, name))
        runs.pack(top, sys.argv[1])
