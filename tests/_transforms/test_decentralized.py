"""`communicate` with a strategy: any optimizer over gossip, as one transform."""

import chex
import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import optax
import pytest

import dbojax as dbo
from tests.reference.gossip import top_k_bytes

C, S, N, D = dbo.channels, dbo.strategies, 6, 8
W = np.asarray(dbo.topology.metropolis(nx.star_graph(N - 1)))
STAR, TOP = dbo.mixing.mixer(W), dbo.compressors.top_k(4)
RNG = np.random.default_rng(0)
A = RNG.normal(size=(N, 12, D)) * RNG.uniform(0.3, 2, (N, 1, D))
B = np.einsum("nkd,nd->nk", A, RNG.normal(size=(N, D)))  # a solution for each node
BEST = np.linalg.lstsq(A.reshape(-1, D), B.ravel())[0]
START = jnp.zeros((N, D))


def gradients(w, xp=jnp):
    return xp.einsum("nkd,nk->nd", A, xp.einsum("nkd,nd->nk", A, w) - B) / 12


def tracking(channel, optimizer):
    return dbo.communicate(S.gradient_tracking(channel, optimizer), axis_name=None)


def train(tx, steps):
    def step(carry, _):
        w, state = carry
        updates, state = tx.update(gradients(w), state, w)
        return (optax.apply_updates(w, updates), state), w

    return jax.lax.scan(step, (START, tx.init(START)), length=steps)


def test_it_equals_a_loop_reaches_the_solution_and_counts_its_bytes():
    rate = optax.cosine_decay_schedule(0.02, 3000)
    (w, state), path = train(tracking(C.choco(STAR, TOP, 0.4), optax.adam(rate)), 3000)
    np.testing.assert_allclose(w, np.tile(BEST, (N, 1)), atol=1e-3)

    def gossip(v, copies):
        change = v - copies
        small = np.argsort(-np.abs(change), axis=1, kind="stable")[:, 4:]
        np.put_along_axis(change, small, 0, axis=1)
        copies += change
        return v + 0.4 * (W @ copies - copies)

    x, tracker, old, m, v, of_x, of_tracker = np.zeros((7, N, D))
    for t in range(1, 30):
        new = gradients(x, np)
        tracker, old = gossip(tracker, of_tracker) + new - old, new
        m, v = 0.9 * m + 0.1 * tracker, 0.999 * v + 0.001 * tracker**2
        step = m / (1 - 0.9**t) / (np.sqrt(v / (1 - 0.999**t)) + 1e-8)
        x = gossip(x, of_x) - float(rate(t - 1)) * step
        np.testing.assert_allclose(path[t], x, atol=1e-7)

    message = 2 * top_k_bytes(4, D)  # the parameters and the tracker
    assert optax.tree.get(state, "traffic")[:3] == (message, 10 * message, 1)
    used = dbo.optim.sent(state, w)
    assert used.megabytes == pytest.approx(3000 * 2 * 10 * message / N / 1e6)
    assert dbo.optim.sent(state, dbo.node_mean(w)) == used
    assert used.megabytes_parallel == pytest.approx(3000 * 2 * 8 * D / 1e6)


def test_the_optimizer_gets_its_arguments_and_a_rate_set_by_hand():
    def update(updates, state, params=None, *, value, factor=1, **_):
        return value * factor * updates, state

    by_value = optax.GradientTransformationExtraArgs(lambda _: (), update)
    inner = optax.chain(by_value, optax.inject_hyperparams(optax.sgd)(1.0))
    strategy = S.moving_average(S.gradient_tracking(C.exact(STAR), inner), 1.0)
    tx = dbo.communicate(strategy, axis_name=None)
    state = optax.tree.set(tx.init(START), learning_rate=0.5)
    directions = jnp.ones((N, D)).at[2, 0].set(jnp.inf)
    updates, state = jax.jit(tx.update)(
        directions, state, START, value=jnp.arange(1.0, N + 1), factor=2
    )
    np.testing.assert_allclose(updates[:, 1], [-1, -2, 0, -4, -5, -6])
    assert state.skipped.tolist() == [0, 0, 1, 0, 0, 0]


def test_a_strategy_with_a_server_takes_a_mask():
    tx = dbo.communicate(S.allreduce(C.server(), optax.sgd(1.0)), axis_name=None)
    mask, rows = dbo.Participation(jnp.arange(N) < 2, 2), START + jnp.arange(N)[:, None]
    updates, _ = jax.jit(tx.update)(rows, tx.init(START), START, mask=mask, value=1.0)
    chex.assert_trees_all_close(updates, START - 0.5)
    with pytest.raises(ValueError, match="must start at the same"):
        tx.init(rows)


def test_misfits_are_refused():
    tx = tracking(C.exact(STAR), optax.sgd(0.1))
    state = jax.eval_shape(tx.init, START)
    with pytest.raises(ValueError, match=r"Write `dbo.replicate\(params, n\)`"):
        tx.init({"kernel": jnp.ones((3, 2)), "bias": jnp.ones(2)})
    with pytest.raises(
        ValueError, match="3 nodes on axis 0, but the mixing matrix has 6"
    ):
        tx.init(jnp.ones((3, 2)))
    with pytest.raises(ValueError, match=r"tx.update\(gradients, state, params\)"):
        tx.update(START, state)
    with pytest.raises(ValueError, match=r"equal shapes; got \(6, 8\) and \(8,\)"):
        jax.eval_shape(tx.update, START[0], state, START)
    with pytest.raises(ValueError, match="with a server take a `mask` that names"):
        tx.update(START, state, START, mask=dbo.Participation(jnp.arange(N) < 2, 2))


def test_biased_combinations_name_it():
    gossip, adam, one = C.choco(STAR, TOP, 0.4), optax.adam(0.1), optax.sgd(1.0)
    for tx in (
        optax.chain(dbo.communicate(gossip), dbo.per_node(adam)),
        dbo.optim.local_updates(adam, one, gossip, every=1, nodes=N),
    ):
        name = r"communicate\(dbo.strategies.gradient_tracking"
        with pytest.warns(dbo.BiasWarning, match=name):
            jax.eval_shape(tx.init, START)
    linear = dbo.optim.local_updates(optax.sgd(0.1, 0.9), one, gossip, 1, nodes=N)
    jax.eval_shape(linear.init, START)
