"""Step sizes and schedules as optax transforms."""

import numbers
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer

from dbojax import _joined
from dbojax._compose.settings import Step, StepSize
from dbojax._helpers import _check
from dbojax._pairings import rules as pairings
from dbojax._tracing.constants import editable, with_rate

_KINDS = (
    "A step size is a number, a schedule or an optax transform, e.g. `0.1` or "
    "`optax.adam(1e-3)`"
)
_NOT_OF_X = (
    "`lower_step` cannot be a function of x. To tune a weight decay, add the penalty "
    "`jnp.exp(x) * optax.tree.norm(y, squared=True) / 2` to g. To tune the optimizer "
    "itself, pass the function to `dbo.hypergradients.descent`, and that as `inner` to "
    "`dbo.algorithms.fg2u`."
)


def is_transform(step: Any) -> bool:
    """Return whether a step is an optax transform, and no number or schedule."""
    return hasattr(step, "init")


def as_optimizer(step: Step) -> optax.GradientTransformation:
    """Turn a step size or schedule into ``optax.sgd``; return a transform unchanged."""
    if is_transform(step):
        return _check.optimizer(step)
    step = cast(StepSize, step)
    try:
        first = step(np.int32(0)) if callable(step) else step
    except (AttributeError, IndexError, TypeError) as error:  # it expects a tree
        raise TypeError(
            f"{_KINDS}; got a function that fails for the step count 0. {_NOT_OF_X}"
        ) from error
    if not isinstance(first, numbers.Real | np.ndarray | jax.Array):
        got = f"a function that returns no number. {_NOT_OF_X}"
        raise TypeError(f"{_KINDS}; got " + (got if callable(step) else f"{step!r}."))
    if callable(step):
        sgd: Any = optax.sgd(lambda count: size_at(step, count))
    else:
        _check.positive(step, "step size")
        sgd = with_rate(
            optax.sgd, _downhill(step) if isinstance(step, Tracer) else step
        )
    # An array of step sizes broadcasts against each leaf.
    return sgd if jnp.ndim(first) else _joined.marked(pairings.Descent(*sgd))


def size_at(step: StepSize, count: Any) -> Any:
    """Return the value of a schedule after ``count`` steps, or a constant."""
    if not callable(step):
        return editable("step size", step)
    # Rounding can end a linear decay just below zero.
    size, noise = step(count), 1e-6 * jnp.maximum(step(0 * count), 1)
    return _downhill(jnp.where(size > -noise, jnp.maximum(size, 0), size))


def _downhill(size: Any) -> jax.Array:
    # A negative step size leads uphill; NaN stops the run.
    return jnp.where(size < 0, jnp.nan, size)


def as_optimizers(upper: Step, lower: Step, linear: Step | None, *rounds: int) -> list:
    """Return the transforms of x, y and z; by default z has that of y.

    If y and z are updated in several inner rounds per step, ``rounds`` are their two
    numbers of rounds. A schedule gets the number of outer steps, not of inner rounds.
    """

    def by_outer_step(step: Any, times: int) -> Any:
        return (lambda count: step(count // times)) if callable(step) else step

    step_y: Any = lower
    step_z: Any = lower if linear is None else linear
    if rounds:
        rounds_y, rounds_z = rounds
        step_y = by_outer_step(step_y, rounds_y)
        step_z = by_outer_step(step_z, rounds_z)
    return [as_optimizer(upper), as_optimizer(step_y), as_optimizer(step_z)]
