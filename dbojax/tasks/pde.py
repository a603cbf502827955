"""Inverse problem: find a coefficient of an equation from 64 observations."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from dbojax.base import Problem
from dbojax.tasks.spectral import Equation, solve

FRAMES = 9  # the observations are at the inner points of a 9 x 9 grid


class Coefficient(NamedTuple):
    """An inverse problem as a bilevel one, with data and evaluation.

    x is the coefficient, a scalar; y is the solution, ``(frames + 1, points)``.
    """

    problem: Problem  # upper: mean squared misfit; lower: distance to the solution
    solver: Callable  # (key, x, y, batch) -> y, a function of x alone
    batch: jax.Array  # observations, (8, 8): times, places
    x0: jax.Array
    y0: jax.Array  # zeros
    nu: float  # the true coefficient
    solution: jax.Array  # at the true coefficient, on the finer grid
    solver_error: jax.Array  # eps_u of the solver at the true coefficient
    evaluate: Callable  # (x, y) -> {"eps_nu": ..., "eps_u": ...}


def observe(u: jax.Array) -> jax.Array:
    """Select the values at t = i / 9 and s = -1 + 2 j / 9, for i and j from 1 to 8.

    Args:
        u: ``(9 k + 1, 9 m)``, times from 0 to 1 and points in [-1, 1).

    Returns:
        ``(8, 8)``.
    """
    rows, columns = (u.shape[0] - 1) // FRAMES, u.shape[1] // FRAMES
    return u[rows:-1:rows, columns::columns]


def pde_coefficient(
    equation: Equation,
    points: int | None = None,
    steps: int | None = None,
    dealias: bool = True,
    finer: int = 2,
) -> Coefficient:
    r"""Build the search for a coefficient, given 64 values of the solution.

    .. math::
        \min_\nu \frac1{64} \sum_{i,j=1}^8 (u_\nu(t_i, s_j) - d_{ij})^2, \quad
        t_i = \tfrac i9, \; s_j = \tfrac{2j}9 - 1

    The data d are a solution at the true coefficient without noise, but with more
    points and steps than the solver has, so the solver's error limits the accuracy. JAX
    must run in float64. A TPU has no such FFT, and solves the equations in float32.

    Args:
        equation: e.g. ``spectral.burgers()``.
        points: of the solver in [-1, 1), a multiple of 18; by default that of the
            equation.
        steps: of the solver from 0 to 1, a multiple of 9; by default that of the
            equation.
        dealias: whether to remove the aliases of squares, as in ``spectral.solve``.
        finer: factor by which the data have more points and steps than the solver.

    Returns:
        A task whose ``evaluate(x, y)`` returns ``eps_nu``, the relative error of
        :math:`\nu`, and ``eps_u``, the relative error of y in :math:`\ell_2` over all
        points at the nine times after the start.

    References:
        Shen et al. (2024), arXiv:2406.14095, eq. 19, appendices E.3 and F.3. The grids
        and the definition of ``eps_u`` are our own.
    """
    points = equation.points if points is None else points
    steps = equation.steps if steps is None else steps
    if points % (2 * FRAMES) or steps % FRAMES:
        raise ValueError(
            "`points` must be a multiple of 18 and `steps` of 9, as the observations "
            f"are points of the grid; got {points} and {steps}."
        )

    def run(nu, refine=1):
        sizes = points * refine, steps * refine
        return solve(equation, nu, *sizes, frames=FRAMES, dealias=dealias)

    def solver(key, x, y, batch):
        del key, y, batch
        return run(x)

    def upper(x, y, batch):
        del x
        return jnp.mean((observe(y) - batch) ** 2)

    def lower(x, y, batch):
        del batch
        return jnp.mean((y - run(x)) ** 2) / 2

    solution = run(equation.nu, finer)[:, ::finer]

    def distance(u):
        return jnp.linalg.norm(u[1:] - solution[1:]) / jnp.linalg.norm(solution[1:])

    def evaluate(x, y):
        return {"eps_nu": jnp.abs(x / equation.nu - 1), "eps_u": distance(y)}

    return Coefficient(
        problem=Problem(upper, lower),
        solver=solver,
        batch=observe(solution),
        x0=jnp.asarray(equation.guess),
        y0=jnp.zeros_like(solution),
        nu=equation.nu,
        solution=solution,
        solver_error=distance(run(equation.nu)),
        evaluate=evaluate,
    )
