"""Random problems for the defaults of C²DFB+ and EF-SOBA+, by released calls only.

A problem is data, so one compiled program serves 36 of them in each set. They vary in
how many nodes use an entry of x, in the nodes' scales, and in the noise of minibatches.
x holds *effects*, which both levels add to a prediction, or the *weights* of sources, a
third of which negate their targets. y is a ridge regression.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np

import dbojax as dbo

SOURCES = ("survey.py",)
DX, DY, ROWS, STEPS, RIDGE = 96, 6, 48, 300, 0.01
# Who uses an entry of x; the spread of the nodes' log scales; a batch's share of rows.
CASES = tuple(
    itertools.product(("site", "rows", "few", "all"), (0, 0.7, 1.5), (1, 0.5, 0.15))
)
GRAPHS = {
    "ring": nx.cycle_graph(16),
    "tree": nx.barabasi_albert_graph(24, 1, 5),
    "barbell": nx.barbell_graph(6, 2),
}


class Program(NamedTuple):
    """A compiled program of the survey."""

    system: str
    quarter: bool  # whether only a quarter of the nodes join a round
    x: str  # "effects" or "weights"
    graph: str  # with a server, it only gives the number of nodes
    keys: int = 0  # another value draws other minibatches and messages

    @property
    def group(self) -> str:
        return f"{self.system}{', a quarter' * self.quarter}, {self.x}"

    @property
    def name(self) -> str:
        return f"survey of {self.group}, {self.graph}, keys {self.keys}"


PROGRAMS = tuple(
    Program(system, quarter, x, graph)
    for system, quarter in [
        ("c2dfb_plus", False),
        ("ef_soba_plus", False),
        ("ef_soba_plus", True),
    ]
    for x in ("effects", "weights")
    for graph in GRAPHS
)


class Rows(NamedTuple):
    """The examples of one level."""

    entry: Any  # of x
    factor: Any  # of an effect
    inputs: Any  # of y
    target: Any
    scale: Any  # of the node's loss


def drawn(x: str, n: int, owners: str, spread: float, seed: int) -> dbo.Batch:
    rng = np.random.default_rng(seed)
    scale = np.exp(spread * rng.normal(size=(n, 1))) * np.ones(ROWS)
    effects, slopes = rng.normal(size=DX), rng.normal(size=DY)
    node, each = np.arange(n)[:, None], DX // n
    pool = {
        "site": node,
        "rows": node * each + np.arange(each),
        "few": rng.integers(DX, size=(n, 12)),
        "all": np.tile(np.arange(12), (n, 1)),
    }[owners]

    def rows(is_lower: bool) -> Rows:
        entry = np.take_along_axis(pool, rng.integers(pool.shape[1], size=(n, ROWS)), 1)
        factor, inputs = rng.normal(1, 0.3, (n, ROWS)), rng.normal(size=(n, ROWS, DY))
        target = inputs @ slopes
        if x == "effects":
            target += factor * effects[entry]
        elif is_lower:
            target *= np.where(entry % 3 == 0, -1, 1)
        target += 0.2 * rng.normal(size=(n, ROWS))
        floats = factor, inputs, target, scale / scale.mean()
        return Rows(entry, *map(np.float32, floats))

    return dbo.Batch(rows(False), rows(True))


def problem_of(role: str) -> dbo.Problem:
    def error(x: jax.Array, y: jax.Array, r: Rows, weights: Any = 1) -> jax.Array:
        effects = r.factor * x[r.entry] if role == "effects" else 0
        return jnp.mean(weights * r.scale * (effects + r.inputs @ y - r.target) ** 2)

    def lower(x: jax.Array, y: jax.Array, r: Rows) -> jax.Array:
        weights = jax.nn.sigmoid(x)[r.entry] if role == "weights" else 1
        return error(x, y, r, weights) + RIDGE * y @ y

    return dbo.Problem(error, lower)


def reference(role: str, data: dbo.Batch) -> tuple[Callable, np.ndarray]:
    """Return F in float64, and the best x; of weights, those of the true sources."""

    def pooled(rows: Rows) -> Rows:
        entry, *floats = (leaf.reshape(-1, *leaf.shape[2:]) for leaf in rows)
        return Rows(entry, *map(np.float64, floats))

    upper, lower = map(pooled, data)

    def predictions(weights: np.ndarray, targets: np.ndarray) -> np.ndarray:
        weighted = lower.inputs.T * weights / len(weights)
        hessian = weighted @ lower.inputs + RIDGE * np.eye(DY)
        return upper.inputs @ np.linalg.solve(hessian, weighted @ targets)

    if role == "weights":

        def loss(x: np.ndarray) -> float:
            weights = lower.scale / (1 + np.exp(-np.clip(x[lower.entry], -50, 50)))
            errors = predictions(weights, lower.target) - upper.target
            return np.mean(upper.scale * errors**2)

        return loss, np.where(np.arange(DX) % 3 == 0, -20.0, 20.0)
    above, below = (np.eye(DX)[r.entry] * r.factor[:, None] for r in (upper, lower))
    root = np.sqrt(upper.scale)
    matrix = root[:, None] * (above - predictions(lower.scale, below))
    target = root * (upper.target - predictions(lower.scale, lower.target))
    best = np.linalg.lstsq(matrix, target, rcond=1e-3)[0]
    return lambda x: np.mean((matrix @ x - target) ** 2), best


def _solver(p: Program) -> Callable:
    """Return ``(key, data, share of the rows in a batch) -> the nodes' x``."""
    graph = nx.to_numpy_array(GRAPHS[p.graph]) > 0
    n = len(graph)
    options: dict[str, Any] = {"graph": graph} if p.system == "c2dfb_plus" else {}
    if p.quarter:
        options["participants"] = n // 4
    method = getattr(dbo.algorithms, p.system)(problem_of(p.x), STEPS, **options)
    start = method.init(jnp.zeros((n, DX)), jnp.zeros((n, DY)))

    @jax.jit
    def solve(key: jax.Array, data: dbo.Batch, share: float) -> jax.Array:
        def some(key: jax.Array, rows: Rows) -> Rows:
            is_drawn = jax.random.bernoulli(key, share, rows.scale.shape)
            return rows._replace(scale=rows.scale * is_drawn / share)

        def step(state: Any, key: jax.Array) -> tuple[Any, None]:
            *keys, key = jax.random.split(key, 3)
            return method.step(
                key, state, dbo.Batch(*map(some, keys, data, strict=True))
            )[0], None

        last, _ = jax.lax.scan(step, start, jax.random.split(key, STEPS))
        return method.solution(last)[0].reshape(-1, DX)

    return solve


def rows_of(p: Program, sets: Sequence[int]) -> list[float]:
    """Return the share of each problem's gap that is left at the median node."""
    solve, left = _solver(p), []
    for number, (index, case) in itertools.product(sets, enumerate(CASES)):
        (owners, spread, share), seed = case, 100 * number + index
        data = drawn(p.x, len(GRAPHS[p.graph]), owners, spread, seed)
        xs = solve(jax.random.key(seed + 10**6 * p.keys), data, float(share))
        loss, best = reference(p.x, data)
        last = np.median([loss(x) for x in np.float64(xs)])
        gap = (last - loss(best)) / (loss(np.zeros(DX)) - loss(best))
        left.append(float(gap) if np.isfinite(gap) else np.inf)
    return left
