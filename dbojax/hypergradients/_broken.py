"""Sentences that name the nodes whose data break a problem.

A process examines only its own nodes, and sends nothing.
"""

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._helpers import _trees, _warnings
from dbojax._joined._derivatives import field_of, slope
from dbojax._tracing import detached
from dbojax._tracing.cache import jit
from dbojax.base import Equilibrium, Problem, Tree, by_level, has_lower
from dbojax.nodes._padded import is_padded, unweighted
from dbojax.nodes.placing import of_this_process

_FAR = 10  # times the median gradient; sound sites of real data sets reach 4
_LARGE = 5  # times the median entries, from which on the gradients are worth compiling
_MANY = 10  # rows; the gradient of fewer is noisy, whatever the other nodes have
_RESTART = "Repair or remove these data, and start from scratch."
_PADDING = (
    "A derivative of `problem.{}` is not finite on the padding of {}: smaller nodes "
    "are filled up with rows of zeros. Replace these in the objective, before any norm "
    "or logarithm: `rows = jnp.where(batch.mask[:, None] != 0, rows, 1)`."
)


class Examiner:
    """Evaluates the objectives, if they are known, on stacked data at one x and y."""

    def __init__(self, problem: Problem | None, x: Tree, y: Tree):
        f, g = problem or (None, None)
        g = g if problem and has_lower(problem) else None
        self.point = x, y
        self._slope: Any = g and functools.partial(slope, g)
        self.upper, self.lower, self.second = (
            h and jit(functools.partial(_gradient_norms, h))
            for h in (f, _with_gradient(g), self._slope)
        )

    def not_finite(self, batch: Tree, second: bool = True) -> str:
        """Name the nodes with a NaN; ``second`` includes second derivatives of g."""
        upper, lower = by_level(batch)
        trials = [("lower", self.lower, lower), ("upper", self.upper, upper)]
        if second:
            trials.append(("lower", self.second, lower))
        for name, program, stacked in trials:
            samples, numbers = own_rows(stacked)
            filled = jax.tree.map(_filled, samples, is_leaf=is_padded)
            bad = missing = _has_missing(filled, len(numbers))
            if (norms := self._norms(program, samples)) is not None:
                if not np.isnan(norms).any():  # an objective may handle missing values
                    continue
                if not (bad := np.isnan(self._norms(program, filled))).any():
                    return _PADDING.format(name, listed(numbers[np.isnan(norms)]))
            if (bad & missing).any():
                where = listed(numbers[bad & missing])
                return f"The {name} batch is not finite at {where}. {_RESTART}"
            if bad.any() and not bad.all() and program is not self.second:
                where = listed(numbers[bad])
                return f"`problem.{name}` or its gradient is not finite at {where}."
        return ""

    def too_large(self, batches: Iterable[Tree]) -> str:
        """Name the nodes whose derivatives, without weights, are far above the median.

        A feature that y does not use yet hardly shows in the gradient, but it does in
        the curvature, which grows with the square of the units.
        """
        trials = {
            "gradient of `problem.lower`": (self.lower, 1, _FAR),
            "gradient of `problem.upper`": (self.upper, 0, _FAR),
            "curvature of `problem.lower`": (self.second, 1, _FAR**2),
        }
        totals, numbers = {}, np.arange(0)
        for levels in map(by_level, batches):
            for what, (program, level, _) in trials.items():
                samples, own = own_rows(levels[level])
                if (norms := self._norms(program, samples)) is not None:
                    found = np.array([norms, _rows(samples, len(own))])
                    totals[what], numbers = totals.get(what, 0) + found, own
        for what, (norms, rows) in totals.items():
            ratios = _ratios(norms)
            if (far := ratios > trials[what][2] * _noise(rows)).any():
                return (
                    f"At the start, the {what} is up to {ratios[far].max():.3g} times "
                    f"the median at {listed(numbers[far])}. If these data should be "
                    "like the others', look for other units, or for a code of missing "
                    "values such as -999."
                )
        return ""

    def is_detached(self, batch: Tree) -> bool:
        """Return whether a ``stop_gradient`` changes the Jacobian of a field in y."""
        samples = own_rows(by_level(batch)[1])[0]

        def of_node(x: Tree, y: Tree, own: Tree) -> jax.Array:
            return detached.excess(lambda y: self._slope(x, y, _trees.refitted(own)), y)

        def mean(x: Tree, y: Tree, samples: Tree) -> jax.Array:
            if not jax.tree.leaves(samples):
                return of_node(x, y, samples)
            return jax.lax.map(functools.partial(of_node, x, y), samples).mean(0)

        return float(jit(mean)(*self.point, samples)) > 0

    def _norms(self, program: Callable | None, samples: Tree) -> Any:
        # A method may run with an objective that JAX cannot differentiate, or none.
        if program is None or not jax.tree.leaves(samples):
            return None
        with _warnings.optional_check():
            return np.asarray(program(*self.point, samples), float)


