"""Variables that a server keeps equal are computed once."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax import strategies

N, D, ROWS = 8, 5, 3


def loss(x, y, inputs):
    return jnp.sum(jnp.tanh(inputs @ y) ** 2) + jnp.exp(x) @ (y**2).sum(1)


PROBLEM = dbo.Problem(loss, loss)


def method(change):
    channel = dbo.channels.diana(dbo.compressors.random_k(0.5))
    move = change(strategies.allreduce(channel, optax.adam(0.1)))
    x = strategies.moving_average(move, 0.5)
    return dbo.algorithms.single_loop(PROBLEM, x=x, y=move, z=move, clip=0.05)


def at_each_node(strategy):
    """Wrap the update, so that one row no longer stands for all."""
    return strategy._replace(update=lambda *a, **mask: strategy.update(*a, **mask))


def start():
    x, y = jnp.zeros(D), jnp.arange(2.0 * D).reshape(D, 2) / 10
    return dbo.replicate((x, y), N), jax.random.normal(jax.random.key(0), (N, ROWS, D))


def test_functions_of_common_variables_have_no_node_axis():
    variables, batch = start()

    def text(change):
        made = method(change)
        state = jax.eval_shape(made.init, *variables)
        step = jax.make_jaxpr(lambda *a: made.step(*a)[0])
        return str(step(jax.random.key(0), state, batch))

    once, each = text(lambda strategy: strategy), text(at_each_node)
    assert f"f64[{D}] = exp" in once
    assert f"f64[{D}] = exp" not in each
    assert f"f64[{D},2] = sqrt" in once  # Adam
    assert f"f64[{N},{D},2] = sqrt" not in once


@pytest.mark.slow
def test_the_result_is_that_of_all_nodes_on_one_device_and_on_eight():
    variables, batch = start()

    def end(change, place=lambda tree: tree):
        made = method(change)
        state = made.init(*place(variables))
        return dbo.run(made, jax.random.key(1), state, place(batch), 5)[0]

    wanted, mesh = end(at_each_node), dbo.mesh(N)
    for got in (end(lambda s: s), end(lambda s: s, lambda t: dbo.place(t, mesh))):
        assert jax.tree.map(jnp.shape, got) == jax.tree.map(jnp.shape, wanted)
        for a, b in zip(*map(jax.tree.leaves, (got, wanted)), strict=True):
            np.testing.assert_allclose(a, b, rtol=1e-9, atol=1e-14)
