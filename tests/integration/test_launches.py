"""Small steps have few loops on a GPU, and the same results as on a CPU."""

import re

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from benchmarks.performance.gpu import messages, runs
from dbojax._helpers import _hashing, _memory
from dbojax.compressors.direct import roundtrip


def lowered(f, *args, platform="cuda"):
    return jax.jit(f).trace(*args).lower(lowering_platforms=(platform,)).as_text()


def loops(f, *args, platform="cuda"):
    """Return the rounds of each loop; None if they depend on the data."""
    text = lowered(f, *args, platform=platform)
    found = []
    for condition in re.findall(r"stablehlo\.while.*?cond \{(.*?)\} do \{", text, re.S):
        limit = re.search(r"constant dense<(\d+)>", condition)
        only_counts = limit and condition.count("stablehlo.") == 3
        found.append(int(limit[1]) if only_counts else None)
    return found


@pytest.mark.parametrize(("size", "sorts"), [(6400, True), (2**17 + 1, False)])
def test_top_k_has_no_loop_and_sorts_only_short_vectors(size, sorts, key):
    top_k = dbo.compressors.top_k(0.2)
    mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(10)))
    channel, v = dbo.channels.choco(mix, top_k, gamma=0.3), jnp.zeros((10, size))

    def exchange(v):
        return channel.send(key, v, channel.init(v))[:2]

    for f in (exchange, lambda v: top_k.compress(key, v[0])):
        assert loops(f, v) == []
        assert ("chlo.top_k" in lowered(f, v)) == sorts
        assert None in loops(f, v, platform="cpu")


@pytest.mark.parametrize("name", messages.COMPRESSORS)
def test_no_compressor_repeats_its_kernels(name, key):
    compressor = messages.COMPRESSORS[name]
    v = jax.ShapeDtypeStruct((8, 2**23), jnp.float32)

    def simulated(v):
        return roundtrip(compressor)(key, v, v)

    def packed(v):
        return compressor.decompress(compressor.compress(key, v), v)

    for f in simulated, packed:
        found = loops(jax.vmap(f), v)
        assert found == [] or (name.startswith("chunked") and found in ([1], [2]))


def test_a_gpu_adds_many_neighbors_without_a_loop(code_of):
    w = dbo.topology.metropolis(dbo.topology.erdos_renyi(100, 0.4, 0))
    mix, v = dbo.mixing.mixer(w), np.random.default_rng(0).normal(size=(100, 3))
    assert loops(mix.apply, v, platform="cpu") == [mix.neighbours.shape[1] - 1]
    assert loops(mix.apply, v) == []
    code_of("cuda")
    np.testing.assert_allclose(mix.apply(v), w @ v, atol=1e-14)


def test_a_minibatch_needs_no_loop(key):
    sampler = dbo.data.samplers.minibatches(jnp.zeros((10, 1000, 8)), 32)
    assert loops(sampler, key, 0) == []
    assert 20 in loops(sampler, key, 0, platform="cpu")


def test_a_gpu_draws_the_permutations_of_a_cpu(key, code_of):
    sizes = jnp.array([1, 257, 1000])

    def drawn():
        def of_size(size):
            return _hashing.permuted(
                _hashing.seed_of(key), jnp.arange(1000) % size, size
            )

        return jax.jit(jax.vmap(of_size))(sizes)

    wanted = drawn()
    code_of("cuda")
    np.testing.assert_array_equal(drawn(), wanted)
    np.testing.assert_array_equal(np.sort(wanted[2]), np.arange(1000))


def upper(x, y, batch):
    return jnp.sum((y - batch) ** 2) + jnp.sum(jnp.sin(x))


def lower(x, y, batch):
    return jnp.sum((y - jnp.tanh(x[: len(y)])) ** 2 + y**4 / 9)


def rafbo_plus(capacities):
    return dbo.federated.rafbo_plus(
        dbo.Problem(upper, lower),
        capacities=capacities,
        labels=("unit", "unit"),
        upper_step=0.02,
        lower_step=0.1,
    )


def test_a_round_does_not_visit_small_clients_one_by_one(key):
    method = rafbo_plus([1.0] * 23 + [0.5] * 77)
    state = jax.eval_shape(method.init, jnp.zeros((1, 64)), jnp.zeros((1, 64)))
    rounds = loops(method.step, key, state, jnp.ones(100))
    assert None not in rounds
    assert sum(rounds) < 23


