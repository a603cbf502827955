"""The Python functions that an executable calls, as by ``jax.pure_callback``."""

import functools
import itertools
import types
from collections.abc import Callable
from typing import Any

from jax.extend.core import Jaxpr, JaxprEqn

from dbojax._tracing import jaxprs

PARAMETER = "callback"  # of their equations


def identity(value: Any) -> Any:
    """Return a value that is equal only for callbacks that reach the same objects.

    Equal contents are not enough: two empty lists are different logs.
    """
    if type(value).__module__.startswith("jax."):  # a wrapper that flattens
        value = getattr(value, "callback_func", value)
    if type(value) is functools.partial:
        value = value.func, value.args, *value.keywords.items()
    if type(value) is tuple:
        return tuple(map(identity, value))
    if type(value) in (int, float, str):
        return repr(value)
    if isinstance(value, types.MethodType | types.BuiltinMethodType):
        return value  # a new object at each access, which compares its owner by `is`
    return id(value), value  # holding it keeps the id unique


def of(program: Jaxpr) -> list[Callable]:
    """Return the callbacks of a program, in order."""
    parameters = (equation.params for equation in jaxprs.equations(program))
    return [each[PARAMETER] for each in parameters if PARAMETER in each]


def hide_results(program: Jaxpr) -> bool:
    """Return whether callbacks compute a part of a program."""
    names = {equation.primitive.name for equation in jaxprs.equations(program)}
    return bool(names & {"pure_callback", "buffer_callback"})


def can_repeat(program: Jaxpr) -> bool:
    """Return whether a program has no effects once its callbacks are `muted`."""
    return not jaxprs.contains(program, "io_callback")


def muted(program: Jaxpr) -> list[Callable]:
    """Return the callbacks of a program, of which those that log do nothing."""
    return [
        (lambda *_: ()) if each.primitive.name == "debug_callback" else callback
        for each in jaxprs.equations(program)
        if (callback := each.params.get(PARAMETER))
    ]


def redirected(program: Jaxpr, targets: list[Callable]) -> Jaxpr:
    """Return a program whose callback i is whatever ``targets[i]`` is at that time."""
    numbers = itertools.count()

    def of_equation(equation: JaxprEqn) -> JaxprEqn:
        params = {name: of_part(value) for name, value in equation.params.items()}
        if PARAMETER in params:
            i = next(numbers)
            params[PARAMETER] = lambda *args: targets[i](*args)
        return equation.replace(params=params)

    def of_part(value: Any) -> Any:
        if isinstance(value, Jaxpr) and of(value):
            return value.replace(eqns=list(map(of_equation, value.eqns)))
        if isinstance(value, tuple) and any(isinstance(a, Jaxpr) for a in value):
            return getattr(value, "_make", tuple)(map(of_part, value))
        return value

    return of_part(program)
