"""Zeroth-order hypergradients: finite differences of the upper objective."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax._helpers import _check, _precision, _printing, _trees
from dbojax._tracing import rules
from dbojax.base import Calls, Hypergradient, Problem, Tree
from dbojax.hypergradients import _bounds, _common, _differences, _host
from dbojax.hypergradients import directions as sampling
from dbojax.hypergradients._bounds import Bounds
from dbojax.hypergradients.inner import Solver, objective, solve_calls


class _Attempt(NamedTuple):
    """The differences along all directions, with one step."""

    swept: sampling.Swept
    step: Any
    ok: Any
    runs: Any  # of the solver at a shifted x, with those of an earlier attempt
    is_doubted: Any  # whether a step that took no trials has changed y too much


@_printing.as_call
def zeroth_order(
    problem: Problem,
    inner: Solver,
    directions: int = 32,
    step: float | None = None,
    central: bool = False,
    law: sampling.Law = sampling.rademacher,
    chunk: int = 8,
    bounds: Bounds | None = None,
) -> Hypergradient:
    r"""Estimate a forward gradient by finite differences, (FG)²U-ZO.

    .. math::
        \hat\nabla h = \frac1b \sum_{i=1}^b w_i v_i, \quad
        w_i = \frac{h(x + \mu v_i) - h(x)}\mu

    The solver is not differentiated. All its runs use one key, so its noise cancels in
    the differences. An estimate runs it b + 1 times, or 2 b + 1 times with ``central``.

    The quotient divides the rounding error of h by the step; ``info.error`` estimates
    the result. All entries of x share one step, so tune their logarithms if their sizes
    differ by orders of magnitude. ``info.ok`` is False if that step is lost in
    rounding.

    Args:
        problem: the two objectives; ``lower`` is not called, and may be omitted.
        inner: inner solver, or any function ``(key, x, y, batch) -> y``. One that JAX
            cannot trace, e.g. of SciPy, runs on the host with NumPy arrays, as a
            :func:`black_box` does. Its key is an array of integers, for use as a seed.
        directions: b.
        step: :math:`\mu`. For entries of order 1, the default is 1e-4 in float64, 1e-2
            in float32 and 0.1 in half precision, for the coarsest dtype on the way from
            x to h. If the smallest entry is far from 1, or if y changes by over 5 %,
            further runs search for a step at which h is linear. ``info.ok`` is False if
            there is none. An array of positive entries stays positive.
            With a given step, ``info.ok`` is False if
            ``step > 0.3 * max(1, rms(x))``, where ``rms`` is the root mean square.
        central: whether to use :math:`(h(x + \mu v) - h(x - \mu v)) / 2 \mu`. The bias
            is then of order :math:`\mu^2`, not :math:`\mu`.
        law: distribution of the directions. Central differences along
            ``directions.gaussian`` are evolution strategies with antithetic sampling.
        chunk: maximum number of directions evaluated in parallel.
        bounds: ``(low, high)``, each None, a number or a tree like x; by default those
            of a :func:`black_box`. The solver runs only within them: differences at a
            bound point inward, for at most one more run each. An x beyond them is
            clipped, and ``info.ok`` is False. They do not limit the iterates.

    Returns:
        A stateless estimator; ``info.variance`` does not include the bias. The further
        runs count in ``info.cost``, and not in ``calls``.

    Examples:
        A central difference is exact on a quadratic, here with one entry:

        >>> p = dbo.Problem(lambda x, y, b: y**2 / 2, lambda x, y, b: (y - x) ** 2)
        >>> def solve(key, x, y, batch):
        ...     return 3 * x
        >>> hyper = zeroth_order(p, solve, 1, 0.5, central=True)
        >>> x, y = jnp.array(2.0), jnp.array(0.0)
        >>> float(hyper.estimate(jax.random.key(0), x, y, (), None)[0])
        18.0

    References:
        Shen et al. (2024), arXiv:2406.14095, eq. 16 and Appendix D; ``central``: our
        formulation.
    """
    if step is not None:
        _check.positive(step, "step")
    _bounds.check_pair(bounds)
    bounds = bounds or getattr(inner, "bounds_of_x", None)
    chunk = sampling.chunk_size(directions, chunk)
    differences = (2 if central else 1) * directions  # runs of the solver
    calls = solve_calls(inner, 1 + differences)

    @_precision.highest
    def estimate(key, x, y, state, batch):
        given, start = _common.prepare(problem, x, y, batch)
        box = bounds and _bounds.box(bounds, given, inward=True)

        def inside(x):
            return jax.tree.map(jnp.clip, x, *box) if box else x

        x = inside(given)
        solver, shifted = _host.traceable(inner, key, x, start, batch)
        solved = objective(problem, solver)
        value, y = solved(key, x, start, batch)
        eps = rules.coarsest(lambda x: solved(key, x, start, batch), x)
        flat = _trees.widened(_trees.ravel(x))
        here = value.astype(jnp.result_type(flat, value))
        low, high = _limits(box, x, keeps_sign=step is None)
        is_free = (low < high) & jnp.isfinite(flat)
        room = jnp.where(is_free, jnp.maximum(high - flat, flat - low), jnp.inf)

        def h(at):
            """Return the objective, and whether y is far from that at x."""
            at = inside(_trees.unravel(at, x))
            found, moved = objective(problem, shifted)(key, at, start, batch)
            change = _largest(_trees.difference(moved, y))
            return found.astype(here.dtype), _differences.is_steep(change, _largest(y))

        def quotient(by):  # toward the farther bound; unequal entries do not cancel
            u = jax.random.uniform(key, flat.shape, flat.dtype, -0.5, 0.5)
            side = jnp.where(high - flat > flat - low, 1, -1)
            side = jnp.where(high - flat == flat - low, jnp.sign(u), side)
            return (h(flat + by * is_free * side * (1 - abs(u)))[0] - here) / by

        def along(mu, v):
            by = jnp.minimum(mu, (room / abs(v)).min() / (1 + central))
            move = by * v * is_free
            if central:
                middle = flat.clip(low + abs(move), high - abs(move))
                (a, _), (b, is_steep) = h(middle - move), h(middle + move)
                return (b - a) / (2 * by), False, is_steep
            a, b = _differences.ends(flat, move, low, high)
            b, is_steep = h(b)
            if step is not None and bounds is None:
                return (b - here) / by, False, is_steep
            turns = _in_any_lane((a != flat).any())
            a, is_far = jax.lax.cond(turns, h, lambda _: (here, False), a)
            return (b - a) / by, turns, is_steep | is_far

        def attempt(before: _Attempt | None) -> _Attempt:
            if step is None:
                free = jnp.where(is_free, flat, 1).astype(here.dtype)
                unit = _differences.unit_step(eps)
                doubts = before is not None and before.runs > 0
                found = _differences.search(
                    quotient, here, free, unit, eps, room.min() / 2, doubts
                )
                mu, ok, runs = found.step, found.ok, found.runs
            else:
                mu, ok, runs = step, ~_trees.far(step * root, x, root), 0

            def slopes(v, own):
                w, *own = jax.vmap(functools.partial(along, mu))(v)
                return w, (), (), tuple(own)

            swept = sampling.sweep(slopes, x, draw, directions, chunk)
            turns, is_steep = swept.own
            spent = runs + turns.sum() + differences + (before.runs if before else 0)
            is_doubted = is_steep.any() & (runs == 0) & jnp.isfinite(here)
            return _Attempt(swept, mu, ok, spent, is_doubted)

        root = flat.size**0.5  # the length of a direction
        draw = sampling.drawn(law, sampling.direction_key(key), x, directions)
        if step is None:  # a loop compiles the solver once for both attempts
            none = optax.tree.zeros_like(jax.eval_shape(attempt, None))
            none = none._replace(is_doubted=jnp.array(True))
            last = jax.lax.while_loop(lambda own: own.is_doubted, attempt, none)
        else:
            last = attempt(None)
        swept, mu, ok, runs, _ = last
        hypergrad = _trees.unravel(swept.total * is_free / directions, x)
        variance = sampling.sample_variance(law, swept)
        w = swept.coefficients
        size = value * root * w.size**0.5
        error = _common.rounding(eps, x, jnp.minimum(mu, room.min()) * root, size, w)
        ok &= (_trees.ravel(given) == _trees.ravel(_bounds.clip(bounds, given))).all()
        info = {"ok": ok, "variance": variance, "error": error}
        runs -= differences  # `calls` has these
        cost = Calls(
            *(a + runs * b for a, b in zip(calls, solve_calls(inner), strict=True))
        )
        return _common.finish(hypergrad, (start, y), value, cost, state, **info)

    return _common.drawing(Hypergradient(_common.no_state, estimate, calls), inner)


def _largest(tree: Tree) -> jax.Array:
    each = [jnp.abs(a).max(initial=0).astype(float) for a in jax.tree.leaves(tree)]
    return jnp.array(each).max(initial=0)


def _limits(box: Bounds | None, x: Tree, keeps_sign: bool) -> tuple[Tree, Tree]:
    """Return the bounds of a shifted x as two vectors."""

    def positive(a: jax.Array, low: jax.Array) -> jax.Array:
        return jnp.where(keeps_sign & (a > 0).all(), jnp.maximum(low, a / 2), low)

    def filled(value: float) -> Tree:  # unlike given bounds, these are no constants
        return jax.tree.map(lambda a: jnp.full_like(a, value), x)

    low, high = box or map(filled, (-jnp.inf, jnp.inf))
    return _trees.ravel(jax.tree.map(positive, x, low)), _trees.ravel(high)


@jax.custom_batching.custom_vmap
def _in_any_lane(flag: jax.Array) -> jax.Array:
    """Reduce a flag over every ``vmap``, under which a ``cond`` runs both branches."""
    return flag


_in_any_lane.def_vmap(lambda size, batched, flags: (_in_any_lane(flags.any()), False))
