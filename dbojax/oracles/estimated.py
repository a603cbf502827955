"""An oracle from an estimator of each node's own hypergradient."""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from dbojax import _joined
from dbojax._helpers import _printing, _trees
from dbojax._helpers._lower_level import LowerLevel
from dbojax._helpers._traits import declare
from dbojax.base import (
    Calls,
    Hypergradient,
    Oracle,
    State,
)


class Estimated(NamedTuple):
    """State of an oracle that estimates hypergradients."""

    state: State  # of the estimator
    ok: jax.Array  # `info.ok` of the last estimate, as 0 or 1
    error: jax.Array  # its `info.error`, at most 1; if unknown, 0 if `ok`, else 1
    distance: jax.Array  # its `info.distance`; 0 if unknown

    @classmethod
    def within(cls, memory: State) -> Estimated | None:
        """Return the part of this type in any oracle's memory, or None."""
        parts = jax.tree.leaves(memory, is_leaf=lambda part: isinstance(part, cls))
        return next((part for part in parts if isinstance(part, cls)), None)


@_printing.as_call
def from_hypergradient(hyper: Hypergradient) -> Oracle:
    r"""Return directions from an estimator of each node's own hypergradient.

    With :math:`h_i(x) = f_i(x, y_{T,i}(x))`, where :math:`y_{T,i}` is the result of the
    inner solver at node i,

    .. math::
        d_x = \widehat\nabla h_i(x_i), \quad d_y = y_i - y_{T,i}(x_i), \quad d_z = 0

    A step of size 1 along :math:`-d_y` moves y to the result of the inner solver. Every
    node solves a lower level of its own. Problems whose nodes share one lower solution
    are not supported; use :func:`soba` or :func:`penalty`.

    Args:
        hyper: an estimator, e.g. ``dbo.hypergradients.cg(problem, inner=inner)``.

    Returns:
        An oracle whose z is an unused scalar. If an estimate is not finite, x does not
        move. ``metrics.ok`` is the fraction of nodes whose estimate is finite and has a
        small error.

    Examples:
        >>> p = dbo.Problem(lambda x, y, b: y**2 / 2, lambda x, y, b: (y - 3 * x) ** 2)
        >>> hyper = dbo.hypergradients.forward(p, lambda key, x, y, batch: 3 * x)
        >>> x, y, z = jnp.array(2.0), jnp.array(0.0), jnp.array(0.0)
        >>> oracle = from_hypergradient(hyper)
        >>> (d_x, d_y, _), _ = oracle.directions(
        ...     jax.random.key(0), x, y, z, oracle.init(x, y)[1], None)
        >>> float(d_x), float(y - d_y)
        (18.0, 6.0)
    """

    def init(x, y):
        zero = jnp.zeros(())
        return zero, Estimated(hyper.init(x, y), jnp.ones(()), zero, zero)

    def directions(key, x, y, z, memory, batch):
        d_x, new_y, state, info = hyper.estimate(key, x, y, memory.state, batch)
        error = 1.0 - info.ok if info.error is None else jnp.minimum(info.error, 1)
        distance = 0.0 if info.distance is None else info.distance
        distance = jnp.where(jnp.isfinite(distance), distance, 0)
        dtype = jnp.result_type(memory.ok)  # float64 may have been enabled since `init`
        quality = [jnp.asarray(value, dtype) for value in (info.ok, error, distance)]
        d_y = _trees.difference(y, new_y)
        return (d_x, d_y, jnp.zeros_like(z)), Estimated(state, *quality)

    def inner(key, x, y, batch):
        return hyper.estimate(key, x, y, hyper.init(x, y), batch)[1]

    level = LowerLevel(inner=inner, rounds=hyper.batches or 1)
    declare(init, directions, lower_level=level)
    made = Oracle(init, directions, (hyper.calls, Calls(), Calls()))
    return _joined.marked(made, hyper)
