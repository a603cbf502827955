"""Hubs, lost peers, new links, and matrices that are not what a method expects."""

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import optax
import pytest
import scipy

import dbojax as dbo
from dbojax.nodes import _products

C, M, T = dbo.channels, dbo.mixing, dbo.topology
NEAR = dbo.Problem(*[lambda x, y, target: ((y - target) ** 2).sum() / 2] * 2)
TARGETS = np.random.default_rng(0).normal(size=(6, 5))


@pytest.mark.parametrize("graph", [nx.barabasi_albert_graph(300, 2, 0), T.star(130)])
def test_the_product_with_hubs_is_the_dense_one(graph, key):
    w = T.metropolis(graph)
    mix, rng = M.mixer(w), np.random.default_rng(0)
    v = rng.normal(size=(len(w), 2, 3))
    lossy = M.absent(M.lossy(mix, 0.3), [0, 5], 3, 4)

    @jax.jit
    def results(v):
        mixed = C.exact(lossy, 0.5).send(key, v, 3)[0]
        return mix.apply(v), mixed, M.lossy(mix, 0.3).at(key, 3), lossy.at(key, 3)

    fixed, mixed, after_losses, weights = results(v)
    np.testing.assert_allclose(fixed, np.tensordot(w, v, 1), atol=1e-12)
    links = np.zeros_like(w)
    np.add.at(links, (mix.neighbours[:, :1], mix.neighbours), weights)
    assert (links == links.T).all()
    assert not links[[0, 5]].any()
    laplacian = np.diag(links.sum(1)) - links
    np.testing.assert_allclose(mixed, v - np.tensordot(laplacian, v, 1) / 2, atol=1e-12)

    # A link's draw depends only on the key and on its two ends.
    here, there = mix.neighbours[:, :1], mix.neighbours[:, :4]
    own = jax.random.split(jax.random.split(key)[0])[0]
    keys = M.pair_keys(own, np.minimum(here, there), np.maximum(here, there))
    is_up = jax.vmap(jax.vmap(jax.random.uniform))(keys) >= 0.3
    np.testing.assert_array_equal(after_losses[:, :4], is_up * mix.weights[0, :, :4])

    assert _products.has_hubs(mix.neighbours)
    parts = _products.segmented(mix.neighbours, mix.weights[0].__getitem__)
    assert parts.heads[0].size + parts.tails[0].size < 2 * np.count_nonzero(w)


def test_isolated_nodes_are_named():
    linked = np.delete(np.arange(300), [137, 251])
    graph = T.from_edges(np.column_stack([linked, np.roll(linked, 1)]), 300)
    for make in dbo.algorithms.c2dfb_plus, dbo.algorithms.ef_soba_plus:
        with pytest.raises(ValueError, match=r"3 parts.*\(rows 137, 251\)") as error:
            make(NEAR, 100, graph=graph)
        assert "lazy" not in str(error.value)


def test_the_advice_for_a_directed_graph_works():
    dense = np.roll(np.eye(5), 1, 1)
    for a in dense, dense > 0, scipy.sparse.csr_matrix(dense):
        with pytest.raises(ValueError, match=r"`a \+ a\.T`"):
            dbo.algorithms.c2dfb_plus(NEAR, 100, graph=a)
        np.testing.assert_allclose(T.spectral_gap(T.metropolis(a + a.T)), 0.46, 0.01)


def test_a_mixing_matrix_keeps_its_weights():
    ring = T.ring(5)
    w, identity = T.metropolis(ring), jnp.eye(5)
    for own in T.lazy(w), ring / 2, T.lazy(w).astype("float32"):
        for form in own, scipy.sparse.csr_array(own):
            np.testing.assert_allclose(M.of_graph(form).apply(identity), own, atol=1e-7)
    for adjacency in ring, ring + np.eye(5), 0.3 * ring:
        np.testing.assert_allclose(M.of_graph(adjacency).apply(identity), w)
    assert (M.of_graph(T.ring(2)).weights == 0.5).all()
    with pytest.raises(ValueError, match="doubly stochastic"):
        M.of_graph((T.star(4) + np.eye(4)) / np.c_[[4, 2, 2, 2]])


@pytest.mark.parametrize("label", [int, str])
def test_numbered_nodes_of_networkx_are_in_ascending_order(label):
    graph = pytest.importorskip("networkx").path_graph(map(label, [10, 1, 2]))
    assert (T.from_networkx(graph) == T.star(3)).all()


def test_too_many_nodes_are_refused_at_once():
    for make in T.ring, T.star, T.complete, lambda n: T.torus(n // 10**4, 10**4):
        with pytest.raises(ValueError, match="below 100,000,000 nodes"):
            make(10**8)


@pytest.mark.slow
@pytest.mark.parametrize("on_mesh", [True, False])
def test_copies_of_other_neighbors_are_refused(on_mesh, key, tmp_path):
    def beer(graph):
        mix = M.mixer(T.metropolis(graph))
        mix, choco = (mix, C.choco) if on_mesh else (M.lossy(mix, 0.1), C.choco_links)
        channel = choco(mix, dbo.compressors.top_k(0.4), 0.3)
        y = dbo.strategies.gradient_tracking(channel, optax.sgd(0.03))
        fixed = dbo.strategies.fixed()
        phase = dbo.algorithms.Phase(fixed, y, fixed)
        return dbo.algorithms.compose(NEAR, dbo.oracles.soba(NEAR), phase)

    order = [0, 2, 4, 1, 5, 3]
    old, new = beer(T.ring(6)), beer(T.ring(6)[order][:, order])
    start, data = jnp.asarray(0 * TARGETS), TARGETS
    if on_mesh:
        start, data = dbo.place((start, data), dbo.mesh(6))
    first = old.init((), start)
    state, _ = dbo.run(old, key, first, data, 20, checkpoint=tmp_path)
    for method in new, beer(T.star(6)):
        with pytest.raises(ValueError, match="neighbors of another graph"):
            dbo.run(method, key, state, data, 20)
    with pytest.raises(ValueError, match="holds a run with another method"):
        dbo.run(new, key, first, data, 40, checkpoint=tmp_path)
    for method, start in (old, state), (new, new.init(*old.solution(state))):
        end, _ = dbo.run(method, key, start, data, 1000)
        np.testing.assert_allclose(np.asarray(end.y) - TARGETS.mean(0), 0, atol=1e-6)


def test_the_survivors_of_a_lost_peer_start_again(key):
    ring, stay = T.ring(6), np.arange(1, 6)
    away = M.absent(M.mixer(T.metropolis(ring)), [0], 10, 10**9)
    old = dbo.recipes.beer(NEAR, graph=away, lower_step=0.03)
    state, _ = dbo.run(old, key, old.init((), 0 * TARGETS), TARGETS, 1000)
    assert abs(np.asarray(state.y)[stay] - TARGETS[stay].mean(0)).max() > 0.01

    new = dbo.recipes.beer(NEAR, graph=ring[stay][:, stay], lower_step=0.03)
    start = jax.tree.map(lambda a: a[stay], old.solution(state))
    state, _ = dbo.run(new, key, new.init(*start), TARGETS[stay], 1000)
    np.testing.assert_allclose(
        np.asarray(state.y) - TARGETS[stay].mean(0), 0, atol=1e-6
    )
