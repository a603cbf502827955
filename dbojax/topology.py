"""Communication graphs and gossip mixing matrices, in NumPy and SciPy.

A graph is a boolean adjacency matrix without self-loops: ``a[i, j]`` is true if node
``i`` receives from node ``j``. A mixing matrix ``w`` is doubly stochastic, and its
graph is connected. ``dbo.mixing.mixer(w)`` checks this and prepares it for channels.

Graphs are dense unless you pass ``sparse=True``. Weights are sparse if their graph is a
SciPy sparse matrix; time and memory are then linear in the number of edges.
"""

from collections.abc import Hashable, Iterable
from numbers import Integral
from typing import Any

import numpy as np
import scipy

from dbojax._helpers import _check, _graphs
from dbojax._helpers._graphs import Csr, Matrix

__all__ = [
    "complete",
    "connected",
    "erdos_renyi",
    "exponential",
    "from_edges",
    "from_networkx",
    "laplacian",
    "lazy",
    "metropolis",
    "one_peer_exponential",
    "push_weights",
    "random_matchings",
    "ring",
    "spectral_gap",
    "star",
    "torus",
    "uniform",
]


def _circulant(n: int, offsets: Iterable[int]) -> Csr:
    _check.count(n, "n")
    shifts = np.array(list({offset % n for offset in offsets}), int)
    rows = np.arange(n)
    return _graphs.links(
        n, rows.repeat(len(shifts)), (rows[:, None] + shifts).ravel() % n
    )


def ring(n: int, hops: int = 1, *, sparse: bool = False) -> Matrix:
    """Ring in which each node is linked to ``hops`` neighbors on either side.

    Args:
        n: number of nodes.
        hops: number of neighbors on either side.
        sparse: return a ``scipy.sparse.csr_array``.

    Returns:
        Adjacency, boolean ``(n, n)``.

    Examples:
        >>> ring(10, hops=2).sum(axis=1).tolist() == [4] * 10
        True
    """
    _check.count(hops, "hops", "neighbors on either side")
    return _graphs.result(_circulant(n, range(-hops, hops + 1)), sparse)


def torus(rows: int, columns: int, *, sparse: bool = False) -> Matrix:
    """Two-dimensional grid with periodic boundaries; each node has four neighbors.

    Args:
        rows: number of rows of the grid.
        columns: number of columns.
        sparse: return a ``scipy.sparse.csr_array``.

    Returns:
        Adjacency, boolean ``(rows * columns, rows * columns)``, row-major nodes.

    Examples:
        >>> torus(3, 4).sum(axis=1).tolist() == [4] * 12
        True
    """
    _check.count(rows * columns, "rows * columns")
    grid = scipy.sparse.kronsum(ring(columns, sparse=True), ring(rows, sparse=True))
    return _graphs.result(_graphs.links(rows * columns, *grid.nonzero()), sparse)


def star(n: int, *, sparse: bool = False) -> Matrix:
    """Star: node 0 is the only neighbor of all other nodes; boolean ``(n, n)``."""
    _check.count(n, "n")
    inward = _graphs.links(n, np.zeros(n), np.arange(n))
    return _graphs.result(inward + inward.T, sparse)


def complete(n: int) -> np.ndarray:
    """Complete graph: all nodes are neighbors; boolean ``(n, n)``."""
    _check.count(n, "n")
    return ~np.eye(n, dtype=bool)


def exponential(n: int, *, sparse: bool = False) -> Matrix:
    """Exponential graph: each node receives from the nodes 1, 2, 4, ... hops ahead.

    The graph is directed. Take its weights from :func:`uniform`: they are doubly
    stochastic, since all nodes have the same in- and out-degree.

    Examples:
        >>> a = exponential(8)
        >>> bool(np.array_equal(a, a.T)), a.sum(axis=0).tolist() == [3] * 8
        (False, True)
    """
    offsets = (2**k for k in range(int(n - 1).bit_length()))
    return _graphs.result(_circulant(n, offsets), sparse)


