"""Local steps of the "+" forms: their batches, their devices and their refusals."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._helpers._traits import declare, declared
from dbojax._systems.soba import local_server

A, N, K = dbo.algorithms, 8, 3
RING = dbo.topology.ring(N)
X, Y = {"a": np.full(3, 0.5), "unused": np.ones(2)}, np.zeros(3)
DATA = np.arange(N)[:, None, None] / 2 + np.random.default_rng(0).normal(
    0, 0.01, (N, 6, 3)
)
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b.mean(0)) ** 2),
    lambda x, y, b: (1 + b.mean()) * jnp.sum((y - x["a"]) ** 2),
)
FORMS = {
    "server": functools.partial(A.ef_soba_plus, participants=6, chunks=True),
    "ring": functools.partial(A.c2dfb_plus, graph=RING, lower_step=0.05),
}


@pytest.mark.parametrize("name", FORMS)
def test_one_device_equals_eight_and_finds_the_bounded_solution(name, key):
    high = {"a": np.array([1.0, 9, 9]), "unused": None}
    method = FORMS[name](PROBLEM, 300, local_steps=K, bounds=(None, high))
    mesh, draw = (
        dbo.mesh(N),
        functools.partial(dbo.data.samplers.minibatches, batch_size=2),
    )
    start = method.init(*dbo.replicate((X, Y), N))
    one, history = dbo.run(method, key, start, draw(DATA), 24)
    given = dbo.start(method, X, Y, mesh, N), draw(dbo.place(DATA, mesh))
    eight, other = dbo.run(
        method, key, *given, 24
    )  # on a graph, x first waits for N reports
    chex.assert_trees_all_close(one[:3], eight[:3], atol=1e-7)
    assert abs(one.x["a"] - X["a"][None]).max() > 1e-3
    for column in "upper", "hyperobjective", "total_bytes", "progress_pace":
        np.testing.assert_allclose(history[column], other[column], rtol=1e-6)

    end, history = dbo.run(method, key, start, draw(DATA), 300)
    solution = np.minimum(DATA.mean((0, 1)), high["a"])
    assert abs(end.x["a"] - solution[None]).max() < 0.05
    assert (end.x["unused"] == 1).all()
    assert history.problems() == []
    if "ring" in name:
        assert optax.tree.norm(end.memory.corrections) > 1
        assert optax.tree.norm(dbo.node_mean(end.memory.corrections)) < 1e-9
    if name == "server":  # with absent workers, the mean correction is what is unsent
        common, own = one.memory.rule, dbo.node_mean(one.memory.power.control)
        for variable in "xyz":
            control, link = common.control[variable], one.strategies[variable]
            errors = optax.tree.add(dbo.node_mean(link.workers), link.down)
            assert optax.tree.norm(errors) > 1e-6
            expected = optax.tree.add_scale(control, -common.speed / 2, errors)
            chex.assert_trees_all_close(own[variable], expected, atol=1e-9)


@pytest.mark.parametrize(("scale", "age"), [(1.0, 7), (4.0, 3)])
def test_a_move_against_the_velocity_halves_the_age_of_the_momentum(scale, age):
    """The angle is that of the preconditioned coordinates."""
    move, velocity = np.array([2.0, -1.0]), np.ones(2)
    old = local_server._Momentum(velocity, jnp.array(6.0))
    step, new = local_server._accelerated(move, old, np.array([scale, 1.0]))
    keep = age / (age + 3)
    assert new.age == age
    np.testing.assert_allclose(step, (1 + keep) * move + keep**2 * velocity)


def recording():
    """Return a method whose state is its last batch."""

    def init(x, y):
        return jnp.zeros(K, int)

    def step(key, state, batch):
        return batch.inner.astype(int), batch.inner

    declare(init, step, local_steps=K)
    return dbo.Algorithm(init, step)


@pytest.mark.parametrize("source", ["sampler", "host", "fresh", "sweep", "rows"])
def test_each_local_step_gets_the_next_batch(source, key):
    method, state, batches = recording(), jnp.zeros(K, int), lambda key, t: t
    if source == "host":
        batches = dbo.from_host(np.int32)
    elif source == "fresh":
        batches = dbo.data.samplers.fresh_rounds(batches, K)
    elif source != "sampler":
        axis = None if source == "sweep" else 0
        method = dbo.sweep(lambda _: recording(), jnp.arange(2), batch_axis=axis)
        state = jnp.zeros((2, K), int)
        batches = batches if axis is None else lambda key, t: jnp.full(2, t)
    last, _ = dbo.run(method, key, state, batches, 4)
    assert (np.asarray(last) == [9, 10, 11]).all()


@pytest.mark.parametrize("name", FORMS)
def test_a_jitted_step_keeps_its_local_steps_and_needs_a_batch_for_each(name, key):
    method = FORMS[name](PROBLEM, 10, local_steps=K)
    assert declared(jax.jit(method.step)).local_steps == K
    if name in ("server", "ring"):
        state = jax.eval_shape(method.init, *dbo.replicate((X, Y), N))
        with pytest.raises(ValueError, match="each of 3 rounds"):
            jax.eval_shape(method.step, key, state, dbo.InnerBatches(DATA, DATA[None]))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"inner_steps": 10}, "Omit `inner_steps`"),
        ({"local_steps": 0}, "`local_steps` must be a positive integer"),
        ({"local_steps": 2.0}, "`local_steps` must be a positive integer"),
        (
            {
                "graph": dbo.mixing.mixer(
                    dbo.topology.uniform(dbo.topology.exponential(N))
                )
            },
            "needs an undirected `graph`",
        ),
    ],
)
def test_refusals(options, message):
    with pytest.raises(ValueError, match=message):
        A.c2dfb_plus(PROBLEM, 10, **{"graph": RING, "local_steps": K} | options)


def test_the_noise_of_gossip_stays_bounded_with_one_local_step():
    def loss(x, y, batch):  # nearly flat in the 23 classes that a node lacks
        logits = jax.nn.relu(batch[0] @ x) @ y
        fit = optax.softmax_cross_entropy_with_integer_labels(logits, batch[1])
        return fit.mean() + 1e-3 * jnp.sum(y**2)

    graph, rng = dbo.topology.ring(10), np.random.default_rng(0)
    labels = (rng.integers(3, size=(10, 100)) + 3 * np.arange(10)[:, None]) % 26
    inputs = rng.normal(size=(26, 16))[labels] + rng.normal(size=(10, 100, 16))
    method = dbo.algorithms.c2dfb_plus(
        dbo.Problem(loss, loss), 100, graph=graph, local_steps=1
    )
    start = dbo.replicate((rng.normal(size=(16, 32)) / 4, np.zeros((32, 26))), 10)
    batches = dbo.data.samplers.minibatches((inputs, labels), 8)
    _, history = dbo.run(method, jax.random.key(0), method.init(*start), batches, 100)
    assert history["consensus_y"].max() < 30
    assert history["upper"][-1] < np.log(26) / 2
