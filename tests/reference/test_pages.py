"""The equations and defaults on the methods' pages give the package's first steps."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from benchmarks.common import tasks
from dbojax.algorithms._plus import measurements
from dbojax.hypergradients import directions
from tests.reference import federated, pages, plus

pytestmark = pytest.mark.slow

A, H, N = dbo.algorithms, dbo.hypergradients, 4
SIZES = {"upper_step": 0.05, "lower_step": 0.1}
X, Y = np.linspace(0.5, 1, 6), np.linspace(-1, 1, 5)


class Node(federated.ToyClient):
    def value(self, x, y):
        return 0.1 * np.sum(x**2 / (1 + x**2)) + np.sqrt(1 + (y - self.t) ** 2).sum()


TASK = tasks.federated_toy(n=N, dx=len(X), dy=len(Y))
NODES = [Node(**vars(client)) for client in federated.toy_clients(TASK)]


def keys(steps=11):
    return jax.random.split(jax.random.key(0), steps)


def assert_same(method, theirs, steps=11, atol=1e-9):
    def step(state, key):
        state, _ = method.step(key, state, TASK.batch)
        return state, (state.x, state.y)

    _, ours = jax.lax.scan(step, method.init(*dbo.replicate((X, Y), N)), keys(steps))
    paths = zip(*itertools.islice(theirs, steps), strict=True)
    for own, path in zip(ours, paths, strict=True):
        assert abs(own - np.reshape(path, (steps, -1, own.shape[-1]))).max() < atol
    assert (abs(np.diff(ours[0], axis=0)).max((1, 2)) > 100 * atol).sum() >= 10


def test_c2dfb():
    graph = dbo.topology.star(N)
    method = A.c2dfb(TASK.problem, graph=graph, **SIZES)
    assert_same(method, pages.c2dfb(NODES, X, Y, graph, **SIZES))


@pytest.mark.parametrize("name", ["c_soba", "cm_soba", "ef_soba"])
def test_soba(name):
    method = getattr(A, name)(TASK.problem, **SIZES)
    assert_same(method, getattr(pages, name)(NODES, X, Y, **SIZES))


@pytest.mark.parametrize("name", ["rabo", "rafbo"])
def test_sub_models(name):
    given = {"capacities": [1.0, 0.8, 0.6, 0.6], "local_steps": 2} | SIZES
    method = getattr(dbo.federated, name)(TASK.problem, **given)
    assert_same(method, getattr(pages, name)(NODES, X, Y, **given))


def drawn(key):
    key = directions.direction_key(key)
    return directions.drawn(directions.rademacher, key, X, 32)(jnp.arange(32))


def test_fg2u():
    draws = np.asarray(jax.vmap(lambda key: drawn(jax.random.split(key)[0]))(keys()))
    assert_same(A.fg2u(TASK.problem, **SIZES), pages.fg2u(NODES, X, Y, draws, **SIZES))


def test_zeroth_order():
    hyper = H.zeroth_order(TASK.problem, H.descent(TASK.problem, optax.sgd(0.1), 10))

    def step(key, state, batch):
        estimate = jax.vmap(hyper.estimate, (None, 0, 0, None, 0))
        gradients, y, *_ = estimate(key, state.x, state.y, (), batch)
        return state._replace(x=state.x - 0.05 * gradients.mean(0)[None], y=y), None

    method = dbo.Algorithm(lambda x, y: dbo.base.Variables(x, y, ()), step)
    draws = np.asarray(jax.vmap(drawn)(keys()))
    assert_same(method, pages.fg2u_zo(NODES, X, Y, draws, **SIZES))


def test_cd_adam():
    tx = dbo.optim.cd_adam(0.3, dbo.compressors.identity(), nodes=N, axis_name=None)
    gradients = [lambda x, i=i: (i + 1) * (x - i / N) ** 3 for i in range(N)]
    x, state, update = X, tx.init(X), jax.jit(tx.update)
    for theirs in itertools.islice(pages.cd_adam(gradients, X, 0.3), 10):
        move, state = update(np.stack([g(x) for g in gradients]), state, x)
        np.testing.assert_allclose(x := x + move, theirs, atol=1e-12)


def test_ef_soba_plus():
    def signs(key):
        y = dbo.replicate(Y, N)
        own = dbo.nodes.keys(jax.random.fold_in(key, 0), y)
        return jax.vmap(measurements._signs)(own, y)

    draws = np.asarray(jax.vmap(signs)(keys(30)))
    theirs = (row[:2] for row in plus.ef_soba_plus(NODES, X, Y, [slice(None)], draws))
    # The weights of its average directions are float32 in every precision.
    assert_same(A.ef_soba_plus(TASK.problem, 30, compressor=None), theirs, 30, 1e-6)
