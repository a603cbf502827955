"""Classes that only pickles name; `pickles` leads them here."""

from collections import namedtuple
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax

from dbojax._compose.smoothness import Scaled
from dbojax._systems.c2dfb import step as gossip
from dbojax._systems.rabo.messages import Message
from dbojax._systems.soba import update
from dbojax._systems.step_sizes import upper
from dbojax.base import State
from dbojax.oracles._terms import LowerTerms, UpperTerms

_LowerTerms, _UpperTerms, _Scaled, _Message = LowerTerms, UpperTerms, Scaled, Message
Derived = str

# Records of functions that are gone.
Found = namedtuple("Found", "upper_step tried edge")
Smoothness = namedtuple("Smoothness", "nodes largest")
_Online = namedtuple("_Online", "age seed inner tangents")
Result = namedtuple(
    "Result",
    "x y loss history upper_step tried cost ok report optimality",
    defaults=[None],
)


class Upper(NamedTuple):
    """State of x's optimizer in 0.4."""

    adam: Any
    course: Any
    pace: Any
    start: Any
    bounds: Any
    growth: Any
    ease: Any

    def upgrade(self, state: State, init: Callable) -> State:
        """Return today's form of the state around this one, which needs its method."""
        old = dict(jax.tree.leaves_with_path(state))
        return jax.tree.map_with_path(old.get, init(state.x, state.y))


class Lower(NamedTuple):
    """State of the optimizer of y or z in 0.4."""

    mean: Any
    square: Any
    recent: Any


def _read_as(build: Callable) -> type:
    """Return a class whose pickled named tuples load as ``build(fields)``."""
    return type("Pickled", (), {"__new__": lambda _, *fields: build(fields)})


def _without_fields(new: type, *gone: int) -> type:
    return _read_as(lambda old: new(*(a for i, a in enumerate(old) if i not in gone)))


# The states of 0.5 lose the fields of restarts while they are unpickled.
Monitor = _without_fields(upper.MonitorState, 1, 5)
_Rule = _without_fields(update._RuleState, 4)
_Memory = _read_as(
    lambda old: gossip._RuleState._make([*old[:-1], optax.tree.zeros_like(old[3])])
)
