"""The sentences of a verdict that describe x or the lower level, and their advice."""

import math

import jax

from dbojax._helpers import _trees
from dbojax._solver import _lower
from dbojax._solver._newton import Settings
from dbojax._solver._node import Vector
from dbojax._solver._search import Search
from dbojax.base import Tree

_FAILURES = {
    _lower.UNBOUNDED: "g is unbounded below in y: it fell to {:.3g} without slowing.",
    _lower.NOT_SMOOTH: "g is not smooth in y: along a short step, its gradient changes "
    "{:.2g} times as much as its Hessian predicts.",
    _lower.UNCONVERGED: "Newton's method finds no minimum of g in y: the Newton "
    "decrement is still {:.2g}.",
}
NO_ROOT = (
    "Newton's method finds no root of the field. It has none, or the steps end where "
    "its Jacobian in y jumps, or is singular or ill-conditioned."
)
SINGULAR_FIELD = (
    "the linear system of the hypergradient is unsolved: the field's Jacobian is "
    "singular or ill-conditioned in a direction in which f changes."
)
FIELD = (
    "The mean field should be strongly monotone, with entries in similar units. If it "
    "is ill-conditioned, use float64, and `hessian=True` for a large y. If it has "
    "kinks, try another `y0`, or the other value of `hessian`."
)
DETACHED_FIELD = (
    "a `stop_gradient` in the field hides part of its Jacobian from the hypergradient. "
    "Remove it. For a TD target, write the field as "
    "`jax.grad(loss, 1)(x, y, y, batch)`, with a `loss(x, y, target, batch)`."
)
DETACHED = (
    "a `stop_gradient` separates the gradient of g in y from its values. It also hides "
    "terms from the hypergradient. If y is a fixed point, as with a TD target, remove "
    "it, and pass the gradient as `lower=dbo.equilibrium(field)`. If it is that of a "
    "straight-through quantizer, x may be right, but its grid is too coarse for a "
    "check."
)
SMOOTHING = (
    "If g computes in bfloat16 or float16, use float32. If it has a term `abs(y)`, "
    "smooth it: write `jnp.sqrt(y**2 + 1e-6)`."
)
# Methods that need no exact lower solution, for a shared and for a personal y.
SHARED = (
    "If y is a network, pass `steps=1000` and `method=functools.partial("
    "dbo.algorithms.ef_soba_plus, lower_step=optax.adam(1e-3))`."
)
PERSONAL = (
    "If y is a network, unroll its training: pass `dbo.algorithms.fg2u_plus` with your "
    "step sizes as `method`."
)
NETWORK = (
    "A network as y may have no exact solution: score x and y on held-out data, and "
    "skip this check with `check_rounds=0`."
)


def failure(settings: Settings, phase: str, evidence: float) -> str:
    """Say why a lower solve has failed."""
    return NO_ROOT if settings.lower.is_field else _FAILURES[phase].format(evidence)


def detached(settings: Settings) -> str:
    """Say what a ``stop_gradient`` in the lower level does, and what to do."""
    return DETACHED_FIELD if settings.lower.is_field else DETACHED


def gain(search: Search) -> str:
    """Say by how much the check has lowered F."""
    if not search.gain:
        return "The check has found no smaller value."
    beyond = f", beyond the tolerance of {search.allowed:.2g}" * search.found
    return f"The check lowers it by {search.gain:.2g} more{beyond}."


def runaway(settings: Settings, x: Vector, like: Tree) -> str:
    """Name the leaf of x that has moved the farthest."""
    moves = _by_leaf(abs(x - settings.origin) / settings.unit, like)
    name = max(moves, key=lambda name: float(moves[name].max(initial=-math.inf)))
    size = float(abs(_by_leaf(x, like)[name]).max())
    return f"F still falls where `{name}` has reached a magnitude of {size:.2g}."


def run_off(x: Vector, entry: int, like: Tree) -> str:
    """Name an entry of x that is on its way to infinity."""
    spans = _by_leaf(range(x.size), like)
    name = next(name for name, entries in spans.items() if entry in entries)
    return (
        f"But x is no minimum: an entry of `{name}` has diverged to "
        f"{float(x[entry]):.3g}, where F has become flat. Such an x may overfit; pass "
        "`bounds` or `hold_out`."
    )


def active_bounds(settings: Settings, x: Vector, like: Tree) -> str:
    """Count the entries of each leaf that lie on a bound."""
    active = _by_leaf((x <= settings.low) | (x >= settings.high), like)
    counts = [
        f"{int(entries.sum())} of {entries.size} in `{name}`"
        for name, entries in active.items()
        if entries.any()
    ]
    return f"Active bounds: {', '.join(counts)}." if counts else ""


def _by_leaf(vector: Vector, like: Tree) -> dict[str, Vector]:
    pairs = zip(jax.tree.leaves_with_path(like), _trees.spans(like), strict=True)
    return {
        f"x{jax.tree_util.keystr(path)}": vector[start:stop]
        for (path, _), (start, stop) in pairs
    }
