"""Inner solvers that are not written in JAX."""

import functools
import threading
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.custom_derivatives import SymbolicZero
from jax.experimental.buffer_callback import buffer_callback

from dbojax._helpers import _check, _trees, _warnings
from dbojax.base import AS_LOWER, Tree
from dbojax.hypergradients import _bounds, _differences
from dbojax.hypergradients._bounds import Bounds
from dbojax.hypergradients.inner import Inner, Solver

_SHIFTED = (
    "If a finite difference has shifted x out of the solver's domain, pass `bounds` to "
    "`black_box` or `zeroth_order`. Those of a method only limit its iterates."
)
_UNRESOLVED = (
    "A derivative of `black_box` is lost in rounding or in the solver's noise. Pass a "
    "suitable `step`, tighten the solver's tolerance, or rescale x to order 1."
)


def _result(function: Callable, like: Tree, arguments: Tree, note: str) -> Tree:
    """Call a function on copies, which it may overwrite; add a note if it fails."""
    try:
        found = function(*jax.tree.map(lambda a: np.asarray(a).copy(), arguments))
    except Exception as error:  # of a user's solver; it is raised again
        if note:
            raise RuntimeError(f"{type(error).__name__}: {error}\n{note}") from error
        raise
    found = jax.tree.map(lambda own, a: np.array(a, own.dtype), like, found)
    _check.like(found, like, "the solver's result", "y")
    return found


def called(function: Callable, y: Tree, *arguments: Tree, note: str = "") -> Tree:
    """Call a function of NumPy arrays from a program; its result is like y."""
    like, x64 = jax.eval_shape(lambda a: a, y), jax.enable_x64.value
    as_lower = AS_LOWER.value

    def call(*arguments: Tree) -> Tree:
        advice = 'Use `jax.config.update("jax_enable_x64", True)`, and no context.'
        _check.that(jax.enable_x64.value >= x64, f"Callbacks lack float64. {advice}")
        with AS_LOWER(as_lower):
            return _result(function, like, arguments, note)

    def write(context: Any, out: Tree, *arguments: Tree) -> None:
        with jax.enable_x64(x64):  # this thread lacks the caller's context
            jax.tree.map(np.copyto, jax.tree.map(np.asarray, out), call(*arguments))

    def without_keys(leaf: jax.Array) -> jax.Array:
        return jax.random.key_data(leaf) if _trees.is_key(leaf) else leaf

    # `pure_callback` has XLA's thread pool copy large arguments. On a CPU, that never
    # happens once all its threads wait in callbacks.
    return jax.lax.platform_dependent(
        *jax.tree.map(without_keys, arguments),
        cpu=buffer_callback(write, like, vmap_method="sequential"),
        default=lambda *a: jax.pure_callback(call, like, *a, vmap_method="sequential"),
    )


def traceable(
    inner: Solver, key: jax.Array, x: Tree, y: Tree, batch: Tree
) -> tuple[Solver, Solver]:
    """Return a solver for x and one for shifted x; on the host if tracing fails."""
    batch = jax.tree.map(lambda a: a.copy() if isinstance(a, np.ndarray) else a, batch)
    try:
        jax.eval_shape(lambda key, x, y: inner(key, x, y, batch), key, x, y)
        return inner, inner
    except Exception as error:  # each library rejects a tracer in its own way
        if isinstance(inner, Inner) and not isinstance(error, jax.errors.JAXTypeError):
            raise
        cause = f"{type(error).__name__}: {error}".splitlines()[0]
    why, lock = f"It ran on the host, since tracing it raised {cause}", threading.Lock()

    def alone(*arguments: Tree) -> Tree:
        with lock:  # devices call it concurrently, and it may seed a global generator
            return inner(*arguments)

    def solver(note: str) -> Solver:
        return lambda *arguments: called(alone, y, *arguments, note=note)

    return solver(why), solver(f"{why}\n{_SHIFTED}")


def _flat(tree: Tree) -> np.ndarray:
    return np.concatenate([np.zeros(0), *map(np.ravel, jax.tree.leaves(tree))])


_unflat: Callable = _trees.unravel  # it keeps NumPy arrays on the host


