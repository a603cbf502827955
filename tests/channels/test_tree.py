"""The spanning tree equals a loop over its edges, and sends only along them."""

import re

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.channels.relay import flooding
from dbojax.nodes._spanning import SpanningTree

C, K, T = dbo.channels, dbo.compressors, dbo.topology
TOP, KEY = K.top_k(2), jax.random.key(0)
BOTH = C.Link(TOP, lambda size: 0.3, residual=True, gain=1.0)
# The channel, the rate of its control variates, and whether it has error feedback.
RULES = {
    "ef14": (TOP, 0, True),
    "ef21": (C.ef21(TOP, TOP), 1, False),
    "both": (C.over_server(BOTH, BOTH), 0.3, True),
}


def values(n):
    return np.random.default_rng(0).normal(size=(n, 4, 7))  # of four exchanges


def exchanges(channel, **mask):
    def one(state, v):
        mean, state, traffic = channel.send(KEY, v, state, **mask)
        return state, (mean, traffic)

    return jax.jit(lambda state, v: jax.lax.scan(one, state, v.swapaxes(0, 1)))


def by_edges(tree, values, rate, feedback):
    """Both ends of each link hold the control variate of the whole subtree."""
    known, unsent = np.zeros((2, *values[:, 0].shape))

    def received(i, v):
        content = v - known[i] + unsent[i]
        sent = np.where(abs(content) >= np.sort(abs(content))[-2], content, 0)
        unsent[i], estimate = feedback * (content - sent), known[i] + sent
        known[i] += rate * sent
        return estimate

    for sums in values.swapaxes(0, 1).copy():
        for i in np.concatenate(tree.levels):
            sums[tree.parents[i]] += received(i, sums[i])
        yield np.tile(received(tree.root, sums[tree.root] / tree.n), (tree.n, 1))


@pytest.mark.parametrize(("rule", "rate", "feedback"), RULES.values(), ids=RULES)
def test_it_equals_a_loop_over_the_edges(rule, rate, feedback):
    graph, v = T.erdos_renyi(11, 0.25, 0), values(11)
    channel, tree = C.spanning_tree(graph, rule), SpanningTree(flooding(graph))
    _, (means, traffic) = exchanges(channel)(channel.init(0 * v[:, 0]), v)
    np.testing.assert_allclose(means, [*by_edges(tree, v, rate, feedback)], atol=1e-12)
    children = np.concatenate(tree.levels)
    assert graph[children, tree.parents[children]].all()
    radius = next(
        k
        for k in range(11)
        if np.linalg.matrix_power(graph + np.eye(11), k).all(1).any()
    )
    size = sum(a.nbytes for a in jax.tree.leaves(TOP.compress(KEY, v[0, 0])))
    assert traffic == dbo.Traffic(size, 20 * size, 2 * radius)


@pytest.mark.parametrize("n", [1, 6])
def test_absent_nodes_forward_and_count_as_with_a_server(n):
    rule, v = C.diana(K.top_k(7), rate=0.5), values(n)
    v[::2, 1] = v[:, 2] = np.nan
    mask = dbo.Participation(None, n)
    ours, theirs = (
        exchanges(channel, mask=mask)(channel.init(v[:, 3]), v)[1][0]
        for channel in (C.spanning_tree(np.eye(n, k=1) + np.eye(n, k=-1), rule), rule)
    )
    np.testing.assert_allclose(ours, theirs, atol=1e-12)
    assert np.isnan(ours[2]).all()
    assert np.isfinite(ours[3]).all()


@pytest.mark.parametrize("graph", [T.ring(8), T.erdos_renyi(16, 0.15, 1)])
def test_on_a_mesh_only_neighbors_exchange(graph):
    n, channel = len(graph), C.spanning_tree(graph, RULES["both"][0])
    run, mesh, v = exchanges(channel), dbo.mesh(n), values(n)
    given = channel.init(dbo.place(0 * v[:, 0], mesh)), dbo.place(v, mesh)
    compiled = run.lower(*given).compile()
    _, (means, _) = compiled(*given)
    wanted = by_edges(SpanningTree(flooding(graph)), v, 0.3, True)
    np.testing.assert_allclose(means, [*wanted], atol=1e-12)
    text = compiled.as_text()
    assert not re.search(r"all-(gather|reduce|to-all)\(", text)
    pairs = re.findall(r"source_target_pairs=\{([{},\d]*)\}", text)
    senders, receivers = np.array(re.findall(r"(\d+),(\d+)", "".join(pairs)), int).T
    assert graph.reshape(8, n // 8, 8, n // 8).any((1, 3))[receivers, senders].all()
    assert len(senders) <= 2 * (n - 1)


def test_bad_arguments():
    ring = T.ring(4)
    mix = dbo.mixing.mixer(T.metropolis(ring))
    for arguments, message in [
        ([np.kron(np.eye(2), ring)], "must be connected"),
        ([np.roll(np.eye(4), 1, 0)], "must be undirected"),
        ([dbo.mixing.lossy(mix, 0.1)], "must be fixed"),
        ([ring, K.random_k(1)], "`spanning_tree` needs a contraction"),
        ([ring, C.exact(mix)], "`channel` must be from"),
        ([ring, C.ef14(TOP, per_sender=True)], "without `per_sender`"),
    ]:
        with pytest.raises(ValueError, match=message):
            C.spanning_tree(*arguments)
    with pytest.raises(ValueError, match="3 nodes on axis 0, but `graph` has 4"):
        C.spanning_tree(ring).init(jnp.ones((3, 2)))


@pytest.mark.parametrize(
    ("dtype", "size"), [(jnp.bfloat16, 2 + 2), (jnp.float16, 4 + 2)]
)
def test_half_precision_is_sent_as_such_unless_sums_could_overflow(dtype, size):
    channel, v = C.spanning_tree(T.ring(8)), jnp.full((8, 5), 2.0**15, dtype)
    for rows in v, dbo.place(v, dbo.mesh(8)):
        mean, _, traffic = jax.jit(channel.send)(KEY, rows, channel.init(rows))
        chex.assert_trees_all_equal(mean, v, strict=True)
        assert traffic.total == 7 * 5 * size
