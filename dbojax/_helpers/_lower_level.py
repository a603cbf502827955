"""The lower level that a method solves, on which `dbo.minimize` judges its result."""

from collections.abc import Callable
from typing import NamedTuple

import optax

from dbojax._helpers._traits import declare, facts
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
    steps: int | None = None  # after which the learning rate of x has decayed to zero
    sample: Callable | None = None  # (key, a node's data) -> the batch that it draws


def solving(
    method: Algorithm, level: LowerLevel, problem: Problem | None = None
) -> Algorithm:
    """Attach the lower level to a method. A wrapper keeps it with either function."""
    declare(*method, lower_level=level._replace(problem=problem))
    return method


def lower_level(part: Algorithm | Oracle) -> LowerLevel:
    """Return the lower level of a method; an oracle knows only its inner solver."""
    if level := facts(part).lower_level:
        return level
    if not (isinstance(part, Oracle) and part.calls[0].solves):
        return LowerLevel()

    def inner(key: Tree, x: Tree, y: Tree, batch: Tree) -> Tree:
        # An oracle that solves for y moves it to the result in one step of size 1.
        (_, d_y, _), _ = part.directions(key, x, y, *part.init(x, y), batch)
        return optax.tree.sub(y, d_y)

    return LowerLevel(inner=inner)
