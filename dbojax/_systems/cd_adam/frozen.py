"""The leaves that an optimizer freezes, which a noisy downlink must not move."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined
from dbojax._tracing.sources import unreached
from dbojax.base import State, Tree


def without_frozen(
    optimizer: optax.GradientTransformation, steps: Tree, /, **extra: Any
) -> Tree:
    """Return the decoded steps, with zeros in the leaves that the optimizer freezes.

    A leaf is frozen if its first update is zero, and its updates read no gradient or
    parameter but those of other leaves, reduced to a number such as a global norm. All
    workers know that without a message. An optimizer whose ``init`` cannot be traced
    freezes nothing.

    Args:
        optimizer: the transform that has computed the steps.
        steps: as the workers decode them.
        extra: further arguments of the optimizer's ``update``.
    """

    def update(state: State, gradient: Tree, params: Tree) -> tuple[Tree, State]:
        return optimizer.update(gradient, state, params, **extra)

    like = jax.tree.map(
        lambda a: jax.ShapeDtypeStruct(a.shape, a.dtype), _joined.shapes(steps)
    )
    try:
        state = jax.eval_shape(optimizer.init, like)
    except jax.errors.JAXTypeError:  # it reads the values, e.g. with NumPy
        return steps
    idle = unreached(update, state, like, like)
    if not any(idle):
        return steps
    ones = jax.tree.map(jnp.ones_like, like)
    first, _ = update(optimizer.init(ones), ones, ones)
    leaves, structure = jax.tree.flatten(_joined.split(steps))
    kept = (
        jnp.where(jnp.any(own), step, 0) if is_idle else step
        for is_idle, own, step in zip(idle, jax.tree.leaves(first), leaves, strict=True)
    )
    return _joined.like(steps, structure.unflatten(kept))
