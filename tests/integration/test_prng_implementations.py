"""Numbers that several parts derive from one key, with every generator of JAX.

JAX draws all rows of a `vmap` from the first key, if it is of `rbg` or `unsafe_rbg`.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._systems.rabo.rules import Group
from dbojax.hypergradients import directions
from dbojax.hypergradients.inner import Inner

generators = pytest.mark.parametrize("name", ["threefry2x32", "rbg", "unsafe_rbg"])


def draw(key, state, batch):
    """Take a step of a random walk."""
    return state + batch + jax.random.normal(key), {"batch": batch}


def sampler(key, step):
    return jax.random.uniform(jax.random.fold_in(key, step))


@generators
def test_seeds_and_sweeps_equal_runs_with_keys_of_their_own(name):
    key = jax.random.key(0, impl=name)
    seeds, _ = dbo.run(draw, key, 0.0, sampler, 3, seeds=2)
    method = dbo.sweep(lambda _: dbo.Algorithm(None, draw), jnp.arange(2))
    sweep, _ = method.step(key, jnp.zeros(2), jnp.ones(2))
    for i in range(2):
        own = jax.random.fold_in(dbo.nodes.threefry(key), i)
        alone, _ = dbo.run(draw, own, 0.0, sampler, 3)
        np.testing.assert_allclose(seeds[i], alone, rtol=1e-12)
        np.testing.assert_allclose(sweep[i], draw(own, 0.0, 1.0)[0], rtol=1e-12)


@generators
def test_receivers_find_the_directions_of_the_senders(name):
    """Two nodes with the goals 1 and 5, and an upper loss without a lower level."""
    problem = dbo.Problem(
        lambda x, y, goal: jnp.sum((y - goal) ** 2), lambda x, y, goal: y
    )
    hyper = dbo.hypergradients.forward_scalars(problem, lambda key, x, *_: x, 2, 2)
    server = dbo.channels.server()
    method = dbo.algorithms.fg2u(problem, channel=server, upper_step=0.1, hyper=hyper)
    x, goals = jnp.zeros((2, 5)), jnp.array([[1.0] * 5, [5.0] * 5])
    key = jax.random.key(0, impl=name)
    state, _ = dbo.run(method, key, method.init(x, x), goals, 200)
    np.testing.assert_allclose(state.x, np.full((2, 5), 3), atol=1e-4)


@generators
def test_a_direction_depends_on_its_number_alone(name):
    key = jax.random.key(0, impl=name)
    for law in (directions.rademacher, directions.gaussian):
        found = directions.drawn(law, key, jnp.zeros(40), 6)
        together = found(jnp.arange(6))
        np.testing.assert_array_equal(found(jnp.arange(4, 6)), together[4:])
        assert len(np.unique(together, axis=0)) == 6


@generators
def test_each_node_draws_each_sample_once_per_epoch(name):
    """Nodes with five and three samples, in batches of up to two."""
    labels = jnp.tile(jnp.arange(5), (2, 1))
    mask = labels < jnp.array([[5], [3]])
    samples = dbo.data.Samples(labels[..., None], labels, mask)
    epochs = dbo.data.samplers.minibatches(samples, 2)
    key = jax.random.key(0, impl=name)
    drawn = jax.jit(jax.vmap(epochs, (None, 0)))(key, jnp.arange(6))
    for node, (size, batches) in enumerate(((5, 3), (3, 2))):
        for first in range(0, 6, batches):
            part = slice(first, first + batches), node
            labels = drawn.labels[part][drawn.mask[part]]
            assert sorted(labels.tolist()) == list(range(size))


@generators
def test_server_and_clients_know_the_units_of_a_sub_model(name):
    rule = dbo.federated.random_units(3)
    group = Group("a", number=0, size=9, clients=4)

    def units(client):
        return rule(2, client, group, None)

    with jax.default_prng_impl(name):
        at_server = jax.vmap(units)(jnp.arange(4))
        at_clients = [units(client) for client in range(4)]
    np.testing.assert_array_equal(at_server, at_clients)


@generators
def test_noise_of_the_nodes_is_the_same_on_all_devices(name):
    with jax.default_prng_impl(name):
        tx = dbo.per_node(optax.add_noise(1.0, 0.0, 0))
        run = jax.jit(lambda v: tx.update(v, tx.init(v), v)[0])
        v = jnp.zeros((8, 3))
        found = run(v)
        np.testing.assert_allclose(run(dbo.place(v, dbo.mesh(8))), found, rtol=1e-12)
    assert len(np.unique(found)) == 24


@generators
def test_an_inner_solver_may_keep_its_key(name):
    def step(key, state, x, t, batch):
        return (state[0] + x) / 2, key

    h = dbo.hypergradients
    problem = dbo.Problem(lambda x, y, b: (y - 1) ** 2 / 2, lambda x, y, b: y)
    inner = Inner(lambda key, x, y: (y, key), step, lambda state: state[0], 2)
    mix = dbo.channels.exact(dbo.mixing.mixer(np.full((2, 2), 0.5)))
    x = jnp.zeros(2)
    with jax.default_prng_impl(name):
        for hyper in (h.windowed(problem, inner),):
            settings = {"channel": mix, "upper_step": 0.2, "hyper": hyper}
            method = dbo.algorithms.personal(problem, **settings)
            key, state = jax.random.key(0), method.init(x, x)
            state, _ = jax.eval_shape(method.step, key, state, x)
            assert state.x.shape == x.shape
            jax.eval_shape(method.step, key, state, x)