def erdos_renyi(n: int, p: float, seed: int, *, sparse: bool = False) -> Matrix:
    """Erdős-Rényi random graph, redrawn until it is connected.

    Args:
        n: number of nodes.
        p: probability of each undirected edge.
        seed: random seed.
        sparse: return a ``scipy.sparse.csr_array``; sampling still takes O(n²) time.

    Returns:
        Adjacency, boolean ``(n, n)``, symmetric and connected.

    Raises:
        ValueError: if 1000 draws are all disconnected.
    """
    _check.count(n, "n")
    _check.positive(p, "p", 1)
    rng = np.random.default_rng(seed)
    for _ in range(1000):
        later = [i + np.flatnonzero(rng.random(n)[i:] < p) for i in range(n)]
        rows = np.repeat(np.arange(n), list(map(len, later)))
        upper = _graphs.links(n, rows, np.concatenate(later))
        if _graphs.connected(graph := upper + upper.T):
            return _graphs.result(graph, sparse)
    least = np.log(n) / n
    raise ValueError(
        f"1000 random graphs with n={n}, p={p} were all disconnected. Use a `p` above "
        f"log(n)/n = {least:.2g}."
    )


def from_networkx(
    graph: Any,
    nodes: Iterable[Hashable] | None = None,
    *,
    weight: str | None = None,
    sparse: bool = False,
) -> Matrix:
    """Adjacency matrix of a networkx graph.

    A directed edge from ``j`` to ``i`` means that ``i`` receives from ``j``.

    Args:
        graph: any networkx graph.
        nodes: the label of each row. By default, numbers are in ascending order,
            and other labels follow the order of ``graph.nodes``.
        weight: edge attribute that provides the entries, including those of self-loops.
            By default the matrix is boolean, and edge weights are ignored.
        sparse: return a ``scipy.sparse.csr_array``.

    Examples:
        >>> import networkx
        >>> from_networkx(networkx.Graph([(2, 0), (2, 1)])).sum(axis=1).tolist()
        [1, 1, 2]
    """
    return _graphs.result(_graphs.of_networkx(graph, nodes, weight), sparse)


def from_edges(
    edges: Iterable[Iterable[Hashable]],
    nodes: int | Iterable[Hashable] | None = None,
    *,
    directed: bool = False,
    sparse: bool = False,
) -> Matrix:
    """Adjacency matrix of an edge list; self-loops and duplicate edges are ignored.

    Args:
        edges: pairs of nodes, e.g. an array or a data frame ``(m, 2)``.
        nodes: the label of each row, or the number of nodes if the labels are 0..n-1.
            By default, each of 0..n-1 must occur in an edge.
        directed: in a pair ``(j, i)``, only ``i`` receives from ``j``.
        sparse: return a ``scipy.sparse.csr_array``.

    Examples:
        >>> links = [("Oslo", "Rome"), ("Rome", "Lima")]
        >>> from_edges(links, ["Lima", "Oslo", "Rome"]).sum(axis=1).tolist()
        [1, 1, 2]
    """
    listed: Any = np.asarray(edges).tolist() if hasattr(edges, "shape") else edges
    pairs = list(map(tuple, listed))
    odd = [pair[:5] for pair in pairs if len(pair) != 2]
    _check.that(not odd, f"`edges` must be pairs of nodes, (m, 2); got {odd[:1]}.")
    labels = dict.fromkeys(label for pair in pairs for label in pair)
    if nodes is None:
        nodes = len(labels)
        _check.that(
            labels.keys() == set(range(nodes)),
            f"The labels of `edges` are not 0..{nodes - 1}. List the label of each "
            "row: `from_edges(edges, nodes=[...])`.",
        )
    order: Any = range(nodes) if isinstance(nodes, Integral) else nodes
    rows = _graphs.row_numbers(list(order), labels)
    graph = _graphs.links(
        len(rows), [rows[i] for _, i in pairs], [rows[j] for j, _ in pairs]
    )
    return _graphs.result(graph if directed else graph + graph.T, sparse)


def _edges(adjacency: Matrix, name: str, undirected: bool = True) -> Csr:
    """Return an adjacency matrix without loops after checking it."""
    matrix = _graphs.csr(adjacency, name)
    edges = _graphs.links(matrix.shape[0], *matrix.nonzero())
    if undirected and (edges != edges.T).nnz:
        raise ValueError(
            f"`{name}` needs the adjacency matrix (n, n) of an undirected graph, e.g. "
            f"`dbo.topology.ring(10)`; got shape {edges.shape}, not symmetric. Write "
            "`a + a.T`, or call `to_undirected()` of a networkx graph. If all in- and "
            "out-degrees are equal, `dbo.topology.uniform` keeps the directions."
        )
    return edges


