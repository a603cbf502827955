"""Four sites on a ring map an aquifer from pumping tests, and keep their readings.

x is the log-permeability of each cell. The drawdowns of the water level minimize an
energy, of which each site knows the part on its own land. y holds them, whitened.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from aquifer import SHAPE, SITES, TESTS, Site, Survey, laplacian
from groundwater_io import arguments, report

import dbojax as dbo

(ROWS, U), (COLUMNS, V) = (np.linalg.eigh(laplacian(size)) for size in SHAPE)
START = np.zeros(SHAPE), np.zeros((TESTS, *SHAPE))
PRIOR = 1e-3


def drawdowns(y: jax.Array) -> jax.Array:
    """Undo the whitening, under which g has condition 1 for uniform ground."""
    return U @ (U.T @ y @ V / np.sqrt(np.add.outer(ROWS, COLUMNS))[None]) @ V.T


def energy(x: jax.Array, u: jax.Array, site: Site) -> jax.Array:
    """Return a site's part of the energy, whose minimum obeys Darcy's law."""
    x = jnp.pad(x, 1, mode="edge")
    padded = jnp.pad(u, ((0, 0), (1, 1), (1, 1)))  # the level at the boundary is fixed
    down = (jnp.diff(padded[:, :, 1:-1], axis=1) ** 2).sum(0)
    across = (jnp.diff(padded[:, 1:-1], axis=2) ** 2).sum(0)
    down *= jnp.exp((x[1:, 1:-1] + x[:-1, 1:-1]) / 2)
    across *= jnp.exp((x[1:-1, 1:] + x[1:-1, :-1]) / 2)
    friction = down.sum(0) @ site.columns[:-1] + across.sum(0) @ site.columns
    return friction / 2 - (site.pumps * u).sum()


def misfit(x: jax.Array, u: jax.Array, site: Site) -> jax.Array:
    """Return the squared errors at a site's sensors, plus a smoothness prior."""
    errors = site.weights * (u - site.readings)
    roughness = sum((jnp.diff(x, axis=axis) ** 2).sum() for axis in (0, 1))
    return SITES * (errors**2).sum() + PRIOR * (roughness + 0.1 * (x**2).sum())


problem = dbo.Problem(
    upper=lambda x, y, site: misfit(x, drawdowns(y), site),
    lower=lambda x, y, site: energy(x, drawdowns(y), site),
)


def fit(sites: Site, steps: int, seed: int = 0, **options: Any) -> tuple[Any, float]:
    """Run C²DFB+; return the sites' mean of x, and the bytes that they sent."""
    ring = dbo.topology.ring(SITES)
    method = dbo.algorithms.c2dfb_plus(problem, steps, graph=ring, **options)
    state = method.init(*dbo.replicate(START, SITES))
    state, history = dbo.run(method, jax.random.key(seed), state, sites, steps)
    return np.array(dbo.node_mean(state.x), float), history["total_bytes"][-1]


if __name__ == "__main__":
    field, flags = arguments(__doc__)
    survey = Survey.simulate(field)
    x, sent = fit(survey.sites(), flags.steps)
    report(survey, x, sent, flags.picture)
