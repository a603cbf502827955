"""A strategy over a channel with an optimizer, on non-IID least squares."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from tests.helpers.toys import THOROUGH

N, D, STEPS = 6, 8, 8000
_rng = np.random.default_rng(0)
CURVATURE, GOAL = _rng.uniform(0.3, 2, (N, D)), 2 * _rng.exponential(size=(N, D))
BEST = (CURVATURE * GOAL).sum(0) / CURVATURE.sum(0)
RING = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(N)))
PROBLEM = dbo.Problem(*[lambda x, y, b: jnp.sum((y - x - b) ** 2)] * 2)


def said(f, *args):
    """Return the texts of the bias warnings of a call; any other is an error."""
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always", dbo.BiasWarning)
        f(*args)
    return " ".join(dict.fromkeys(str(each.message) for each in seen))


def composed(x, y=None, z=None, oracle=None, problem=PROBLEM, **options):
    phase = dbo.algorithms.Phase(x, y or x, z or y or x)
    oracle = oracle or dbo.oracles.soba(problem)
    return dbo.algorithms.compose(problem, oracle, phase, **options)


def at_init(method, n=N, size=D):
    return said(method.init, *np.zeros((2, n, size)))


def least_error(strategy, channel, optimizer):
    """Return the error of the worst node, at the best of three decaying rates."""

    @jax.jit(compiler_options=THOROUGH)
    def error(rate):
        move = strategy(channel, optimizer(lambda t: rate * (1 - t / STEPS) ** 2))

        def step(carry, key):
            v, state = carry
            return move.update(key, v, CURVATURE * (v - GOAL), state)[:2], None

        v, keys = jnp.zeros((N, D)), jax.random.split(jax.random.key(0), STEPS)
        (v, _), _ = jax.lax.scan(step, (v, move.init(v)), keys)
        return jnp.linalg.norm(v - BEST[None], axis=1).max() / np.linalg.norm(BEST)

    with warnings.catch_warnings(action="ignore", category=dbo.BiasWarning):
        return min(np.nan_to_num(error(r), nan=np.inf) for r in (0.1, 0.02, 0.004))
