"""Optax optimizers as methods: their steps, their bytes, and those that are refused."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

A, C, K, OPTIM = dbo.algorithms, dbo.channels, dbo.compressors, dbo.optim
N, D, STEPS = 4, 64, 4
HERE = {"nodes": N, "axis_name": None}
TARGETS = np.random.default_rng(0).normal(size=(N, D))
GOSSIP = C.exact(dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(N))))


def loss(x, y, target):
    return sum(jnp.sum((leaf - target) ** 2) for leaf in jax.tree.leaves(y)) / 2


PROBLEM = dbo.Problem(loss, loss)


def keys():
    return jax.random.split(jax.random.key(0), STEPS)


def run(optimizer, y=None, batch=TARGETS, x=()):
    method = A.single_level(PROBLEM, optimizer)

    @jax.jit
    def steps(x, y, batch):
        def step(state, key):
            return method.step(key, state, batch)

        return jax.lax.scan(step, method.init(x, y), keys())

    return steps(x, np.zeros((N, D)) if y is None else y, batch)


def test_a_plain_optimizer_gets_the_mean_and_its_bytes_count():
    batch = dbo.Batch(upper=None, lower=TARGETS)
    state, metrics = run(optax.sgd(0.5), batch=batch, x=np.ones((N, 2)))
    np.testing.assert_allclose(state.y, (1 - 0.5**STEPS) * TARGETS.mean(0)[None])
    assert state.x.tolist() == [[1, 1]]
    assert set(metrics) == {"lower", "traffic", "calls"}
    np.testing.assert_allclose(metrics["lower"][0], (TARGETS**2).sum() / 2 / N)
    sent = metrics["traffic"]
    assert (sent.message, sent.down, sent.total) == (8 * D, 8 * D, 2 * N * 8 * D)


def test_an_optimizer_that_communicates_gets_all_gradients_and_the_key():
    tx = optax.chain(OPTIM.communicate(C.server(K.random_k(8)), **HERE), optax.sgd(0.1))

    def by_hand(carry, key):
        y, state = carry
        updates, state = tx.update(y[None] - TARGETS, state, y, key=key)
        return (y + updates, state), None

    (y, memory), _ = jax.lax.scan(
        by_hand, (jnp.zeros(D), tx.init(jnp.zeros(D))), keys()
    )
    state, metrics = run(tx)
    np.testing.assert_allclose(state.y[0], y)
    assert metrics["traffic"] == optax.tree.get(memory, "traffic")


def test_warm_ups_are_counted_in_each_group_even_without_gradients():
    groups = {n: OPTIM.one_bit_adam(0.1, k, **HERE) for n, k in (("a", 1), ("b", 2))}
    y = {name: np.zeros((N, D)) for name in groups}
    tx = optax.partition(groups, {name: name for name in groups})
    _, metrics = run(tx, y, 0 * TARGETS)
    one = groups["a"].init(jnp.zeros(D))[0]
    assert metrics["traffic"] == one.traffic | one.traffic
    more = np.subtract(one.warmup_traffic[:2], one.traffic[:2])
    np.testing.assert_array_equal(metrics["extra_bytes"], np.outer([2, 1, 0, 0], more))


@pytest.mark.parametrize(
    "make",
    [
        lambda **_: optax.adam(0.1),
        lambda **_: optax.polyak_sgd(),
        lambda **place: OPTIM.cd_adam(0.1, K.sign(), **place),
    ],
    ids=["adam", "polyak_sgd", "cd_adam"],
)
def test_a_mesh_gives_the_steps_of_one_device(make):
    mesh = dbo.mesh(N)
    y, batch = dbo.place((np.zeros((N, D)), TARGETS), mesh)
    method = A.single_level(PROBLEM, make(nodes=N, mesh=mesh))
    state, history = dbo.run(
        method, jax.random.key(0), method.init((), y), batch, STEPS
    )
    expected, metrics = run(make(**HERE))
    chex.assert_trees_all_close(np.asarray(state.y), expected.y)
    assert history["message_bytes"][-1] == STEPS * metrics["traffic"].message


@pytest.mark.parametrize("shape", [(), (D,), (N,), (N, N)])
@pytest.mark.parametrize(
    "optimizer",
    [
        OPTIM.local_updates(optax.sgd(0.1), optax.sgd(1.0), C.server(), every=2),
        OPTIM.communicate(GOSSIP, axis_name=None),
        OPTIM.cd_adam(0.1, K.sign(), nodes=N + 1, axis_name=None),
        optax.lbfgs(),
    ],
    ids=["local_updates", "gossip", "other workers", "line search"],
)
@pytest.mark.filterwarnings("ignore::dbojax.BiasWarning")
def test_optimizers_whose_bytes_would_be_wrong_are_refused(optimizer, shape):
    method = A.single_level(PROBLEM, optimizer)
    with pytest.raises(ValueError, match=r"all workers share.*`nodes=4`"):
        jax.eval_shape(method.init, (), np.zeros((N, *shape)))
