"""Box constraints on x."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from dbojax import _joined
from dbojax._helpers import _check, _trees
from dbojax.base import Tree

Bounds = tuple[Any, Any]  # (low, high), each None, a number, or a tree or prefix like x


def as_pair(bounds: Any, x: Tree) -> Bounds | None:
    """Convert a ``scipy.optimize.Bounds`` to (low, high)."""
    if hasattr(bounds, "lb") and hasattr(bounds, "ub"):
        size, sides = _trees.size(x), [np.ravel(bounds.lb), np.ravel(bounds.ub)]
        message = f"`bounds` must have 1 or {size} entries, got {sides[0].size}."
        _check.that({side.size for side in sides} <= {1, size}, message)
        low, high = (_trees.unravel(jnp.broadcast_to(side, size), x) for side in sides)
        return low, high
    return bounds


def _check_unambiguous(bounds: Any, x: Tree) -> None:
    """Check that bounds are not also valid as SciPy's intervals of two variables."""
    match x, bounds:
        case (_, _), ((a, b), (c, d)) if all(
            n is None or np.isscalar(n) for n in (a, b, c, d)
        ):
            _check.that(
                b == c or not all(None in p or p[0] < p[1] for p in bounds),
                f"`bounds` is (low, high), so `x[0]` would lie in {a, c}, and not in "
                f"{a, b} as with SciPy's pairs. Order it by (low, high), and confirm "
                "that with `bounds=jax.tree.map(np.asarray, bounds)`.",
            )


def clip(bounds: Bounds | None, x: Tree) -> Tree:
    """Return one node's x, which may be joined, within the bounds."""
    if bounds is None:
        return x
    limits = box(bounds, _joined.shapes(x))
    return jax.tree.map(jnp.clip, x, *_joined.like((x, x), limits))


def check_pair(bounds: Bounds | None) -> None:
    """Check what can be known of the bounds without x."""
    pair = bounds is None or (isinstance(bounds, tuple) and len(bounds) == 2)
    _check.that(pair, f"`bounds` must be a tuple (low, high), got {bounds!r}.")


def box(bounds: Bounds | None, x: Tree, inward: bool = False) -> tuple[Tree, Tree]:
    """Return both bounds with the structure, shapes and dtypes of x.

    With ``inward``, rounding widens no interval that holds a value of that dtype.
    """
    bounds = (None, None) if bounds is None else bounds
    check_pair(bounds)
    _check_unambiguous(bounds, x)
    low, high = _like(x, bounds[0], -np.inf), _like(x, bounds[1], np.inf)
    pairs = zip(jax.tree.leaves_with_path(low), jax.tree.leaves(high), strict=True)
    for (path, a), b in pairs:
        if not (isinstance(a, Tracer) or isinstance(b, Tracer)):
            ordered = ((a <= b) & (a < np.inf) & (b > -np.inf)).all()
            name = f"`x{jax.tree_util.keystr(path)}`"
            _check.that(ordered, f"`bounds` allow no value of {name}: ({a}, {b}).")
    if inward:
        inner = _like(x, bounds[0], -np.inf, True), _like(x, bounds[1], np.inf, True)
        low, high = (jax.tree.map(jnp.clip, side, low, high) for side in inner)
        low = jax.tree.map(jnp.minimum, low, high)
    return low, high


def _like(x: Tree, bound: Any, default: float, inward: bool = False) -> Tree:
    def expanded(value, leaf):
        xp = jnp if isinstance(value, Tracer) else np
        given = xp.asarray(default if value is None else value)
        value = xp.asarray(given, leaf.dtype)
        if inward:
            is_outside = value > given if default > 0 else value < given
            inner = xp.nextafter(value, xp.asarray(-default, leaf.dtype))
            value = xp.where(is_outside, inner, value)
        return xp.broadcast_to(value, leaf.shape)

    def subtree(value, leaves):
        return jax.tree.map(lambda leaf: expanded(value, leaf), leaves)

    try:
        return jax.tree.map(subtree, bound, x, is_leaf=lambda value: value is None)
    except (TypeError, ValueError) as error:
        raise ValueError(
            "Each of `bounds` must be None, a number, or a tree or prefix of arrays "
            f"like x, whose shapes are {jax.tree.map(jnp.shape, x)}; got {bound!r}."
        ) from error


def blocked(x: Any, gradient: Any, low: Any, high: Any) -> Any:
    """Return which entries of an array a descent step would move out of the box."""
    return (x <= low) & (gradient > 0) | (x >= high) & (gradient < 0)
