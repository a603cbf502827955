"""Checks of learning rates and decays, and transforms that tolerate lost steps."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer

from dbojax import _joined
from dbojax._helpers import _check, _trees
from dbojax._helpers._memory import is_large, settled
from dbojax._tracing.constants import with_rate
from dbojax._transforms.absences import HALVINGS, PATIENCE, unless_empty
from dbojax.base import State


def positive_rate(learning_rate: optax.ScalarOrSchedule) -> optax.ScalarOrSchedule:
    """Check that a learning rate is positive, and return it.

    A schedule is checked in each step: NaN replaces negative values.
    """
    if not _is_zero_array(learning_rate):
        _check.positive(learning_rate, "learning_rate")
    if not callable(learning_rate):
        return learning_rate

    def schedule(count):
        rate = jnp.asarray(learning_rate(count))
        return jnp.where(rate < 0, jnp.nan, rate)

    return schedule


def scale_by_rate(rate: optax.ScalarOrSchedule) -> optax.GradientTransformation:
    """Return ``optax.scale_by_learning_rate``; another number compiles nothing."""
    return with_rate(optax.scale_by_learning_rate, positive_rate(rate))


def _is_zero_array(value):
    """Return whether a value is zero, as `optax.inject_hyperparams` may pass it."""
    known = isinstance(value, jax.Array) and not isinstance(value, Tracer)
    return known and not np.any(value)


def check_decays(eps: float | jax.Array = 1.0, **decays: float | jax.Array) -> None:
    """Check that decays of moving averages are in [0, 1), and that ``eps > 0``."""
    _check.positive(eps, "eps")
    for name, decay in decays.items():
        _check.positive(1 - decay, f"1 - {name}", 1)


def guarded(*transforms: optax.GradientTransformation) -> optax.GradientTransformation:
    """Chain transforms that follow an exchange.

    Steps without workers are ignored, and up to ten in a row whose mean update is not
    finite. Inside ``pmap`` or ``shard_map`` the limit is `HALVINGS`, since a loss
    scaler undoes the count only on its own device.

    If a moment overflows, the updates are NaN from then on: divided by an infinite
    moment they would be zero, and nobody would see why the training stalls.
    """
    chain = optax.chain(*transforms)

    def update(updates, state, params=None, **extra) -> Any:
        out, state = chain.update(updates, state, params, **extra)
        finite = _trees.finite(state)
        out = jax.tree.map(lambda a: jnp.where(finite, a, jnp.nan), out)
        # A learning rate that is an array would promote half precision.
        return optax.tree.cast_like(out, updates), state

    inner = optax.GradientTransformationExtraArgs(chain.init, update)

    def if_anyone(updates, state, params=None, **extra) -> Any:
        is_mapped = jax.sharding.get_abstract_mesh().manual_axes
        guard = optax.apply_if_finite(inner, HALVINGS if is_mapped else PATIENCE)
        taken = guard.update(updates, state, params, **extra)
        rest = optax.tree.zeros_like(taken[0]), state
        return unless_empty(extra.get("mask"), taken, rest)

    init = optax.apply_if_finite(inner, PATIENCE).init
    return optax.GradientTransformationExtraArgs(init, if_anyone)


def tolerant(
    optimizer: optax.GradientTransformation,
) -> optax.GradientTransformationExtraArgs:
    """Keep the state if no worker is present; return NaN if a moment overflows."""
    optimizer = _joined.transform(optimizer)

    def update(updates, state, params=None, **extra) -> Any:
        updates, state = settled(updates, (updates, state), fusible=True)
        steps, new = optimizer.update(updates, state, params, **extra)
        sound = _stays_finite(state, new, _joined.is_joined(updates))
        steps = jax.tree.map(lambda a: jnp.where(sound, a, jnp.nan), steps)
        present = _trees.finite(updates)
        select = optax.tree.where if is_large(updates) else _trees.select
        steps, new, state = settled(steps, (steps, new, state), fusible=True)
        new = select(present, new, state)
        return settled(steps, (optax.tree.cast_like(steps, updates), new), fusible=True)

    return optax.GradientTransformationExtraArgs(optimizer.init, update)


def _stays_finite(before: State, after: State, joins: bool) -> jax.Array:
    """Return `_trees.stays_finite`; it joins the old state only after an overflow."""
    flat = _joined.join(after, large=True) if joins else after
    if not _joined.is_joined(flat):
        return _trees.stays_finite(before, after)
    return jax.lax.cond(
        _trees.finite(flat),
        lambda: jnp.array(True),
        lambda: _trees.stays_finite(_joined.like(flat, before), flat),
    )