def _derivative(
    fit: Callable,
    step: float | None,
    warn: Callable,
    returned: set[float],
    at: Tree,
    tangents: dict,
    here: Tree,
    box: Tree,
) -> Tree:
    """Differentiate ``fit(*at)`` on the host, along tangents by the index of a leaf.

    ``returned`` has the rounding errors of its results before they were cast like y.
    """
    leaves, structure = jax.tree.flatten(at)
    moving = {i: leaves[i] for i in tangents}
    x, v, y = _flat(moving), _flat(tangents), _flat(here)
    count = sum(a.size for i, a in moving.items() if i < len(jax.tree.leaves(at[0])))
    is_x = np.arange(x.size) < count  # the other entries are of the batch
    low, high = np.full((2, x.size), [[-np.inf], [np.inf]])
    for side, given in zip((low, high), box, strict=False):
        side[is_x] = _flat([a for i, a in enumerate(given) if i in moving])
    if not np.isfinite(v[np.isfinite(x)]).all():
        return _unflat(y * np.nan, here)
    rounding = max([_trees.eps(here), *returned])
    is_known = np.isfinite(y)  # f may mask the others
    y = np.where(is_known, y, 0)

    def value(point: np.ndarray) -> np.ndarray:
        if np.array_equal(point, x, equal_nan=True):
            return y
        shifted = (dict(enumerate(leaves)) | _unflat(point, moving)).values()
        found = _result(fit, here, structure.unflatten(shifted), _SHIFTED)
        return np.where(is_known, _flat(found), 0)

    def along(own: np.ndarray) -> np.ndarray:
        length = abs(v[own]).max()
        u = np.where(own, v / length, 0)
        room = np.maximum(high[own] - x[own], x[own] - low[own])
        room = (room / abs(u[own])).min() / 2

        @functools.cache
        def quotient(by: float) -> np.ndarray:
            a, b = map(value, _differences.ends(x, by * u, low, high))
            return np.where(np.isfinite(b - a), (b - a) / by, np.nan)

        if step is None:
            eps = max(_trees.eps(moving), rounding)
            unit = max(0.01, _differences.unit_step(eps))
            entries = x[own]
            if not is_x[own].any():
                # Features have a common scale, and always take trials.
                entries, unit = 0 * entries, unit * (abs(entries).max() or 1)
            search = functools.partial(
                _differences.search,
                quotient=lambda by: quotient(float(by)),
                here=y,
                x=entries,
                unit=unit,
                eps=eps,
                room=room,
            )
            found = search()
            change = found.step * quotient(float(found.step))
            if not found.runs and _differences.is_steep(change, y):
                found = search(doubts=True)
            by, ok = float(found.step), found.ok
        else:
            by, ok = min(float(step) * length, 2 * room), True
        moved = _flat(_unflat(x + by * u, moving))[own] - x[own]
        change = by * abs(quotient(by)).max(initial=0)
        ok &= not 0 < change <= 3 * rounding * abs(y).max(initial=0)
        if np.isnan(change):
            warn(f"`fit` is not finite near x. {_SHIFTED}")
        elif not ok or abs(moved).max() < by / 2:
            warn(_UNRESOLVED)
        return length * quotient(by)

    groups, moves = np.zeros(x.size), (v != 0) & (low < high) & np.isfinite(x)
    if step is None:  # no step suits entries whose sizes differ by orders of magnitude
        groups = np.where(is_x, np.trunc(np.log10(abs(x) + (x == 0)) / 3), np.inf)
        if (x[is_x] < 0).any():  # small entries are probably passing 0
            groups = groups.clip(0)
        low = np.where(is_x & (x > 0), np.maximum(low, x / 2), low)
    parts = (along(moves & (groups == each)) for each in np.unique(groups[moves]))
    return _unflat(sum(parts, np.where(is_known, 0, np.nan)), here)


