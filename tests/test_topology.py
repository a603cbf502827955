"""Graphs and weights: doubly stochastic, connected, with the gaps theory gives."""

import functools

import networkx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dbojax import topology
from dbojax.mixing import mixer, of_graph

# name: (adjacency, its degrees)
UNDIRECTED = {
    "ring": (topology.ring(10), {2}),
    "2-hop ring": (topology.ring(10, hops=2), {4}),
    "torus": (topology.torus(3, 4), {4}),
    "star": (topology.star(7), {1, 6}),
    "complete": (topology.complete(6), {5}),
    "hypercube": (topology.from_networkx(networkx.hypercube_graph(3)), {3}),
    "petersen": (topology.from_networkx(networkx.petersen_graph()), {3}),
    "two": (topology.ring(2), {1}),
}


@pytest.mark.core
@pytest.mark.parametrize("graph", UNDIRECTED)
def test_weights_are_doubly_stochastic_and_live_on_the_edges(graph):
    adjacency, degrees = UNDIRECTED[graph]
    assert set(adjacency.sum(axis=1).tolist()) == degrees
    for weights in (topology.metropolis, topology.laplacian):
        w = weights(adjacency)
        np.testing.assert_allclose(w.sum(axis=0), 1, atol=1e-12)
        np.testing.assert_array_equal(w, w.T)
        assert w.min() >= 0
        np.testing.assert_array_equal((w > 0) & ~np.eye(len(w), dtype=bool), adjacency)
        magnitudes = np.sort(np.abs(np.linalg.eigvalsh(w)))
        assert topology.spectral_gap(w) == pytest.approx(1 - magnitudes[-2], abs=1e-12)
        assert np.linalg.eigvalsh(topology.lazy(w)).min() >= -1e-12


def test_gaps_of_the_rings_of_ten():
    rings = (topology.metropolis(topology.ring(10, hops)) for hops in (1, 2))
    assert list(map(topology.spectral_gap, rings)) == pytest.approx(
        [0.1273, 0.3528], abs=5e-5
    )


def test_directed_edges_point_from_sender_to_receiver():
    adjacency = topology.exponential(10)
    assert np.flatnonzero(adjacency[7]).tolist() == [1, 5, 8, 9]
    np.testing.assert_allclose(topology.uniform(adjacency)[adjacency], 1 / 5)
    adjacency = topology.from_networkx(networkx.DiGraph([(0, 1), (1, 2), (2, 0)]))
    assert adjacency[1, 0]
    assert not adjacency[0, 1]


@settings(max_examples=30, deadline=None)
@given(st.integers(2, 12), st.floats(0.3, 1.0), st.integers(0, 10**6))
def test_random_graphs_are_connected_and_reproducible(n, p, seed):
    adjacency = topology.erdos_renyi(n, p, seed)
    np.testing.assert_array_equal(adjacency, topology.erdos_renyi(n, p, seed))
    assert networkx.is_connected(networkx.from_numpy_array(adjacency))
    assert topology.spectral_gap(topology.metropolis(adjacency)) > 0


@settings(max_examples=50, deadline=None)
@given(st.integers(1, 9), st.floats(0, 1), st.integers(0, 10**6))
def test_strong_connectivity_and_push_weights(n, p, seed):
    edges = np.random.default_rng(seed).random((n, n)) < p
    graph = networkx.from_numpy_array(edges, create_using=networkx.DiGraph)
    assert topology.connected(edges) == networkx.is_strongly_connected(graph)
    edges |= np.roll(np.eye(n, dtype=bool), 1, axis=1)
    a = topology.push_weights(edges)
    np.testing.assert_allclose(a.sum(axis=0), 1, atol=1e-15)
    np.testing.assert_array_equal(a > 0, edges | np.eye(n, dtype=bool))
    assert all(len(set(column) - {0.0}) == 1 for column in a.T)


