"""How objects print: a component as the call that made it, and a state by its shapes.

The text is for people. It omits the entries of arrays, so it must not serve as a key.
"""

import contextlib
import functools
import textwrap
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any, cast

import jax
import numpy as np
import optax
from jax.core import Tracer

from dbojax._helpers._text import for_terminal

_ITEMS = 8  # of a list or a dictionary, beyond which the rest is counted
# By the ids of a component's fields: its call, and references that keep these ids
# valid. An attribute would enter pickles, and `functools.wraps` would copy it.
_CALLS: dict[tuple[int, ...], tuple[str, list]] = {}


def as_call[F: Callable](factory: F) -> F:
    """Let the result of a factory print as the call, while no field is replaced."""

    @functools.wraps(factory)
    def described(*args: Any, **keywords: Any) -> Any:
        part = factory(*args, **keywords)
        if any(part is given for given in (*args, *keywords.values())):
            return part
        if type(part) is optax.GradientTransformationExtraArgs:
            part = Transform(*part)
        key = tuple(map(id, _fields(part)))

        def held(field: Any) -> Any:
            try:
                return weakref.ref(field, lambda _, pop=_CALLS.pop: pop(key, None))
            except TypeError:  # e.g. a number or a string
                return field

        arguments = [*map(brief, args), *_named(keywords.items())]
        _CALLS[key] = (
            _enclosed(factory.__name__, arguments),
            [*map(held, _fields(part))],
        )
        return part

    return cast(F, described)


def _fields(part: Any) -> tuple:
    """Return all fields, also of nested tuples, which take no weak reference."""
    if not isinstance(part, tuple):
        return (part,)
    own = *part, *getattr(part, "__dict__", {}).values()
    return type(part), *(each for field in own for each in _fields(field))


def brief(value: Any) -> str:
    """Describe a value by calls, names and shapes."""
    if isinstance(value, jax.Array | np.ndarray):
        if not (value.shape or isinstance(value, Tracer)):
            with contextlib.suppress(RuntimeError, TypeError):  # donated, or a key
                return str(np.asarray(value))
        return f"{value.dtype}{list(value.shape)}"
    if hasattr(value, "_fields") and isinstance(value, tuple):
        if known := _CALLS.get(tuple(map(id, _fields(value)))):
            return known[0]
        if isinstance(value, optax.GradientTransformation):
            return "<optax transform>"
        return _enclosed(
            type(value).__name__, _named(cast(Any, value)._asdict().items())
        )
    if isinstance(value, Mapping):
        pairs = (f"{key!r}: {brief(value[key])}" for key in value)
        return _enclosed("", _first(pairs, len(value)), "{}")
    if type(value) in (list, tuple):
        brackets = "[]" if isinstance(value, list) else "()"
        return _enclosed("", _first(map(brief, value), len(value)), brackets)
    if value is None or isinstance(value, str | int | float | np.generic | tuple):
        return repr(value)
    name = str(getattr(value, "__name__", type(value).__name__))
    return f"<{for_terminal(name.strip('<>'))}>"


def text(self: Any) -> str:
    """Return the ``repr`` of a component."""
    return brief(self)


def shapes(value: Any, printer: Any, cycle: bool) -> None:
    """Print a named tuple in IPython without the entries of its arrays."""
    printer.text(brief(value))


def _named(pairs: Iterable[tuple[str, Any]]) -> list[str]:
    return [f"{name}={brief(value)}" for name, value in pairs]


def _first(texts: Iterable[str], count: int) -> list[str]:
    first = [each for _, each in zip(range(_ITEMS), texts, strict=False)]
    return [*first, f"<{count - _ITEMS} more>"] if count > _ITEMS else first


def _enclosed(name: str, items: list[str], brackets: str = "()") -> str:
    """Return items in brackets, on one line if they fit."""
    inside = ", ".join(items)
    if len(name + inside) > 78 or "\n" in inside:
        inside = "\n" + textwrap.indent(",\n".join(items), "  ") + "\n"
    return name + brackets[0] + inside + brackets[1]


class Transform(optax.GradientTransformationExtraArgs):
    """An optax transform that prints as its call."""

    __repr__ = text
