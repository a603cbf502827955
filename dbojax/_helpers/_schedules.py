"""The counts that optax's schedules read."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from dbojax.base import State


def caught_up(state: State, count: Any, is_behind: Any = True) -> State:
    """Set the schedules of a worker that has missed steps to the common count.

    Other counts stay, such as that of Adam's bias correction. So do the schedules in
    ``optax.MultiSteps``, which do not count steps.
    """
    # optax does not export the type with which `inject_hyperparams` counts.
    injected = type(jax.eval_shape(optax.schedules.WrappedSchedule(jnp.sqrt).init))
    counting = optax.ScaleByScheduleState, injected

    def is_leaf(part: Any) -> bool:
        return isinstance(part, (*counting, optax.MultiStepsState))

    def of_part(part: Any) -> Any:
        if type(part) not in counting:
            return part
        new = jnp.where(is_behind, count, part.count)
        return part._replace(count=new.astype(part.count.dtype))

    return jax.tree.map(of_part, state, is_leaf=is_leaf)