def _with_gradient(g: Any) -> Any:
    """Return an objective, or for an equilibrium one whose gradient is the field."""

    def linear(x: Tree, y: Tree, samples: Tree) -> Any:
        return optax.tree.vdot(jax.lax.stop_gradient(field_of(g)(x, y, samples)), y)

    return linear if isinstance(g, Equilibrium) else g


def _gradient_norms(objective: Any, x: Tree, y: Tree, stacked: Tree) -> jax.Array:
    """Return each node's norm in y: 0 if it is empty, NaN if anything is not finite."""

    def of_node(samples: Tree) -> jax.Array:
        samples = _trees.refitted(samples)
        found = jax.value_and_grad(objective, (0, 1))(x, y, unweighted(samples))
        parts = filter(is_padded, jax.tree.leaves(samples, is_padded))
        has_rows = jnp.array([part.mask.any() for part in parts], bool).all()
        norm = has_rows * _trees.norm(_trees.widened(found[1][1]))
        return jnp.where(_trees.finite(found), norm, jnp.nan)

    return jax.lax.map(of_node, stacked)


def _rows(stacked: Tree, n: int) -> np.ndarray:
    """Return the number of each node's rows; `_MANY` if no mask tells."""
    for part in filter(is_padded, jax.tree.leaves(stacked, is_padded)):
        return np.count_nonzero(np.reshape(part.mask, (n, -1)), axis=1)
    return np.full(n, _MANY)


def _noise(rows: np.ndarray) -> np.ndarray:
    """Return how much noisier than usual each node's mean is, for lack of rows."""
    return np.sqrt(max(np.median(rows), _MANY) / rows.clip(1)).clip(1)


def _filled(part: Any) -> Any:
    """Replace the padding by the first sample, but keep the mask."""
    if not is_padded(part) or not (real := np.asarray(part.mask, bool)).any():
        return part

    def of_leaf(leaf: Any) -> Any:
        if leaf.shape[:2] == real.shape:
            leaf = np.array(leaf)
            leaf[~real] = leaf[np.unravel_index(real.argmax(), real.shape)]
        return leaf

    return jax.tree.map(of_leaf, part)._replace(mask=part.mask)


def _has_missing(stacked: Tree, n: int) -> np.ndarray:
    rows = (np.isfinite(a).reshape(n, -1).all(1) for a in _numeric(stacked))
    return ~functools.reduce(np.logical_and, rows, np.ones(n, bool))


def _numeric(tree: Tree) -> list:
    return [a for a in jax.tree.leaves(tree) if not _trees.is_key(a)]


@np.errstate(all="ignore")
def _ratios(sizes: np.ndarray) -> np.ndarray:
    """Divide by the median of the positive sizes; fewer than three have no majority."""
    known = sizes[sizes > 0]
    return sizes / (np.median(known) if len(known) > 2 else np.inf)


@np.errstate(all="ignore")
def has_large_entries(data: Tree) -> bool:
    """Return whether a node's first samples stand out, which compiles no objective."""
    for leaf in _numeric(without_masks(data)):
        if leaf.ndim > 1 and leaf.size and getattr(leaf, "is_fully_addressable", True):
            width = max(16, 2**18 * leaf.shape[1] // leaf.size)
            head = np.abs(leaf[: 2**14, :width] if leaf.size > 2**18 else leaf)
            rows = head.reshape(len(head), -1).astype(np.float32)
            squares = np.square(rows).sum(1) / np.count_nonzero(rows, axis=1)
            if (_ratios(squares) > _LARGE**2).any():
                return True
    return False


def without_masks(data: Tree) -> list:
    """Return the parts of data without their masks, which may hold large weights."""
    parts = jax.tree.leaves(data, is_padded)
    return [part._replace(mask=None) if is_padded(part) else part for part in parts]


def own_rows(stacked: Tree) -> tuple[Tree, np.ndarray]:
    """Return the rows that this process can read, and the numbers of their nodes."""
    rows, numbers = of_this_process(stacked)
    count = max(map(len, jax.tree.leaves(rows)), default=0)
    return rows, np.arange(count) if numbers is None else np.array(numbers)


def listed(numbers: Sequence[int] | np.ndarray) -> str:
    """Return e.g. "node 7" or "nodes 0, 1, 2"."""
    more = f" and {len(numbers) - 8} more" if len(numbers) > 8 else ""
    noun = "nodes" if len(numbers) > 1 else "node"
    return f"{noun} {', '.join(map(str, numbers[:8]))}{more}"