def black_box(
    fit: Callable[[Tree, Tree], Tree],
    step: float | None = None,
    bounds: Bounds | None = None,
) -> Solver:
    r"""Make an inner solver of a function that is not JAX, e.g. of scikit-learn.

    Its forward derivative along a direction v is a difference:

    .. math:: \big(\mathrm{fit}(x + \mu v) - \mathrm{fit}(x)\big) / \mu

    So b directions in one chunk take b + 1 fits, in :func:`dbojax.algorithms.fg2u`,
    :func:`forward` or :func:`forward_gradient`. There is no reverse derivative. If f
    has none in y, like an accuracy, pass the solver to :func:`zeroth_order`. A batch
    that is computed from x moves along its own tangent.

    An entry of 0.001 may be a regularization strength, which needs a tiny step, or a
    logarithm, for which that step is lost in noise. So by default, this function and
    :func:`zeroth_order` try steps until two successive quotients agree within 5 %. That
    search can fail without a warning:

    - If x has both signs, it starts only for entries below 0.017. Derivatives for
      slightly larger entries can be 15 % off.
    - A change of y below 0.2 % can be mistaken for noise, and no change at all is read
      as a zero derivative.
    - A large offset in y, or a noisy scalar y, can make a bad step look acceptable.

    Args:
        fit: ``(x, batch) -> y`` on the NumPy arrays of one node, with both levels of a
            ``dbo.Batch``. A fitted model is no array, so return what f reads, such as
            its predictions. Fix its random seeds, or their noise enters the difference.
            Devices call it concurrently, so it must not seed a global generator, or
            compute with JAX. Its exceptions reach you inside an error of JAX.
        step: :math:`\mu`. It must change y by much more than the solver's tolerance.
            By default, entries of order 1 move by 0.01, or by 0.1 if ``fit`` returns
            half precision, and positive ones stay positive. If the smallest entry is
            below 0.05 or above 20, or if y changes by over 5 %, further fits search for
            a step at which y is linear. A warning says if there is none, or if the
            change of y is as small as its rounding error. Without a ``step``, entries
            whose sizes differ by orders of magnitude can take separate differences,
            which costs further fits.
        bounds: ``(low, high)``, each None, a number or a tree like x. ``fit`` is called
            only within them: differences at a bound point inward, for at most one more
            fit each, and an x beyond them is clipped. They do not limit the iterates.

    Returns:
        A solver for a ``dbo.Problem(upper)``, which needs no lower objective. It reads
        only the shapes and dtypes of the y that it is given.

    Examples:
        >>> solver = black_box(lambda x, batch: np.linalg.solve(batch, x))
        >>> problem = dbo.Problem(lambda x, y, batch: y[0])
        >>> hyper = dbo.hypergradients.forward(problem, solver)
        >>> x, batch = jnp.ones(2), 2 * jnp.eye(2)
        >>> hyper.estimate(jax.random.key(0), x, x, (), batch)[0].round(3).tolist()
        [0.5, 0.0]
    """
    _check.function(fit, "fit", "x", "batch")
    _bounds.check_pair(bounds)
    if step is not None:
        _check.positive(step, "step")

    warn = _warnings.once()  # scikit-learn resets Python's own record
    returned: set[float] = set()
    derivative = functools.partial(_derivative, fit, step, warn, returned)

    def noting_dtypes(x: Tree, batch: Tree) -> Tree:
        y = fit(x, batch)
        types = (getattr(leaf, "dtype", None) for leaf in jax.tree.leaves(y))
        known = (dtype for dtype in types if isinstance(dtype, np.dtype))
        floats = [dtype for dtype in known if jnp.issubdtype(dtype, jnp.floating)]
        returned.update(float(jnp.finfo(dtype).eps) for dtype in floats)
        return y

    def inside(x: Tree, box: Tree) -> Tree:
        return jax.tree.map(jnp.clip, x, *box) if box else x

    @jax.custom_jvp
    def solve(x: Tree, batch: Tree, y: Tree, box: Tree) -> Tree:
        return called(fit, y, inside(x, box), batch, note="" if box else _SHIFTED)

    @functools.partial(solve.defjvp, symbolic_zeros=True)
    def _(primals: tuple, tangents: tuple) -> tuple[Tree, Tree]:
        x, batch, y, box = primals
        moving = {
            i: v
            for i, v in enumerate(jax.tree.leaves(tangents[:2]))
            if not isinstance(v, SymbolicZero) and v.dtype != jax.dtypes.float0
        }
        at, box = (inside(x, box), batch), list(map(jax.tree.leaves, box))
        here = called(noting_dtypes, y, *at)
        return here, called(derivative, y, at, moving, here, box)

    def solver(key: jax.Array, x: Tree, y: Tree, batch: Tree) -> Tree:
        x = jax.tree.map(jnp.asarray, x)
        box = () if bounds is None else _bounds.box(bounds, x, inward=True)
        return solve(x, batch, y, box)

    vars(solver)["bounds_of_x"] = bounds  # for `zeroth_order`
    return solver
