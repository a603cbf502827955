"""The check that a state belongs to a "+" form."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import UnionType
from typing import Any

from dbojax._helpers import _check
from dbojax._helpers._traits import declare
from dbojax.base import Algorithm, State


def checked(init: Callable, state: State, memory: type | UnionType) -> State:
    """Return a state whose ``memory`` has this type, or raise a ``ValueError``."""
    if isinstance(getattr(state, "memory", None), memory):
        return state
    # A pickle does not hold its method, so one of 0.4 brings its upgrade along.
    strategy = getattr(state, "strategies", {}).get("x")
    old: Any = getattr(strategy, "optimizer", None)
    message = "`state` is of another method. Write `method.init(x, y)`."
    _check.that(hasattr(old, "upgrade"), message)
    return old.upgrade(state, init)


def checking(init: Callable, step: Callable, memory: type | UnionType) -> Algorithm:
    """Return a method whose state ``run`` checks before it scans the steps."""
    declare(step, upgraded=functools.partial(checked, init, memory=memory))
    return Algorithm(init, step)