@pytest.mark.slow
def test_a_gpu_takes_the_rounds_of_a_cpu(key, code_of):
    data = jnp.linspace(0, 2, 8)

    def end(mesh=None):
        method, v = rafbo_plus([1.0] * 3 + [0.5] * 5), jnp.linspace(-1, 1, 16)
        state, batch = method.init(v[None], v[None]), data
        if mesh:  # devices have slots that no client uses
            state, batch = dbo.start(method, v, v, mesh, 8), dbo.place(data, mesh)
        state, _ = dbo.run(method, key, state, batch, 5)
        return jax.device_get((state.x[0], state.y[0], state.z[0]))

    wanted = end()
    assert np.abs(wanted[2]).max() > 0.1
    code_of("cuda")
    chex.assert_trees_all_close(end(dbo.mesh(2)), wanted, rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("platform", ["cpu", "cuda"])
def test_terms_add_up_in_the_precision_of_their_total(platform, code_of):
    """The sum 257 needs more digits than bfloat16 has; an unused row is NaN."""
    rows = np.ones((258, 4))
    rows[0], rows[1, 1], rows[2, 2], rows[3:5, 3] = np.nan, np.nan, np.inf, -np.inf
    used = np.arange(258) > 0

    def term(used, row):
        return {"a": jnp.where(used, row, 0)}

    code_of(platform)
    total = {"a": jnp.full(4, 0.5, jnp.float32)}
    found = _memory.plus_each(total, term, used, jnp.asarray(rows, jnp.bfloat16))["a"]
    assert found.dtype == jnp.float32
    np.testing.assert_array_equal(found, [257.5, np.nan, np.inf, -np.inf])


@pytest.mark.parametrize(("count", "rounds"), [(31, []), (32, [32])])
def test_large_terms_are_added_one_at_a_time(count, rounds):
    def summed(total, factors):
        return _memory.plus_each(total, lambda factor: factor * total, factors)

    total = jax.ShapeDtypeStruct((2**20,), float)
    assert loops(summed, total, jnp.ones(count)) == rounds


@pytest.mark.parametrize("reuse", [False, True])
@pytest.mark.parametrize(("size", "at_once"), [(3, False), (3, True), (5, True)])
def test_a_gpu_takes_the_differences_of_a_cpu(size, at_once, reuse, code_of):
    """The second of three nodes has an infinite entry, which stays its own."""
    x, y, z = map(np.random.default_rng(0).standard_normal, [size, (3, 3), (3, 3)])
    y[1, 0] = np.inf
    oracle = dbo.oracles.finite_difference(
        dbo.Problem(upper, lower), 1e-2, reuse, at_once
    )

    def directions(x, y=y, z=z):
        def of_node(y, z):
            return oracle.directions(None, x, y, z, (), 0.3)[0]

        return jax.vmap(of_node)(y, z)

    def with_jacobian(x):
        return directions(x), jax.jacrev(directions)(x, y[:1], z[:1])

    assert loops(directions, x) == []
    wanted = jax.jit(with_jacobian)(x)
    code_of("cuda")
    found = jax.jit(lambda x: with_jacobian(x))(x)  # a new function is traced again
    chex.assert_trees_all_close(found, wanted, rtol=1e-9, atol=1e-12)
    assert np.isfinite(wanted[0][2]).all(1).tolist() == [True, False, True]


def test_a_pass_waits_for_the_one_before_without_reading_its_result():
    passes = [lambda _, v: jnp.sin(v), lambda _, v: jnp.cos(v)]
    text = lowered(lambda v: _memory.in_sequence(passes, v, v), jnp.ones(3))
    first = re.search(r"(%\w+) = stablehlo\.sine", text)[1]
    barrier = re.search(rf"(%\w+):2 = stablehlo\.optimization_barrier {first},", text)[
        1
    ]
    assert f"stablehlo.cosine {barrier}#1" in text


def test_the_timed_loop_is_the_one_that_run_takes(key):
    def step(key, state, batch):
        return state + batch, {}

    loop, inputs = runs.loop_of(step, key, jnp.zeros(3), jnp.ones(3), 9)
    [end], *_ = loop(*inputs[:-1], np.int32(7))  # the last input counts the steps
    assert end.tolist() == [7, 7, 7]
