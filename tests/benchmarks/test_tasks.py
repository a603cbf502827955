"""Problems of the benchmarks against loops, closed forms and dense twins."""

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from benchmarks.common import tasks


def test_gradient_noise_has_the_promised_place_and_size(key):
    task = dbo.tasks.quadratic(n=2, dx=3, dy=4)
    noisy = tasks.with_gradient_noise(task, 3.0)
    x, y = task.x0 + 0.1, task.y0 + 0.1

    def directions(task, batch):
        one = jax.tree.map(lambda leaf: leaf[0], batch)
        return dbo.oracles.soba(task.problem).directions(None, x, y, y, (), one)[0]

    @jax.jit
    def numbers(key):
        batch = noisy.sampler(4)(key, 0)
        clean, drawn = directions(task, task.batch), directions(noisy, batch)
        many = jax.vmap(noisy.sampler(4), (None, 0))(key, jnp.arange(2000))
        return batch, clean, drawn, many

    batch, clean, drawn, many = numbers(key)
    off = batch.upper.x[0], batch.lower.y[0], -batch.upper.y[0]
    for before, after, change in zip(clean, drawn, off, strict=True):
        np.testing.assert_allclose(after - before, change, atol=1e-13)
    for leaf in (many.upper.x, many.upper.y, many.lower.y):
        np.testing.assert_allclose(leaf.std(), 3.0 / 4**0.5, rtol=0.05)
