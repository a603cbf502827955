"""The equations, defaults and code on the methods' pages give the package's steps."""

import itertools
import re
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from benchmarks.common import tasks
from dbojax._systems.step_sizes import measurements
from dbojax.compressors._balanced import balanced
from dbojax.hypergradients import directions
from tests.reference import federated, pages, plus

A, H, N = dbo.algorithms, dbo.hypergradients, 4
PAGES = Path(__file__).parents[2] / "docs"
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


@pytest.mark.core
def test_c2dfb():
    graph = dbo.topology.star(N)
    method = A.c2dfb(TASK.problem, graph=graph, **SIZES)
    assert_same(method, pages.c2dfb(NODES, X, Y, graph, **SIZES))


@pytest.mark.core
@pytest.mark.parametrize("name", ["c_soba", "cm_soba", "ef_soba"])
def test_soba(name):
    method = getattr(A, name)(TASK.problem, **SIZES)
    assert_same(method, getattr(pages, name)(NODES, X, Y, **SIZES))


@pytest.mark.core
@pytest.mark.parametrize("name", ["rabo", "rafbo"])
def test_sub_models(name):
    given = {"capacities": [1.0, 0.8, 0.6, 0.6], "local_steps": 2} | SIZES
    method = getattr(dbo.federated, name)(
        TASK.problem, rule=dbo.federated.staggered(), **given
    )
    assert_same(method, getattr(pages, name)(NODES, X, Y, **given))


def drawn(key):
    key = directions.direction_key(key)
    return directions.drawn(directions.rademacher, key, X, 32)(jnp.arange(32))


@pytest.mark.core
def test_fg2u():
    draws = np.asarray(jax.vmap(lambda key: drawn(jax.random.split(key)[0]))(keys()))
    assert_same(A.fg2u(TASK.problem, **SIZES), pages.fg2u(NODES, X, Y, draws, **SIZES))


@pytest.mark.core
def test_zeroth_order():
    hyper = H.zeroth_order(TASK.problem, H.descent(TASK.problem, optax.sgd(0.1), 10))

    def step(key, state, batch):
        estimate = jax.vmap(hyper.estimate, (None, 0, 0, None, 0))
        gradients, y, *_ = estimate(key, state.x, state.y, (), batch)
        return state._replace(x=state.x - 0.05 * gradients.mean(0)[None], y=y), None

    method = dbo.Algorithm(lambda x, y: dbo.base.Variables(x, y, ()), step)
    draws = np.asarray(jax.vmap(drawn)(keys()))
    assert_same(method, pages.fg2u_zo(NODES, X, Y, draws, **SIZES))


@pytest.mark.core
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


def listing(page):
    """Run the plain JAX of a page, and return its names."""
    text = (PAGES / f"{page}.md").read_text("utf-8")
    fences = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    exec("".join(fences), names := {})
    return names


def states(step, state, is_random=False):
    """Yield the states of a listing."""
    step = jax.jit(step)
    for key in keys():
        state = step(key, state, TASK.batch) if is_random else step(state, TASK.batch)
        yield state


def f(x, y, batch):
    return TASK.problem.upper(x, y, batch.upper)


def g(x, y, batch):
    return TASK.problem.lower(x, y, batch.lower)


def test_the_listing_of_c2dfb():
    graph, options = dbo.topology.star(N), SIZES | {"inner_steps": 2}
    weights = dbo.topology.metropolis(graph)
    init, step = listing("c2dfb")["c2dfb"](f, g, weights, k=2, **options)
    path = states(step, init(pages.copies(X, N), pages.copies(Y, N)))
    top_k = dbo.compressors.top_k(2)
    method = A.c2dfb(TASK.problem, graph=graph, compressor=top_k, **options)
    assert_same(method, ((x[0], y[0]) for x, y, _ in path), atol=1e-12)


def test_the_listing_of_ef_soba(key):
    names, random_k = listing("compressed_soba"), dbo.compressors.random_k(3)
    sent = np.asarray(jax.jit(names["random_k"])(key, X, 3))
    np.testing.assert_allclose(np.sort(sent / X), [0, 0, 0, 2, 2, 2])

    def compress(key, v):  # both draw the same entries, however they split their keys
        return random_k.compress(jax.random.key(jnp.int32(1e4 * v.sum())), v)

    names["random_k"] = lambda key, v, k: random_k.decompress(compress(key, v), v)
    init, step = names["ef_soba"](f, g, N, k=3, **SIZES)
    path = states(step, init(X, Y), is_random=True)
    same = dbo.Compressor(compress, random_k.decompress, omega=random_k.omega)
    method = A.ef_soba(TASK.problem, compressor=same, **SIZES)
    assert_same(method, (state[:2] for state in path), atol=1e-12)


def test_the_listing_of_rafbo():
    # A window of one unit is shorter than its stride, and so gets the further shift.
    options = SIZES | {"capacities": np.array([1, 0.6, 0.6, 0.15]), "local_steps": 2}
    init, step = listing("rabo")["rafbo"](f, g, **options)
    method = dbo.federated.rafbo(
        TASK.problem, rule=dbo.federated.staggered(), **options
    )
    assert_same(method, (state[:2] for state in states(step, init(X, Y))), atol=1e-12)


def test_the_listing_of_fg2u(key):
    names = listing("fg2u")
    signs = np.asarray(names["random_signs"](key, 32, X))
    assert (signs.shape, set(signs.flat)) == ((32, len(X)), {-1, 1})

    names["random_signs"] = lambda key, count, x: drawn(jax.random.split(key)[0])
    path = states(names["fg2u"](f, g, **SIZES), (X, pages.copies(Y, N)), is_random=True)
    assert_same(A.fg2u(TASK.problem, **SIZES), path, atol=1e-12)


def test_the_listing_of_cd_adam():
    init, step = listing("cd_adam")["cd_adam"](N, 0.3)
    tx = dbo.optim.cd_adam(0.3, dbo.compressors.sign(), nodes=N, axis_name=None)
    x, ours, theirs = X, tx.init(X), init(X)
    update, step = jax.jit(tx.update), jax.jit(step)
    # The gradients shrink, so that the largest second moment is not the latest.
    for t, noise in enumerate(np.random.default_rng(0).normal(size=(30, N, len(X)))):
        move, ours = update(0.7**t * noise, ours, x)
        x, theirs = x + move, step(theirs, 0.7**t * noise)
        np.testing.assert_allclose(x, theirs[0], rtol=0, atol=1e-12)


def test_the_listing_of_cd_adam_plus():
    def decoded(c):
        return lambda key, v: c.decompress(c.compress(key, v), v)

    up = decoded(balanced(dbo.compressors.blockwise(4, 128, unbiased=True)))
    down = decoded(dbo.compressors.blockwise(2, unbiased=True))
    adamw = optax.adamw(0.1, weight_decay=0.5)  # which reads x + e
    init, step = listing("cd_adam")["cd_adam_plus"](N, adamw, up, down)
    tx = dbo.optim.cd_adam_plus(adamw, nodes=N, axis_name=None)
    rng = np.random.default_rng(0)
    x, targets = rng.normal(size=300), rng.normal(size=(N, 300))
    ours, theirs, update, step = tx.init(x), init(x), jax.jit(tx.update), jax.jit(step)
    for key in keys(30):
        move, ours = update(x[None] - targets, ours, x, key=key)
        x, theirs = x + move, step(key, theirs, theirs[0][None] - targets)
        np.testing.assert_allclose(x, theirs[0], rtol=0, atol=1e-12)