def test_one_peer_graphs_average_exactly_in_a_turn():
    for n in (1, 2, 5, 8, 16):
        ws = topology.one_peer_exponential(n)
        assert len(ws) == max(1, np.ceil(np.log2(n)))
        np.testing.assert_array_equal(ws.sum(axis=1), 1)
        np.testing.assert_array_equal(ws.sum(axis=2), 1)
        assert ((ws > 0).sum(axis=2) <= 2).all()
        reach = (ws.sum(axis=0) > 0) & ~np.eye(n, dtype=bool)
        np.testing.assert_array_equal(reach, topology.exponential(n))
        exact = np.abs(functools.reduce(np.matmul, ws) - 1 / n).max() < 1e-15
        assert exact == (n & (n - 1) == 0)


def test_a_stack_of_matrices_is_used_in_turn():
    ws = topology.one_peer_exponential(8)
    np.testing.assert_equal(mixer(ws), mixer(*ws))
    np.testing.assert_equal(
        mixer(topology.one_peer_exponential(8, sparse=True)), mixer(ws)
    )
    assert len(mixer(ws).weights) == 3
    with pytest.raises(ValueError, match=r"got several.*mixer\(\*matrices\)"):
        of_graph(ws)


def test_matchings_average_in_pairs_of_neighbours():
    for graph in ("ring", "star", "petersen"):
        adjacency, _ = UNDIRECTED[graph]
        ws = topology.random_matchings(adjacency, 30, seed=1)
        np.testing.assert_array_equal(
            ws, topology.random_matchings(adjacency, 30, seed=1)
        )
        paired = (ws > 0) & ~np.eye(len(adjacency), dtype=bool)
        assert not (paired & ~adjacency).any()
        assert topology.connected(paired.any(axis=0))
        for w, pairs in zip(ws, paired, strict=True):
            np.testing.assert_array_equal(w.sum(0), 1)
            np.testing.assert_array_equal(w @ w, w)
            free = ~pairs.any(axis=1)  # no further pair fits
            assert not adjacency[np.ix_(free, free)].any()


def test_bad_graphs_and_weights_say_what_to_write():
    t, one_way = topology, topology.exponential(8)
    rows = np.array([[0.5, 0.5, 0], [1 / 3] * 3, [0, 0.5, 0.5]])
    for call, message in (
        (lambda: mixer(np.full((3, 3), 0.5)), "doubly stochastic"),
        (lambda: mixer(rows), "doubly stochastic"),
        (lambda: mixer(np.eye(3)), "disconnected"),
        (lambda: mixer(np.array([[1.5, -0.5], [-0.5, 1.5]])), "not negative"),
        (
            lambda: mixer(np.ones((2, 3))),
            r"square matrices.* got float64\(2, 3\)",
        ),
        (lambda: mixer(np.full((2, 2), np.nan)), "finite"),
        (lambda: t.metropolis(one_way), "undirected"),
        (lambda: t.metropolis(10), r"adjacency matrix"),
        (
            lambda: mixer(t.metropolis(np.kron(np.eye(2), t.complete(2)))),
            "disconnected",
        ),
        (lambda: mixer(t.laplacian(t.ring(4), 0.6)), "not negative"),
        (lambda: mixer(t.uniform(t.star(4))), "doubly stochastic"),
        (lambda: mixer(t.laplacian(t.ring(4), 0.5)), r"only swap.*topology.lazy\(w\)"),
        (lambda: mixer(np.roll(np.eye(3), 1, 0)), "only swap"),
        (lambda: t.erdos_renyi(5, 0.0, 0), r"`p` must be in \(0, 1\]"),
        (lambda: t.erdos_renyi(30, 0.001, 0), "Use a `p` above"),
        (lambda: t.ring(5, 0), "hops` must be a positive integer"),
        (lambda: t.complete(0), "positive integer.* of nodes"),
        (lambda: t.lazy(np.eye(2), 1.0), "keep"),
        (lambda: mixer(t.push_weights(np.triu(np.ones((3, 3)), 1))), "disconnected"),
        (lambda: t.one_peer_exponential(0), "positive integer.* of nodes"),
        (lambda: t.random_matchings(one_way, 3, 0), r"`a \+ a\.T`"),
        (lambda: t.random_matchings(np.eye(4), 3, 0), "did not connect all nodes"),
        (lambda: t.random_matchings(t.star(6), 4, 0), "Increase `steps`"),
        (
            lambda: t.random_matchings(t.ring(4), 0, 0),
            "steps` must be a positive integer",
        ),
    ):
        with pytest.raises(ValueError, match=message):
            call()
