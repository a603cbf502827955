"""Sites learn to reconstruct images from a quarter of an MRI scan, and send no image.

x is a shared regularizer of 16 filters. y holds a site's own reconstructions.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from mri_io import arguments, report
from scanner import COSINES, LINES, Scans, patches, strips

import dbojax as dbo

START = {"filters": np.eye(16, 25, 1, "f4"), "knees": np.zeros(16, "f4")}
SPECTRA = np.fft.rfft2(COSINES.reshape(25, 5, 5), (16, 16)).reshape(25, -1)
NESTEROV = optax.sgd(0.33, 0.93, nesterov=True)  # the curvature of g is at most 3.5


def lower(x: dict, y: jax.Array, scans: Scans) -> jax.Array:
    """An image agrees with its scan, is positive, and has sparse filter responses."""
    power = (x["filters"] @ SPECTRA.real) ** 2 + (x["filters"] @ SPECTRA.imag) ** 2
    filters = x["filters"] @ COSINES / jnp.sqrt(power.sum(0).max())  # of norm 1
    knees = 0.002 * jnp.exp(3 * x["knees"])[:, None]
    responses = (filters / knees) @ patches(y, 5)
    regularizer = jnp.sum(knees**2 * (jnp.sqrt(jnp.sqrt(1 + responses**2)) - 1))
    misfit = jnp.sum((y @ LINES - scans.measured) ** 2)
    return misfit / 2 + jnp.sum(jnp.minimum(y, 0) ** 2) / 4 + 4 * regularizer


def upper(x: dict, y: jax.Array, scans: Scans) -> jax.Array:
    """Minus the peak signal-to-noise ratio, against the images of full scans."""
    return 10 * jnp.log10(jnp.mean((y - scans.images) ** 2))


PROBLEM = dbo.Problem(upper, lower)


def adam(steps: int, rate: Any = 0.005) -> optax.GradientTransformation:
    """Warm up while y and z converge, and then decay to zero."""
    factor = optax.warmup_cosine_decay_schedule(0, 1, steps // 8, steps)
    return optax.adam(lambda step: rate * factor(step))


def fit(data: Scans, shared: dbo.Strategy, steps: int, seed: int = 0) -> tuple:
    """Move x by a strategy, and each site's y and z alone; return x and the history.

    The step size of y and z is about the inverse of the largest curvature of g. Every
    step must use the same scans, because y holds their images.
    """
    damped = optax.chain(optax.add_decayed_weights(0.003), NESTEROV)  # g is not convex
    phase = dbo.algorithms.Phase(
        x=shared,
        y=dbo.strategies.diffusion_cta(dbo.channels.local(), NESTEROV),
        z=dbo.strategies.diffusion_cta(dbo.channels.local(), damped),
    )
    method = dbo.algorithms.compose(PROBLEM, dbo.oracles.soba(PROBLEM), phase)
    state = method.init(dbo.replicate(START, len(data.images)), data.measured @ LINES.T)
    state, history = dbo.run(method, jax.random.key(seed), state, data, steps)
    return dbo.node_mean(state.x), history


@jax.jit
def reconstruct(x: dict, measured: jax.Array) -> jax.Array:
    """Return the images of new scans."""
    solver = dbo.hypergradients.descent(PROBLEM, NESTEROV, 300)
    return solver(jax.random.key(0), x, measured @ LINES.T, Scans(measured))


if __name__ == "__main__":
    study, flags = arguments(__doc__)
    compressed = dbo.optim.cd_adam_plus(adam(flags.steps))
    shared = dbo.strategies.allreduce(dbo.channels.server(), compressed)
    x, history = fit(strips(study.sites), shared, flags.steps)
    report(study, reconstruct, START, x, history, flags.picture)
