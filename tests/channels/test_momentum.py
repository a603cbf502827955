"""Accelerated gossip equals its loop, keeps the mean, and says where it cannot work."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._helpers import _graphs
from dbojax.channels import _momentum
from tests.reference import gossip as reference

C, K, M, S, T = dbo.channels, dbo.compressors, dbo.mixing, dbo.strategies, dbo.topology
N, D = 16, 6
W = T.metropolis(T.star(N))
STAR, START = M.mixer(W), np.random.default_rng(0).normal(size=(N, D))


def gossiped(channel, start, rounds):
    """Return the values after each round; the copies start at zero."""

    def step(carry, key):
        v, state, _ = channel.send(key, *carry)
        return (v, state), v

    keys = jax.random.split(jax.random.key(0), rounds)
    state = channel.init(dbo.nodes.zeros(start))
    return np.asarray(jax.lax.scan(step, (start, state), keys)[1])


@pytest.mark.parametrize(
    ("channel", "compress", "gamma", "beta"),
    [
        (C.exact(STAR, momentum=0.9), reference.identity, 0.6, 0.9),
        (C.choco(STAR, K.top_k(2), 0.4, 0.3), reference.top_k(2), 0.4, 0.3),
    ],
)
def test_it_equals_a_loop_on_one_device_and_on_eight(channel, compress, gamma, beta):
    v, hat, m, expected = START, 0 * START, 0, []
    for _ in range(12):
        hat = hat + np.array([compress(row) for row in v - hat])
        c = reference.gossip(W, 0 * v, hat, gamma)
        m = c + beta * m
        expected.append(v := v + c + beta * m)
    for start in jnp.asarray(START), dbo.place(START, dbo.mesh(N)):
        np.testing.assert_allclose(gossiped(channel, start, 12), expected, atol=1e-12)


@pytest.mark.parametrize("seed", range(2))
def test_the_mean_never_changes_and_the_nodes_agree_sooner(seed):
    rng = np.random.default_rng(seed)
    tree = T.from_edges([(i, rng.integers(i)) for i in range(1, 30)])
    mix, start = M.mixer(T.metropolis(tree)), rng.normal(size=(30, 40))
    fast = gossiped(C.choco(mix, K.blockwise(), 0.6, "auto"), start, 300)
    np.testing.assert_allclose(fast.mean(1) - start.mean(0), 0, atol=1e-12)
    slow = gossiped(C.exact(mix, 0.6), start, 300)
    assert fast[-1].std(0).max() < 1e-3 * slow[-1].std(0).max()


def test_the_same_bytes_are_sent_and_dtypes_stay(key):
    v = {"a": jnp.ones((N, 3), jnp.bfloat16), "b": jnp.ones(N, jnp.float32)}
    sent = []
    for momentum in 0, 0.5:
        channel = C.exact(STAR, momentum=momentum)
        state = jax.eval_shape(channel.init, v)
        new, later, traffic = jax.eval_shape(channel.send, key, v, state)
        assert (new, later) == (jax.eval_shape(lambda: v), state)
        sent.append(traffic)
    assert sent[0] == sent[1]


def test_auto_follows_the_gap():
    def auto(mix, compressor=None):
        return _momentum.chosen("auto", mix, compressor)

    root = (0.6 / N) ** 0.5
    assert auto(STAR) == auto(STAR, K.blockwise()) == round((2 - root) / (2 + root), 3)
    assert auto(STAR, K.top_k(0.3)) == auto(STAR, K.blockwise(2)) == 0.3
    assert auto(M.mixer(T.metropolis(T.ring(100_000, sparse=True)))) == 0.98
    directed = M.mixer(T.uniform(np.roll(np.eye(N), 1, 1)))
    others = M.lossy(STAR, 0.1), M.mixer(W, W), directed, M.mixer(np.eye(1))
    fast = M.mixer(T.metropolis(T.star(10)))  # its gap is 0.1
    assert [auto(mix) for mix in (*others, fast)] == [0] * 5
    assert jax.jit(lambda w: auto(M.dense(w)))(W) == 0


def test_the_estimate_of_the_gap():
    graphs = T.ring(100), T.star(300), T.torus(10, 30), T.erdos_renyi(200, 0.04, 0)
    for graph in *graphs, T.complete(2), T.ring(500):
        w = T.metropolis(graph)
        error = (
            _graphs.slowest_rate(_graphs.csr(w, "w")) - 1 + np.linalg.eigvalsh(w)[-2]
        )
        assert -1e-12 < error < 1e-4


def test_pairings_that_cannot_work():
    fast, sgd, v = C.exact(STAR, momentum=0.5), optax.sgd(0.1), jnp.asarray(START)
    for bad in 1, -0.1, "fast", None, np.nan, np.ones(2) / 2:
        with pytest.raises(ValueError, match=r"`momentum` must be .* \[0, 1\)"):
            C.exact(STAR, momentum=bad)
    directed = M.mixer(T.uniform(np.roll(np.eye(N), 1, 1)))
    for mix in M.lossy(STAR, 0.1), M.mixer(W, W), directed:
        with pytest.raises(ValueError, match="needs a fixed, undirected graph"):
            C.exact(mix, momentum=0.5)
    parts = [rule(fast, sgd) for rule in (S.extra, S.exact_diffusion, S.nids)]
    parts.append(dbo.optim.local_updates(sgd, sgd, fast, 2, nodes=N))
    for part in parts:
        with pytest.raises(ValueError, match="cannot use a channel with `momentum`"):
            part.init(0 * v)
    with pytest.warns(UserWarning, match="above 0.3 can make gossip diverge"):
        C.choco(STAR, K.sign(), 0.3, 0.8)
    with pytest.raises(ValueError, match="of a channel without `momentum`"):
        fast.send(jax.random.key(0), v, C.exact(STAR).init(v))
