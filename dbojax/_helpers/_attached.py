"""Descriptions that functions carry, and that a wrapper of them must not inherit.

Real clients run the description of a step, not the step. ``functools.wraps`` copies
attributes, so the clients would silently run without what the wrapper adds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax

_JITTED = type(jax.jit(abs))


def attach(name: str, description: Any, *functions: Callable) -> None:
    """Describe some functions together, e.g. ``init`` and ``step``."""
    for function in functions:
        vars(function)[name] = description


def attached(name: str, argument: str, *functions: Any) -> Any:
    """Return the description of some functions; None if none of them has one.

    Raises:
        ValueError: if one of them was wrapped or replaced afterward.
    """
    found = [getattr(function, name, None) for function in functions]
    if all(description is None for description in found):
        return None
    replaced = any(description is not found[0] for description in found)
    if replaced or any(_inherits(function, name) for function in functions):
        raise ValueError(
            f"A function of {argument} was wrapped or replaced, and real clients would "
            "run without this change. Make it part of an optax transform that you "
            "pass, e.g. as the step size."
        )
    return found[0]


def own(name: str, function: Any) -> Any:
    """Return the description of a function; None if it has only inherited one."""
    description = getattr(function, name, None)
    # `jax.jit` may have options, e.g. shardings, that fit one form of the arguments.
    if description is None or isinstance(function, _JITTED):
        return None
    return None if _inherits(function, name) else description


def _inherits(function: Any, name: str) -> bool:
    inner = getattr(function, "__wrapped__", None)
    if getattr(inner, name, None) is not getattr(function, name):
        return False
    # `jax.jit` and `Algorithm.with_solution` do not change the results.
    same = isinstance(function, _JITTED) or getattr(function, "copy_of", None) is inner
    return not same or _inherits(inner, name)
