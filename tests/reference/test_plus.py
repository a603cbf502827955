"""EF-SOBA+ equals a NumPy loop, with a server and on a spanning tree."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.algorithms import _measurements, plus
from tests.reference import pages

N, D, STEPS = 4, 6, 60


class Worker:
    def __init__(self, h, b, target):
        self.upper = lambda x, y: (0 * x, y - target)
        self.lower = lambda x, y: (-y @ b, h @ y - b @ x)
        self.products = lambda x, y, z: (-z @ b, h @ z)


@pytest.mark.parametrize(
    "graph", [None, pytest.param(dbo.topology.ring(N), marks=pytest.mark.slow)]
)
def test_the_rule(graph, key):
    rng, keys = np.random.default_rng(0), jax.random.split(key, STEPS)
    roots = rng.normal(size=(N, D, D)) * np.geomspace(1, 9, D)
    data = roots.mT @ roots, 30 * rng.normal(size=(N, D, 5)), rng.normal(size=(N, D))
    x, y = (rng.normal(size=3), np.zeros(2)), rng.normal(size=D)
    problem = dbo.Problem(
        lambda x, y, b: jnp.sum((y - b[2]) ** 2) / 2,
        lambda x, y, b: y @ b[0] @ y / 2 - y @ b[1] @ jnp.hstack(x),
    )
    method = plus.ef_soba_plus(problem, STEPS, compressor=None, graph=graph)

    def step(state, key):
        own = dbo.nodes.keys(jax.random.fold_in(key, 0), state.y)
        probes = jax.vmap(_measurements._signs)(own, state.y)
        state, metrics = method.step(key, state, data)
        last = jnp.hstack(state.x)[-1], state.y[-1], state.z[-1], metrics.progress.pace
        return state, (jnp.hstack(last), probes)

    _, (ours, probes) = jax.lax.scan(step, method.init(*dbo.replicate((x, y), N)), keys)
    workers, leaves = list(map(Worker, *data)), [slice(3), slice(3, 5)]
    given = workers, np.hstack(x), y, leaves, np.asarray(probes)
    theirs = list(map(np.hstack, pages.ef_soba_plus(*given)))
    # The weights of the headings are float32 in every precision.
    np.testing.assert_allclose(ours, theirs, atol=1e-5)
    assert np.abs(ours[-1, :5] - np.hstack(x)).max() > 0.1
