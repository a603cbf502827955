"""First-order hypergradient estimators, which need no Hessian-vector products."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import oracles
from dbojax._helpers import _check, _precision, _printing, _trees
from dbojax._tracing import rules
from dbojax._tracing.constants import editable
from dbojax.base import Calls, Hypergradient, InnerBatches, Problem, Tree
from dbojax.hypergradients import _common
from dbojax.hypergradients.inner import levels, schedule


@_printing.as_call
def darts(
    problem: Problem, step_size: float | jax.Array, epsilon: float = 0.01
) -> Hypergradient:
    r"""DARTS: differentiate one descent step with a finite-difference Hessian.

    With :math:`y' = y - \xi \nabla_y g(x, y)`, :math:`v = \nabla_y f(x, y')` and
    :math:`\varepsilon = \epsilon / |v|`,

    .. math::
        \nabla_x f(x, y') - \xi \,
        \frac{\nabla_x g(x, y + \varepsilon v) - \nabla_x g(x, y - \varepsilon v)}
        {2 \varepsilon}

    The error relative to reverse mode through that step is :math:`O(\epsilon^2)`, and
    zero where g is quadratic in y. The estimator returns y'.

    Args:
        problem: the two objectives.
        step_size: the inner step size xi.
        epsilon: norm of the perturbation of y; use at least 0.01 in float32.
            ``info.error`` estimates the relative rounding error, for the coarsest dtype
            in which g computes with y. ``info.ok`` is False if that is above 0.1, or if
            ``epsilon > 0.3 * max(1, norm(y))``.

    Examples:
        >>> p = dbo.Problem(lambda x, y, b: (y - 1) ** 2 / 2,
        ...                 lambda x, y, b: (y - x) ** 2 / 2)
        >>> args = jax.random.key(0), jnp.array(2.0), jnp.array(1.0), (), None
        >>> g, y, _, _ = darts(p, 0.5).estimate(*args)
        >>> round(float(g), 6), float(y)
        (0.25, 1.5)

    References:
        Liu, Simonyan and Yang (2019), arXiv:1806.09055, equations 7 and 8.
    """
    _check.positive(step_size, "step_size")
    calls = Calls(gradients=5, solves=1)

    def estimate(key, x, y, state, batch):
        del key
        x, start = _common.prepare(problem, x, y, batch)
        upper, samples = levels(batch)
        rate = editable("step size", step_size)
        g_y = jax.grad(problem.lower, 1)(x, start, samples)
        y = jax.tree.map(lambda a, d: a - _trees.times(rate, d), start, g_y)
        value, (f_x, v) = jax.value_and_grad(problem.upper, (0, 1))(x, y, upper)
        length = _trees.norm(v)
        scale = epsilon / jnp.where(length > 0, length, 1)  # for v = 0 no step at all

        @_precision.highest
        def g_x(sign):
            at = jax.tree.map(lambda a, d: a + _trees.times(sign * scale, d), start, v)
            return jax.grad(problem.lower)(x, at, samples)

        weight = rate * length / (2 * epsilon)
        ahead = g_x(1)
        cross = jax.tree.map(jnp.subtract, ahead, g_x(-1))
        hypergrad = jax.tree.map(lambda f, d: f - _trees.times(weight, d), f_x, cross)
        size = rate * length / 2 * _trees.norm(ahead)
        eps = rules.coarsest(lambda y: problem.lower(x, y, samples), start)
        error = _common.rounding(eps, start, epsilon, size, hypergrad)
        info = {"ok": ~_trees.far(epsilon, start), "error": error}
        return _common.finish(hypergrad, (start, y), value, calls, state, **info)

    return Hypergradient(_common.no_state, estimate, calls, batches=1)


class _State(NamedTuple):
    z: Tree  # the plain lower variable, like y
    penalised: optax.OptState  # of y
    plain: optax.OptState  # of z


@_printing.as_call
def penalty(
    problem: Problem,
    weight: float | jax.Array,
    optimizer: optax.GradientTransformation,
    steps: int,
) -> Hypergradient:
    r"""Fully first-order hypergradient from a penalized problem; biased.

    .. math::
        y \approx \arg\min_y \tfrac1\lambda f(x, y) + g(x, y), \quad
        z \approx \arg\min_z g(x, z), \\
        \nabla_x f(x, y) + \lambda\, (\nabla_x g(x, y) - \nabla_x g(x, z))

    The bias is :math:`O(1/\lambda)` once both have converged. Errors of y and z are
    multiplied by :math:`\lambda`.

    Args:
        problem: the two objectives.
        weight: the penalty lambda > 0; use float64 above 1000.
        optimizer: updates y and z; both optimizer states persist between estimates.
        steps: number of updates of y and z per estimate.

    Returns:
        An estimator that returns the penalized y. Its state holds z, which starts at y.
        ``info.error`` estimates the bias and the rounding error, and ``info.distance``
        the relative error of y - z. ``InnerBatches`` give each step its own samples.

    Examples:
        >>> p = dbo.Problem(lambda x, y, b: (y - 1) ** 2 / 2,
        ...                 lambda x, y, b: (y - x) ** 2 / 2)
        >>> hyper = penalty(p, 9.0, optax.sgd(0.5), steps=60)
        >>> x, y = jnp.array(2.0), jnp.array(0.0)
        >>> g, *_ = hyper.estimate(jax.random.key(0), x, y, hyper.init(x, y), None)
        >>> round(float(g), 6)  # 1 without the penalty's bias
        0.9

    References:
        Kwon, Kwon, Wright and Nowak (2023), arXiv:2301.10945, F2SA; Chen, Ma and Zhang
        (2023), arXiv:2306.14853, F2BA. Here y moves along the penalized gradient
        divided by lambda, so that y and z can share a step size.
    """
    oracle = oracles.penalty(problem, weight)
    calls = Calls(gradients=3 * steps + 5, solves=1)

    def init(x, y):
        del x
        # A copy, because a state may be donated.
        y = jax.tree.map(lambda a: jnp.array(a, copy=True), y)
        return _State(y, optimizer.init(y), optimizer.init(y))

    def estimate(key, x, y, state, batch):
        x, start = _common.prepare(problem, x, y, batch)
        _common.check_state(state, init, x, start)

        def descend(carry, scheduled):
            y, (z, penalised, plain) = carry
            own = batch if scheduled[1] is None else scheduled[1]
            (_, d_y, d_z), _ = oracle.directions(key, x, y, z, (), own)
            d_y, penalised = optimizer.update(d_y, penalised, y)
            d_z, plain = optimizer.update(d_z, plain, z)
            y, z = optax.apply_updates(y, d_y), optax.apply_updates(z, d_z)
            return (y, _State(z, penalised, plain)), None

        own = schedule(batch, 0, steps)
        (y, moved), _ = jax.lax.scan(descend, (start, state), own)
        outer = batch.outer if isinstance(batch, InnerBatches) else batch
        (hypergrad, d_y, d_z), _ = oracle.directions(key, x, y, moved.z, (), outer)
        upper = _precision.highest(jax.value_and_grad(problem.upper, 1))
        value, f_y = upper(x, y, levels(batch)[0])
        # H (y - z) = d_y - d_z - f_y / weight, where the first two should be zero.
        rest = jax.tree.map(jnp.subtract, d_y, d_z)
        given = editable("penalty", weight)
        far = given * _trees.norm(rest) / _trees.norm(f_y)
        # Rounding may ruin y - z, which is about f_y / weight, and the difference of
        # the gradients there.
        samples = levels(batch)[1]
        size, g_x = _trees.norm(f_y), jax.grad(problem.lower)(x, y, samples)
        eps = rules.coarsest(lambda y: problem.lower(x, y, samples), y)
        error = _common.rounding(
            eps, y, size / given, size * _trees.norm(g_x), hypergrad
        )
        # The penalty moves y away from z, which changes grad_y f. This change is the
        # bias.
        _, plain_y = upper(x, moved.z, levels(batch)[0])
        bias = _trees.norm(jax.tree.map(jnp.subtract, f_y, plain_y)) / size
        error = jnp.where(size > 0, error + bias, 0)
        # Check the moments, too: if they overflow, Adam stops at a finite y.
        ok = _trees.finite((moved, y, hypergrad))
        state = jax.tree.map(lambda a, b: jnp.where(ok, a, b), moved, state)
        return _common.finish(
            hypergrad, (start, y), value, calls, state, ok, distance=far, error=error
        )

    return Hypergradient(init, estimate, calls, batches=steps)
