"""Zeroth-order hypergradients: finite differences of the upper objective."""

from __future__ import annotations

import jax

from dbojax._helpers import _check, _precision, _trees
from dbojax.base import Hypergradient, Problem, Tree
from dbojax.hypergradients import _common, _host
from dbojax.hypergradients import directions as sampling
from dbojax.hypergradients.inner import Solver, objective, solve_calls

__all__ = ["zeroth_order"]


def zeroth_order(
    problem: Problem,
    inner: Solver,
    directions: int = 32,
    step: float | None = None,
    central: bool = False,
    law: sampling.Law = sampling.rademacher,
    chunk: int = 8,
) -> Hypergradient:
    r"""Estimate a forward gradient by finite differences, (FG)²U-ZO.

    .. math::
        \hat\nabla h = \frac1b \sum_{i=1}^b w_i v_i, \quad
        w_i = \frac{h(x + \mu v_i) - h(x)}\mu

    The solver is not differentiated. All its runs use one key, so its noise cancels in
    the differences. An estimate runs it b + 1 times, or 2 b + 1 times with ``central``.

    The quotient divides the rounding error of h by the step; ``info.error`` estimates
    the result. The default step suits entries of x of order 1.

    Args:
        problem: the two objectives; ``lower`` is not called, and may be omitted.
        inner: inner solver, or any function ``(key, x, y, batch) -> y``. One that JAX
            cannot trace, e.g. of SciPy, runs on the host with NumPy arrays, as a
            :func:`black_box` does. Its key is an array of integers, for use as a seed.
        directions: b.
        step: :math:`\mu`; by default 1e-4 in float64, 1e-2 in float32 and 0.1 in half
            precision, for the least precise of x and h.
            ``info.ok`` is False if ``step > 0.3 * max(1, rms(x))``,
            where ``rms`` is the root mean square.
        central: whether to use :math:`(h(x + \mu v) - h(x - \mu v)) / 2 \mu`. The bias
            is then of order :math:`\mu^2`, not :math:`\mu`.
        law: distribution of the directions. Central differences along
            ``directions.gaussian`` are evolution strategies with antithetic sampling.
        chunk: maximum number of directions evaluated in parallel.

    Returns:
        A stateless estimator; ``info.variance`` does not include the bias.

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
    chunk = sampling.chunk_size(directions, chunk)
    calls = solve_calls(inner, 1 + (2 if central else 1) * directions)

    @_precision.highest
    def estimate(key, x, y, state, batch):
        x, start = _common.prepare(problem, x, y, batch)
        h = objective(problem, _host.traceable(inner, key, x, start, batch))
        value, y = h(key, x, start, batch)
        mu = _default_step((x, value)) if step is None else step

        def along(v):
            v = _trees.unravel(v, x)

            def moved(by):
                at = jax.tree.map(lambda a, d: a + _trees.times(by, d), x, v)
                return h(key, at, start, batch)[0]

            if central:
                return (moved(mu) - moved(-mu)) / (2 * mu)
            return (moved(mu) - value) / mu

        def slopes(v, own):
            return jax.vmap(along)(v), (), (), own

        draw = sampling.drawn(law, sampling.direction_key(key), x, directions)
        swept = sampling.sweep(slopes, x, draw, directions, chunk)
        hypergrad = _trees.unravel(swept.total / directions, x)
        variance = sampling.sample_variance(law, swept)
        w, root = swept.coefficients, _trees.size(x) ** 0.5  # the length of a direction
        size = value * root * w.size**0.5
        error = _common.rounding(x, mu * root, size, w)
        ok = ~_trees.far(mu * root, x, root)
        info = {"ok": ok, "variance": variance, "error": error}
        return _common.finish(hypergrad, (start, y), value, calls, state, **info)

    return Hypergradient(_common.no_state, estimate, calls)


def _default_step(tree: Tree) -> float:
    """Return a step far above the rounding error of the least precise leaf."""
    eps = _trees.eps(tree)
    return 1e-4 if eps < 1e-10 else 1e-2 if eps < 1e-5 else 0.1