def _with_loops(edges: Csr) -> Csr:
    return edges + _graphs.diagonal(np.ones(edges.shape[0]))


def metropolis(adjacency: Matrix) -> Matrix:
    r"""Metropolis weights, doubly stochastic on any undirected graph.

    .. math:: w_{ij} = 1 / (1 + \max(\deg_i, \deg_j)), \quad w_{ii} = 1 - \sum_j w_{ij}

    Args:
        adjacency: boolean ``(n, n)``, symmetric.

    Returns:
        Mixing matrix ``(n, n)``; 1/3 everywhere on a ring.

    Raises:
        ValueError: if the graph is directed.

    Examples:
        >>> w = metropolis(dbo.topology.ring(10))
        >>> round(spectral_gap(w), 4)
        0.1273

    References:
        Xiao and Boyd (2004), Fast linear iterations for distributed averaging.
    """
    w = _edges(adjacency, "metropolis").astype(float)
    degree, (rows, columns) = w.sum(axis=1), w.nonzero()
    w.data /= 1 + np.maximum(degree[rows], degree[columns])
    return _graphs.result_like(w + _graphs.diagonal(1 - w.sum(axis=1)), adjacency)


def laplacian(adjacency: Matrix, step: float | None = None) -> Matrix:
    r"""Constant edge weights :math:`W = I - \epsilon L`; L is the graph Laplacian.

    Args:
        adjacency: boolean ``(n, n)``, symmetric.
        step: epsilon, by default ``1 / (1 + max degree)``. Larger steps may give
            negative weights, which ``dbo.mixing.mixer`` rejects.

    Raises:
        ValueError: if the graph is directed.
    """
    edges = _edges(adjacency, "laplacian")
    degree = edges.sum(axis=1)
    epsilon = 1 / (1 + int(degree.max())) if step is None else float(step)
    w = _graphs.diagonal(1 - epsilon * degree) + edges * epsilon
    return _graphs.result_like(w, adjacency)


def uniform(adjacency: Matrix) -> Matrix:
    """Equal weights ``1 / (1 + degree)`` on a graph with equal in- and out-degrees.

    With unequal degrees the weights are not doubly stochastic, and
    ``dbo.mixing.mixer`` rejects them.
    """
    w = _with_loops(_edges(adjacency, "uniform", undirected=False))
    w.data /= w.sum(axis=1)[0]
    return _graphs.result_like(w, adjacency)


def push_weights(adjacency: Matrix) -> Matrix:
    r"""Column-stochastic weights for push-sum on a directed graph.

    .. math:: a_{ij} = 1 / (1 + \deg^{out}_j) \text{ if i receives from j or is j}

    Each node needs to know only its out-degree.

    Args:
        adjacency: boolean ``(n, n)``, directed and strongly connected.

    Returns:
        Weights ``(n, n)`` for ``dbo.strategies.gradient_push``.

    Examples:
        >>> a = push_weights(dbo.topology.star(3))
        >>> a.sum(axis=0).tolist(), a[0].tolist()
        ([1.0, 1.0, 1.0], [0.3333333333333333, 0.5, 0.5])
    """
    w = _with_loops(_edges(adjacency, "push_weights", undirected=False))
    w.data /= w.sum(axis=0)[w.indices]
    return _graphs.result_like(w, adjacency)


def lazy(w: Matrix, keep: float = 0.5) -> Matrix:
    """Return the lazy mixing matrix ``keep * I + (1 - keep) * W``.

    With ``keep=0.5`` and a symmetric W, no eigenvalue is negative.
    """
    _check.that(0 <= keep < 1, f"`keep` must be in [0, 1), got {keep}.")
    if scipy.sparse.issparse(w):
        return _graphs.diagonal(np.full(w.shape[0], keep)) + (1 - keep) * w
    return keep * np.eye(len(w)) + (1 - keep) * np.asarray(w)


