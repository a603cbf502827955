"""Programs that differ only in frozen weights are equal, wherever they use them."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

import dbojax as dbo
from dbojax._tracing import cache

D = 65  # smaller matrices may stay constants


def with_jvp(net):
    f = jax.custom_jvp(net)
    f.defjvp(lambda given, tangents: (f(*given), 2 * tangents[0]))
    return f


def with_vjp(net):
    f = jax.custom_vjp(net)
    f.defvjp(lambda x: (f(x), None), lambda _, cotangent: (2 * cotangent,))
    return f


def until(net):
    def f(x):
        def unfinished(carry):
            return carry[0] < 2 + x[0] + net(carry[1])[0]

        return lax.while_loop(unfinished, lambda c: (c[0] + 1, net(c[1]) + x), (0, x))

    return jax.vmap(f)


def sharded(net, **options):
    mesh = jax.make_mesh((2, 2), ("a", "b"), (jax.sharding.AxisType.Auto,) * 2)
    specs = {"in_specs": jax.P("a"), "out_specs": jax.P("a")}
    mean = lambda x: x + lax.pmean(net(x), "a")  # noqa: E731
    return jax.shard_map(mean, mesh=mesh, **specs, **options)


def branching(net):
    other = jax.jit(lambda x: x * np.linspace(0, 1, D)[None])
    return lambda x: lax.switch((x[0, 0] > 0).astype(int), [other, net, jnp.sin], x)


def repeated(net):
    return lambda x: lax.fori_loop(0, 2, lambda _, x: net(x), x)


def solved(net):
    return lambda x: jax.scipy.sparse.linalg.cg(lambda v: v + net(v), x, maxiter=2)[0]


def gradient(f):
    return jax.grad(lambda x: jnp.sin(f(x)).sum())


AROUND = {
    "cond": branching,
    "platforms": lambda net: lambda x: lax.platform_dependent(x, cpu=net, default=abs),
    "while": until,
    "scan": lambda net: gradient(repeated(net)),
    "checkpoint": lambda net: gradient(jax.checkpoint(net)),
    "some barriers": lambda net: gradient(jax.checkpoint(net, prevent_cse=(True,))),
    "shard_map": sharded,
    "one manual axis": lambda net: sharded(net, axis_names={"a"}, check_vma=False),
    "custom_jvp": with_jvp,
    "custom_vjp": with_vjp,
    "custom_vmap": jax.custom_batching.sequential_vmap,
    "linear solve": lambda net: gradient(solved(net)),
    "nested": lambda net: gradient(sharded(jax.checkpoint(repeated(branching(net))))),
}


@pytest.mark.parametrize("around", AROUND.values(), ids=AROUND)
def test_other_weights_give_the_same_program_and_their_own_results(around):
    def with_weights(seed):
        weights = jnp.asarray(np.random.default_rng(seed).normal(0, 0.03, (D, D)))
        return around(jax.jit(lambda x: x @ weights))

    x, contents = np.linspace(1, -1, 2 * D).reshape(2, D), set()
    for f in map(with_weights, range(2)):
        contents.add(cache.trace(f, x)[0].content)  # by which executables are found
        chex.assert_trees_all_close(cache.jit(f)(x), jax.jit(f)(x), atol=1e-12)
    assert len(contents) == 1


def test_a_function_keeps_its_placement_and_its_derivative_rule():
    weights, x = jnp.eye(D), np.ones((2, D))
    rows = jax.NamedSharding(dbo.mesh(2), jax.P("nodes"))
    placed = jax.jit(lambda x: x @ weights, out_shardings=rows)
    assert cache.jit(placed)(x).sharding.is_equivalent_to(rows, 2)
    for custom in with_jvp, with_vjp:
        f = functools.partial(*cache.trace(custom(jax.jit(lambda x: x @ weights)), x))
        np.testing.assert_allclose(gradient(f)(x), 2 * np.cos(x))


@pytest.mark.parametrize("devices", [1, 2])
def test_local_steps_hold_no_frozen_network(key, devices):
    frozen = jnp.asarray(np.random.default_rng(0).normal(size=(500, 500)))
    net = jax.jit(lambda y, rows: jnp.mean(jnp.tanh((rows * y) @ frozen) ** 2))
    problem = dbo.Problem(lambda x, y, b: net(y, b), lambda x, y, b: x * net(y, b))
    options = {"lower_step": 0.1, "compressor": None, "local_steps": 2}
    method = dbo.algorithms.ef_soba_plus(problem, 9, **options)
    x, y = np.ones(2), np.ones((2, 500))
    if devices > 1:
        x, y = dbo.place((x, y), dbo.mesh(2))
    step, given = cache.jit(method.step), (key, method.init(x, y), y)
    assert len(step.lower(*given).as_text()) < frozen.nbytes
    assert sum(np.shape(a) == frozen.shape for a in step.read(*given)) == 1
