"""Graphs from networkx, SciPy and lists of edges are the user's graphs."""

import tracemalloc

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

import dbojax as dbo

T, mixer = dbo.topology, dbo.mixing.mixer


@pytest.mark.parametrize("seed", range(5))
def test_a_relabeled_graph_gives_the_relabeled_result(seed):
    rng, n = np.random.default_rng(seed), 12
    adjacency, new = T.erdos_renyi(n, 0.3, seed), rng.permutation(n)
    edges = new[rng.permutation(np.argwhere(adjacency))]
    named = [(f"site {a}", f"site {b}") for a, b in edges]
    names = [f"site {i}" for i in range(n)]
    for graph in (
        nx.Graph(edges.tolist()),
        T.from_networkx(nx.MultiGraph(edges.tolist())),
        T.from_networkx(nx.Graph(named), names, sparse=True),
        T.from_edges(edges),
        T.from_edges(named, names),
        sparse.coo_matrix((rng.uniform(1, 2, len(edges)), edges.T)),
    ):
        mix, w = mixer(T.metropolis(graph)), np.zeros((n, n))
        np.add.at(w, (np.arange(n)[:, None], mix.neighbours), mix.weights[0])
        np.testing.assert_allclose(w[np.ix_(new, new)], T.metropolis(adjacency))


def test_directions_weights_and_stored_zeros():
    graph = nx.DiGraph([(1, 0, {"weight": 0.0}), (0, 0, {"weight": 2.0})])
    assert T.from_networkx(graph).tolist() == [[False, True], [False, False]]
    assert T.from_networkx(graph, weight="weight").tolist() == [[2, 0], [0, 0]]
    assert (T.from_edges(graph.edges, directed=True) == T.from_networkx(graph)).all()
    stored = sparse.csr_array(T.complete(3))
    stored[0, 2] = stored[2, 0] = False
    assert T.metropolis(stored)[0, 2] == 0
    assert stored.nnz == 6  # the user's matrix is not changed


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: T.from_edges([(1, 2), (2, 3)]), r"not 0\.\.2"),
        (lambda: T.from_edges([(0, 1, 0.5)]), "pairs"),
        (lambda: T.from_edges([(0, 5)], 3), r"lacks \[5\]"),
        (lambda: T.from_networkx(nx.path_graph(2), [0, 1, 1]), "each node once"),
        (lambda: T.from_networkx(nx.path_graph(2), weight="cost"), "'cost'"),
        (lambda: T.metropolis([(0, 1), (1, 2), (2, 0)]), "from_edges"),
        (lambda: T.metropolis(np.full((2, 2), np.nan)), "finite"),
    ],
)
def test_ambiguous_graphs_are_refused(call, message):
    with pytest.raises(ValueError, match=message):
        call()


@pytest.mark.parametrize("edges", [[(3, 1), (1, 2)], [("2", "0"), ("0", "1")]])
def test_numbers_out_of_order_are_sorted(edges):
    graph = nx.Graph(edges)
    wanted = nx.to_numpy_array(graph, sorted(graph, key=int))
    np.testing.assert_array_equal(T.from_networkx(graph), wanted)


def test_sparse_graphs_and_weights_equal_dense_ones():
    for make, args in ((T.ring, (7, 2)), (T.torus, (2, 3)), (T.star, (5,))):
        dense, graph = make(*args), make(*args, sparse=True)
        assert isinstance(dense, np.ndarray)
        for weights in (T.metropolis, T.laplacian, T.uniform, T.push_weights, T.lazy):
            np.testing.assert_array_equal(weights(graph).toarray(), weights(dense))
        matchings = [w.toarray() for w in T.random_matchings(graph, 9, 0)]
        np.testing.assert_array_equal(matchings, T.random_matchings(dense, 9, 0))


def test_memory_is_linear_in_the_edges():
    n = 10_000
    tracemalloc.start()
    mix = mixer(T.metropolis(T.ring(n, sparse=True)))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 1000 * n  # a dense boolean matrix takes ten times that
    np.testing.assert_allclose(mix.weights, np.full((1, n, 3), 1 / 3))
    assert mixer(*T.one_peer_exponential(n, sparse=True)).weights.shape[:2] == (14, n)
