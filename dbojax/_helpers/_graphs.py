"""Conversion of graphs in all supported formats to SciPy CSR arrays."""

import sys
from collections.abc import Hashable, Iterable, Sequence
from numbers import Integral
from typing import Any

import numpy as np
import scipy  # loads `scipy.sparse` at its first use

from dbojax._helpers import _check

Csr = Any  # `scipy.sparse.csr_array`, with sorted indices and no stored zeros
Matrix = Any  # a NumPy array or a sparse array of SciPy, (n, n)


def is_networkx(graph: Any) -> bool:
    """Return whether a value is a networkx graph, without importing networkx."""
    networkx = sys.modules.get("networkx")
    return networkx is not None and isinstance(graph, networkx.Graph)


def is_stack(given: Any) -> bool:
    """Return whether a value is a list of matrices, or an array of them."""
    if isinstance(given, list | tuple):
        return bool(given) and getattr(given[0], "ndim", 0) == 2
    return getattr(given, "ndim", 0) == 3


def csr(graph: Matrix, name: str) -> Csr:
    """Return a sparse copy of a square matrix, or the links of a networkx graph."""
    if is_networkx(graph):
        return of_networkx(graph, None, None)
    _check.that(
        not is_stack(graph),
        f"`{name}` needs one matrix, got several. To use mixing matrices in turn, pass "
        "`dbo.mixing.mixer(*matrices)` as the graph.",
    )
    if not scipy.sparse.issparse(graph):
        graph = np.asarray(graph)
    shape = graph.shape
    _check.that(
        len(shape) == 2 and shape[0] == shape[1] > 0 and graph.dtype.kind not in "OSU",
        f"`{name}` needs square matrices of numbers, (n, n); got {graph.dtype}{shape}. "
        "For the adjacency matrix of a list of edges, write "
        "`dbo.topology.from_edges(edges)`.",
    )
    if graph.dtype.kind in "fV" and graph.dtype.itemsize < 4:  # unknown to SciPy
        graph = graph.astype(np.float32)
    matrix = scipy.sparse.csr_array(graph, copy=True)
    matrix.sum_duplicates()
    matrix.eliminate_zeros()
    _check.that(np.isfinite(matrix.data).all(), f"`{name}` needs finite entries.")
    return matrix


def result(matrix: Csr, sparse: bool) -> Matrix:
    """Return a matrix in the form that the caller asked for."""
    return matrix.tocsr() if sparse else matrix.toarray()


def result_like(matrix: Csr, given: Matrix) -> Matrix:
    """Return a sparse matrix if the caller gave one, else a dense one."""
    return result(matrix, scipy.sparse.issparse(given))


def links(n: int, receivers: Any, senders: Any) -> Csr:
    """Return the boolean adjacency matrix of directed edges, without self-loops."""
    receivers, senders = np.asarray(receivers, int), np.asarray(senders, int)
    kept = receivers != senders
    entries = np.ones(kept.sum(), bool), (receivers[kept], senders[kept])
    return scipy.sparse.csr_array(entries, shape=(n, n))


def diagonal(values: np.ndarray) -> Csr:
    """Return a diagonal matrix."""
    return scipy.sparse.diags_array(np.asarray(values, float), format="csr")


def connected(matrix: Csr) -> bool:
    """Return whether the graph is strongly connected."""
    return scipy.sparse.csgraph.connected_components(matrix, True, "strong")[0] == 1


def check_connected(matrix: Csr, fault: str) -> None:
    """Check that a graph is strongly connected; the error names the nodes cut off."""
    count, parts = scipy.sparse.csgraph.connected_components(matrix, True, "strong")
    apart = np.flatnonzero(parts != np.bincount(parts).argmax())
    rows = ", ".join(map(str, apart[:8])) + ", ..." * (len(apart) > 8)
    _check.that(
        count == 1,
        f"{fault}: the graph is disconnected, and has {count} parts. The largest one "
        f"lacks {len(apart)} of the nodes (rows {rows}). Link them, or leave them out.",
    )


def slowest_rate(matrix: Csr) -> float:
    """Estimate the second smallest eigenvalue of the Laplacian of symmetric weights.

    This is 1 - λ₂(W) for a mixing matrix W. Lanczos's method takes at most 200
    products. Its result is never too small, and at most about 1e-3 too large.
    """
    laplacian, n = scipy.sparse.csgraph.laplacian(matrix).tocsr(), matrix.shape[0]
    new, old = np.random.default_rng(0).standard_normal(n), np.zeros(n)
    alphas, betas = [], []
    for _ in range(min(n - 1, 200)):
        new -= new.mean()  # the eigenvector of 0
        if (norm := np.sqrt(np.square(new).sum())) < 1e-8:
            break
        v = new / norm
        new = laplacian @ v - norm * old
        alphas.append((v * new).sum())
        betas.append(norm)
        new, old = new - alphas[-1] * v, v
    return scipy.linalg.eigvalsh_tridiagonal(alphas, betas[1:])[0] if alphas else 1.0


def hops(matrix: Csr, source: int | None = None) -> np.ndarray:
    """Return the lengths of the shortest paths from one row, or from each of them."""
    matrix = matrix.tocsr().astype(bool)
    return scipy.sparse.csgraph.shortest_path(matrix, indices=source, unweighted=True)


def periodic(matrix: Csr) -> bool:
    """Return whether the lengths of all cycles of a connected graph share a factor."""
    levels = hops(matrix, 0)
    rows, columns = matrix.nonzero()
    return bool(np.gcd.reduce((levels[rows] + 1 - levels[columns]).astype(int)) > 1)


def row_numbers(nodes: Sequence[Hashable], labels: Iterable[Hashable]) -> dict:
    """Return the row of each label, after checking that all labels have one."""
    rows = {label: row for row, label in enumerate(nodes)}
    _check.that(len(rows) == len(nodes) > 0, "`nodes` must list each node once.")
    missing = [label for label in labels if label not in rows]
    _check.that(not missing, f"`nodes` must list all nodes; it lacks {missing[:5]}.")
    return rows


def of_networkx(graph: Any, nodes: Iterable | None, weight: str | None) -> Csr:
    """Return the matrix of a networkx graph; see `dbo.topology.from_networkx`."""
    order = _default_order(list(graph)) if nodes is None else list(nodes)
    rows, n = row_numbers(order, graph), len(order)
    unknown = [label for label in order if label not in graph]
    _check.that(not unknown, f"The graph has no nodes {unknown[:5]}.")
    edges = [(rows[b], rows[a], data) for a, b, data in graph.edges(data=True)]
    if not graph.is_directed():
        edges += [(a, b, data) for b, a, data in edges if a != b]
    ends = np.array([edge[:2] for edge in edges], int).reshape(-1, 2).T
    if weight is None:
        return links(n, *ends)
    _check.that(
        all(weight in data for *_, data in edges),
        f"`weight` must name an attribute that all edges have, got {weight!r}.",
    )
    weights = np.array([data[weight] for *_, data in edges], float)
    return scipy.sparse.csr_array((weights, tuple(ends)), shape=(n, n))


def _default_order(labels: list) -> list:
    """Return numbers in ascending order, and other labels as they are."""
    if set(labels) == set(range(len(labels))):
        return list(range(len(labels)))
    numbered = all(isinstance(a, Integral) or str(a).isdecimal() for a in labels)
    return sorted(labels, key=int) if numbered else labels
