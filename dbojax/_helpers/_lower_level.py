"""The lower level that a method solves, on which `dbo.minimize` judges its result."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from dbojax._helpers._traits import declare, declared
from dbojax.base import Algorithm, Oracle, Problem, Tree


class LowerLevel(NamedTuple):
    """By default, one y minimizes the mean of g over the nodes."""

    # A stacked y -> whether each node has its own y.
    personal: Callable[[Tree], bool] = lambda y: False
    # (key, x, y, batch) -> y after the inner solver of one node, if there is one.
    inner: Callable[..., Tree] | None = None
    other: str = ""  # what the method does, if it does not solve the given problem
    rounds: int = 1  # of a step, each of which needs a minibatch of its own
    problem: Problem | None = None  # with which `run` finds a node with broken data
    counted: bool = True  # whether the `calls` of a step include those of its solver
    bounds: Tree = None  # `(low, high)`, within which the method keeps x


def solving(
    method: Algorithm, level: LowerLevel, problem: Problem | None = None
) -> Algorithm:
    """Attach the lower level to a method. A wrapper keeps it with either function."""
    declare(*method, lower_level=level._replace(problem=problem))
    return method


def lower_level(part: Algorithm | Oracle) -> LowerLevel:
    """Return the lower level of a method; an oracle knows only its inner solver."""
    step = part.directions if isinstance(part, Oracle) else part.step
    of_init, of_step = (declared(f).lower_level for f in (part.init, step))
    return of_step or of_init or LowerLevel()
