"""EF-SOBA+ and C²DFB+ equal NumPy loops, with and without compression."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.flatten_util import ravel_pytree
from scipy.linalg import expm

import dbojax as dbo
from dbojax._systems.step_sizes import measurements
from dbojax._systems.step_sizes import upper as of_x
from tests.reference import plus

N, STEPS, RING = 4, 60, dbo.topology.ring(4)
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b[2]) ** 2) / 2,
    lambda x, y, b: y @ b[0] @ y / 2 - y @ b[1] @ jnp.hstack(x),
)


class Worker:
    def __init__(self, h, b, target):
        self.value = lambda x, y: np.sum((y - target) ** 2) / 2
        self.upper = lambda x, y: (0 * x, y - target)
        self.lower = lambda x, y: (-y @ b, h @ y - b @ x)
        self.products = lambda x, y, z: (-z @ b, h @ z)


class Reading(Worker):
    """Its f also reads x, with a curvature that limits the steps."""

    def __init__(self, h, b, target):
        super().__init__(h, b, target)
        self.value = lambda x, y: np.sum((y - target) ** 2) / 2 + 50 * x @ x
        self.upper = lambda x, y: (100 * x, y - target)


def lossy(delta):
    """Return a compressor that delivers exactly delta of each vector, and its twin.

    It is continuous, so rounding errors cannot change what it sends.
    """

    def twin(v):
        rotation = expm(0.1 * (np.eye(len(v), k=1) - np.eye(len(v), k=-1)))
        return v - (1 - delta) ** 0.5 * (v @ rotation)

    def compress(key, tree):
        v, unravel = ravel_pytree(tree)
        return unravel(twin(v))

    compressor = dbo.Compressor(compress, lambda sent, like: sent, lambda d: delta)
    return compressor, {"C": twin, "delta": delta}


def assert_same(method, loop, key, stream, d=6, atol=1e-5, worker=Worker, **options):
    """Compare all iterates; the method folds `stream` into the keys of its probes."""
    rng, keys = np.random.default_rng(0), jax.random.split(key, STEPS)
    roots = rng.normal(size=(N, d, d)) * np.geomspace(1, 9, d)
    data = roots.mT @ roots, 30 * rng.normal(size=(N, d, 5)), rng.normal(size=(N, d))
    x, y = (rng.normal(size=3), np.zeros(2)), rng.normal(size=d)

    def step(state, key):
        own = dbo.nodes.keys(jax.random.fold_in(key, stream), state.y)
        probes = jax.vmap(measurements._signs)(own, state.y)
        state, metrics = method.step(key, state, data)
        last = jnp.hstack(state.x)[-1], state.y[-1], state.z[-1], metrics.progress.pace
        return state, (jnp.hstack(last), probes)

    _, (ours, probes) = jax.lax.scan(step, method.init(*dbo.replicate((x, y), N)), keys)
    workers, leaves = list(map(worker, *data, strict=True)), [slice(3), slice(3, 5)]
    given = workers, np.hstack(x), y, leaves, np.asarray(probes)
    theirs = list(map(np.hstack, loop(*given, **options)))
    # The weights of the headings are float32 in every precision.
    np.testing.assert_allclose(ours, theirs, atol=atol, equal_nan=False)
    assert np.abs(ours[-1, :5] - np.hstack(x)).max() > 0.1
    return ours[:, -1]


@pytest.mark.parametrize("graph", [None, RING])
def test_the_rule(graph, key):
    method = dbo.algorithms.ef_soba_plus(PROBLEM, STEPS, compressor=None, graph=graph)
    assert_same(method, plus.ef_soba_plus, key, 0)


@pytest.mark.parametrize("worker", [Worker, Reading])
def test_the_hurry_of_a_large_x(worker, key, monkeypatch):
    def upper(x, y, b):
        direct = 50 * jnp.sum(jnp.hstack(x) ** 2) if worker is Reading else 0
        return PROBLEM.upper(x, y, b) + direct

    monkeypatch.setattr(of_x, "_FEW", 1)  # five entries then count as many
    problem = PROBLEM._replace(upper=upper)
    method = dbo.algorithms.ef_soba_plus(problem, STEPS, compressor=None)
    assert_same(method, plus.ef_soba_plus, key, 0, worker=worker, few=1)


@pytest.mark.core
def test_compressed_ef_soba_plus(key, monkeypatch):
    for side in of_x, plus:  # or x would wait for this y throughout
        monkeypatch.setattr(side, "BRISK", side.BRISK._replace(patience=1e30))
    compressor, twin = lossy(0.58)  # below 0.6, the rates are lowered
    method = dbo.algorithms.ef_soba_plus(PROBLEM, STEPS, compressor=compressor)
    # The contraction is measured in float32, too.
    assert_same(method, plus.ef_soba_plus, key, 0, d=12, atol=1e-4, **twin)


# The first contraction gives a consensus step below 0.6, which lowers the step sizes.
@pytest.mark.core
@pytest.mark.parametrize("delta", [0.38, None])
def test_c2dfb_plus(delta, key):
    compressor, twin = lossy(delta) if delta else (None, {})
    options = {"graph": RING, "compressor": compressor, "inner_steps": 2}
    method = dbo.algorithms.c2dfb_plus(PROBLEM, STEPS, **options)
    weights = (np.eye(N) + RING) / 3
    assert_same(method, plus.c2dfb_plus, key, 1, W=weights, K=2, **twin)


def test_c2dfb_plus_with_momentum(key):
    (compressor, twin), star = lossy(0.92), dbo.topology.star(N)
    options = {"compressor": compressor, "inner_steps": 2, "momentum": 0.7}
    method = dbo.algorithms.c2dfb_plus(PROBLEM, STEPS, graph=star, **options)
    weights = dbo.topology.metropolis(star)
    assert_same(method, plus.c2dfb_plus, key, 1, W=weights, K=2, beta=0.7, **twin)


@pytest.mark.core
@pytest.mark.parametrize(
    ("form", "weight"), [("c2dfb_plus", 3.0), ("ef_soba_plus", None)]
)
def test_the_penalty_and_the_trial_steps_of_x(form, weight, key):
    def upper(x, y, b):
        return PROBLEM.upper(x, y, b) + 50 * jnp.sum(jnp.hstack(x) ** 2)

    (compressor, twin), loop = lossy(0.7), plus.penalized_server
    options = {"compressor": compressor, "lower_step": optax.sgd(2e-4, 0.5)}
    if form == "c2dfb_plus":
        options["graph"], twin["W"] = RING, (np.eye(N) + RING) / 3
        loop = plus.penalized_graph
    build = getattr(dbo.algorithms, form)
    method = build(PROBLEM._replace(upper=upper), STEPS, penalty=weight, **options)
    tie = 0.08 if "graph" in options else 0.15
    twin |= {"weight": weight, "tie": 0 if weight else tie, "eta": 2e-4}
    pace = assert_same(
        method, loop, key, int("graph" in options), worker=Reading, **twin
    )
    assert pace[pace > 0][0] < 0.031
    assert (np.diff(pace) < 0).any()  # there are no residuals that could lower it
