"""The relay gives a server's results, and sends only along the graph."""

import re

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.channels.relay import flooding

C, K, T = dbo.channels, dbo.compressors, dbo.topology
TOP = K.top_k(2)
CYCLE = np.roll(np.eye(8, dtype=bool), 1, axis=0)  # node i receives from i - 1
# graph, its diameter, and the messages on its busiest link
GRAPHS = {
    "ring": (T.ring(8), 4, 4),
    "star": (T.star(8), 2, 7),
    "complete": (T.complete(8), 1, 1),
    "cycle": (CYCLE, 7, 7),
}


def values(n=8):
    rng = np.random.default_rng(0)
    return {"a": rng.normal(size=(n, 2, 3)), "b": rng.normal(size=(n, 5))}


def sent_twice(channel, v, **mask):
    def twice(v):
        _, state, _ = channel.send(jax.random.key(0), v, channel.init(v), **mask)
        return channel.send(jax.random.key(1), v, state, **mask)

    return jax.jit(twice)(v)


@pytest.mark.parametrize(("graph", "diameter", "busiest"), GRAPHS.values(), ids=GRAPHS)
def test_traffic(graph, diameter, busiest, key):
    channel, v = C.relay(graph), jnp.ones((8, 3))
    *_, traffic = jax.eval_shape(channel.send, key, v, channel.init(v))
    assert traffic == dbo.Traffic(busiest * 24, 56 * 24, diameter)


@pytest.mark.parametrize("seed", range(5))
def test_each_message_reaches_each_node_once_and_over_links(seed):
    graph = T.erdos_renyi(11, 0.3, seed)
    tables, places = flooding(graph)._tables()
    arrivals, sent = [np.arange(11)[:, None]], 0
    for table in tables:
        senders = table.reshape(11, -1) // arrivals[-1].shape[1]
        receivers = np.broadcast_to(np.arange(11)[:, None], senders.shape)
        assert (graph[receivers, senders] | (receivers == senders)).all()
        sent += (receivers != senders).sum()
        arrivals.append(arrivals[-1].ravel()[table].reshape(11, -1))
    assert sent == 11 * 10
    assert (np.take_along_axis(np.hstack(arrivals), places, 1) == np.arange(11)).all()


def test_it_is_error_feedback_and_takes_a_mix():
    channel, v = C.relay(dbo.mixing.mixer(T.metropolis(T.ring(8))), TOP), values()
    mean, state, traffic = sent_twice(channel, v)
    flat = np.hstack([v["a"].reshape(8, -1), v["b"]])
    unsent = np.zeros_like(flat)
    for _ in range(2):
        content = flat + unsent
        kept = np.where(abs(content) >= np.sort(abs(content))[:, -2:-1], content, 0)
        unsent = content - kept
    np.testing.assert_allclose(mean["b"], np.tile(kept.mean(0)[6:], (8, 1)), atol=1e-12)
    np.testing.assert_allclose(state.workers["b"], -unsent[:, 6:], atol=1e-12)
    assert traffic.rounds == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "uplink", "masked"),
    [
        (T.ring(8), C.ef14(TOP), False),
        (T.star(8), C.server(), False),
        (CYCLE, C.diana(K.random_k(3)), True),
        (T.ring(16), C.ef21(TOP), False),  # two nodes per device
    ],
)
def test_on_a_mesh_only_neighbors_exchange(graph, uplink, masked, key):
    n, channel = len(graph), C.relay(graph, uplink)
    mask = {"mask": dbo.participation(key, n, 5)} if masked else {}
    v = dbo.place(values(n), dbo.mesh(n))
    *ours, traffic = sent_twice(channel, v, **mask)
    *theirs, _ = sent_twice(uplink, values(n), **mask)
    chex.assert_trees_all_close(*jax.device_get((ours, theirs)), atol=1e-12)
    compiled = jax.jit(channel.send).lower(key, v, ours[1]).compile()
    crossing = traffic.total // (n * (n - 1)) * 7 * n  # each message to 7 devices
    assert dbo.testing.wire(compiled) == {"collective-permute": crossing}
    pairs = re.findall(r"source_target_pairs=\{([{},\d]*)\}", compiled.as_text())
    senders, receivers = np.array(re.findall(r"(\d+),(\d+)", "".join(pairs)), int).T
    linked = graph.reshape(8, n // 8, 8, n // 8).any(axis=(1, 3))
    assert linked[receivers, senders].all()


def test_it_replaces_a_server_in_methods_and_optimizers(key):
    task = dbo.tasks.quadratic(n=8, dx=3, dy=5)

    def results(channel):
        method = dbo.algorithms.soba(
            task.problem, channel=channel, upper_step=0.1, lower_step=0.1
        )
        state = method.init(*dbo.replicate((task.x0, task.y0), 8))
        tx = dbo.optim.local_updates(
            optax.sgd(0.1), optax.sgd(1.0), channel, 1, keep_unsent=0.9, nodes=8
        )
        params = jax.tree.map(jnp.zeros_like, values())
        updates, _ = jax.jit(tx.update)(values(), tx.init(params), params)
        return dbo.run(method, key, state, task.batch, 5)[0].x, updates

    chex.assert_trees_all_equal(results(C.relay(T.ring(8), TOP)), results(C.ef14(TOP)))


def test_bad_arguments(key):
    ring, v = T.ring(4), jnp.ones((4, 3))
    mix = dbo.mixing.mixer(T.metropolis(ring))
    for arguments, message in [
        ([np.eye(3)], "must be connected"),
        ([T.ring(5000, sparse=True)], "at most 4096 nodes"),
        ([dbo.mixing.lossy(mix, 0.1)], "must be fixed"),
        ([ring, K.random_k(1)], "`relay` needs a contraction"),
        ([ring, C.exact(mix)], "with a server"),
    ]:
        with pytest.raises(ValueError, match=message):
            C.relay(*arguments)
    with pytest.raises(ValueError, match="3 nodes on axis 0, but `graph` has 4"):
        C.relay(ring).init(v[:3])
    with pytest.raises(ValueError, match="Omit `chunks=True`"):
        jax.eval_shape(C.relay(ring, C.server(chunks=True)).send, key, v, ())
