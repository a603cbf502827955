"""An oracle whose settings depend on the step."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from dbojax import _joined
from dbojax._helpers import _check, _printing
from dbojax._helpers._lower_level import lower_level
from dbojax._helpers._traits import declare
from dbojax.base import Oracle, State

_NO_STEP = (
    "`scheduled` gets its step from `dbo.algorithms.compose`, so it works neither in "
    "`dbo.federated` nor on real clients. In a step of your own, use `make(t)`."
)


class _Scheduled(NamedTuple):
    """State of `scheduled`. It carries the step, which so passes any wrapper."""

    memory: State
    step: jax.Array | None = None  # set only during a call, by `at_step`


@_printing.as_call
def scheduled(make: Callable[[jax.Array], Oracle]) -> Oracle:
    """Use the oracle ``make(t)`` in step t = 0, 1, ... of a composed method.

    All phases, rounds and local steps of a step get the same t, which is
    ``state.step``. So it includes the steps that a node has missed.

    Args:
        make: ``t -> oracle``. t is a traced integer, so it can set numbers such as a
            penalty's weight, but no shape and no count of calls.

    Returns:
        An oracle for :func:`~dbojax.algorithms.compose` and the methods built on it.
        It may be wrapped. ``dbo.federated`` and real clients refuse it. If an inner
        solver defines F, :func:`~dbojax.true_scores` takes that of step 0.

    Examples:
        >>> p = dbo.tasks.quadratic(n=2, dx=3, dy=5).problem
        >>> scheduled(lambda t: dbo.oracles.penalty(p, 10.0 + t)).solution
        'z'
    """
    example = "lambda t: dbo.oracles.penalty(problem, 10.0 + t)"
    _check.function(make, "make", "t", advice=f"Write `{example}`.")
    first = make(jnp.zeros((), jnp.int32))
    _check.kind(first, Oracle, "make(0)", example)
    try:
        jax.eval_shape(lambda t: make(t).calls, jnp.zeros((), jnp.int32))
    except TypeError as error:  # which JAX raises if Python needs the value of t
        raise ValueError(
            "`make` must accept a traced step, which can change no shape or count of "
            f"calls. Use `jnp.where` in place of `if`. It raised: {error}"
        ) from error

    def init(x, y):
        z, memory = first.init(x, y)
        return z, _Scheduled(memory)

    def directions(key, x, y, z, memory, batch, **shared):
        _check.that(memory.step is not None, _NO_STEP)
        oracle = make(memory.step)
        found, inner = oracle.directions(key, x, y, z, memory.memory, batch, **shared)
        return found, memory._replace(memory=inner)

    declare(init, directions, lower_level=lower_level(first))
    return _joined.marked(first._replace(init=init, directions=directions), first)


def at_step(directions: Callable, step: jax.Array) -> Callable:
    """Return the directions of an oracle whose `scheduled` parts know the step."""

    def timed(key, x, y, z, memory, batch, **shared):
        found, memory = directions(key, x, y, z, _set(memory, step), batch, **shared)
        return found, _set(memory, None)

    return timed


def check_unscheduled(memory: State) -> None:
    """Check that the oracle of this state needs no step."""
    _check.that(not any(map(_is_ours, jax.tree.leaves(memory, _is_ours))), _NO_STEP)


def _is_ours(part: State) -> bool:
    return isinstance(part, _Scheduled)


def _set(memory: State, step: jax.Array | None) -> State:
    def of_part(part: State) -> State:
        return _Scheduled(_set(part.memory, step), step) if _is_ours(part) else part

    return jax.tree.map(of_part, memory, is_leaf=_is_ours)