def spectral_gap(w: Matrix) -> float:
    r"""Return the spectral gap :math:`1 - \sigma_2(W)`, the rate of consensus.

    Args:
        w: mixing matrix ``(n, n)``. The time is cubic in n, even if it is sparse.

    Returns:
        1 if one exchange gives the exact mean, 0 if the nodes never agree. For a
        symmetric ``w``, one minus the second largest absolute eigenvalue.

    Examples:
        >>> round(spectral_gap(metropolis(dbo.topology.complete(5))), 12)
        1.0
    """
    w = _graphs.csr(w, "spectral_gap").toarray()
    stochastic = np.allclose([w.sum(0), w.sum(1)], 1)
    message = "`w` must be doubly stochastic: its rows and columns must sum to one."
    _check.that(stochastic, f"{message} For an adjacency matrix, use `metropolis(w)`.")
    return float(1 - np.linalg.norm(w - 1 / len(w), 2))


def one_peer_exponential(n: int, *, sparse: bool = False) -> Any:
    r"""Time-varying mixing matrices in which each node receives from one peer.

    The peer cycles through the nodes 1, 2, 4, 8, ... hops ahead:

    .. math:: W_t = \tfrac12 (I + P^{2^t}), \qquad 0 \le t < \lceil\log_2 n\rceil

    with the cyclic shift ``P``. Each node sends one message per exchange. If n is a
    power of two, T consecutive exchanges give the exact mean.

    Args:
        n: number of nodes.
        sparse: return a list of ``scipy.sparse.csr_array``.

    Returns:
        Doubly stochastic matrices ``(T, n, n)`` for ``dbo.mixing.mixer(*ws)``. Dense
        ones take 1.6 GB for 4096 nodes.

    Examples:
        >>> first, second, third = one_peer_exponential(8)
        >>> bool(np.allclose(third @ second @ first, 1 / 8))
        True

    References:
        Assran, Loizou, Ballas and Rabbat (2019), arXiv:1811.10792; the exact average:
        Ying, Yuan, Chen, Hu, Pan and Yin (2021), arXiv:2110.13363.
    """
    _check.count(n, "n")
    turns = max(1, int(n - 1).bit_length())
    ws = [uniform(_circulant(n, [2**t])) for t in range(turns)]
    return ws if sparse else np.stack([w.toarray() for w in ws])


def random_matchings(adjacency: Matrix, steps: int, seed: int) -> Any:
    r"""Mixing matrices that average random pairs of neighbors.

    .. math:: w_{ij} = w_{ji} = w_{ii} = w_{jj} = \tfrac12 \text{ for each pair } (i, j)

    Each matrix belongs to a maximal matching: edges are added in random order if no
    earlier edge has one of their nodes. Nodes without a partner keep their values.

    Args:
        adjacency: boolean ``(n, n)``, symmetric.
        steps: number of matrices.
        seed: random seed.

    Returns:
        Symmetric doubly stochastic matrices ``(steps, n, n)`` for
        ``dbo.mixing.mixer(*ws)``; a list of sparse ones for a sparse graph. Their edges
        together connect all nodes.

    Raises:
        ValueError: if the graph is directed, or if 100 draws do not connect all nodes.

    Examples:
        >>> w = random_matchings(dbo.topology.ring(6), steps=8, seed=0)
        >>> bool((w == w.swapaxes(1, 2)).all()), int((w > 0).sum(axis=2).max())
        (True, 2)
    """
    linked = _edges(adjacency, "random_matchings")
    _check.count(steps, "steps", "matrices")
    rng = np.random.default_rng(seed)
    edges = np.transpose(linked.nonzero())
    edges = edges[edges[:, 0] < edges[:, 1]]
    for _ in range(100):
        orders = (rng.permutation(edges).tolist() for _ in range(steps))
        ws = [_matching(linked.shape[0], order) for order in orders]
        if _graphs.connected(sum(ws[1:], ws[0])):
            sparse = scipy.sparse.issparse(adjacency)
            return ws if sparse else np.stack([w.toarray() for w in ws])
    raise ValueError(
        f"100 draws of {steps} matchings did not connect all nodes. Increase `steps` "
        "(a star with k leaves needs k), or add edges."
    )


def _matching(n: int, edges: list[list[int]]) -> Csr:
    """Return the matrix that averages over edges, except those that share a node."""
    partner = list(range(n))
    for i, j in edges:
        if partner[i] == i and partner[j] == j:
            partner[i], partner[j] = j, i
    return metropolis(_graphs.links(n, range(n), partner))


def connected(adjacency: Matrix) -> bool:
    """Return whether the graph is strongly connected."""
    return _graphs.connected(_graphs.csr(adjacency, "connected"))
