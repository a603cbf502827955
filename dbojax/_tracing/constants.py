"""The constants of a traced step, without those of the objectives."""

from collections import Counter
from collections.abc import Callable, Iterator
from numbers import Real
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Jaxpr, JaxprEqn, Literal, jaxprs_in_params

from dbojax._helpers import _trees
from dbojax._tracing.fingerprint import as_number

_MARK = "dbojax argument "


def as_input(name: str, value: Any) -> jax.Array:
    """Return a method's numeric argument so that another value compiles nothing.

    Call this inside the step. A scalar would become a part of the program, whereas an
    array with an axis is read from elsewhere.
    """
    array = value[None] if isinstance(value, jax.Array) else np.full(1, value, float)
    return jnp.asarray(checkpoint_name(array, _MARK + name), float)[0]


def editable(name: str, value: Any) -> Any:
    """Return a number `as_input`, and an array or a schedule unchanged.

    A Python number stays weakly typed, so it does not widen half precision.
    """
    if issubclass(type(value), Real | np.ndarray) and not np.ndim(value):
        is_typed = jnp.issubdtype(getattr(value, "dtype", int), jnp.floating)
        like = value if is_typed else 0.0
        return jax.lax.full_like(like, as_input(name, value))
    return value


def with_rate(make: Callable[[Any], Any], rate: Any) -> Any:
    """Return the optax transform ``make(rate)``, whose updates read it as an input."""

    def update(updates: Any, state: Any, params: Any = None, **extra: Any) -> Any:
        given = make(editable("step size", rate))
        return given.update(updates, state, params, **extra)

    return make(rate)._replace(update=update)


def arguments(program: Jaxpr, arrays: list) -> dict[str, list[float]]:
    """Return the values that went through `as_input`, by name, in their order."""
    found: dict[str, list[float]] = {}
    for number, _, equation in _all_uses(program, arrays):
        if (name := str(equation.params.get("name"))).startswith(_MARK):
            found.setdefault(name.removeprefix(_MARK), []).append(number)
    return {name: a if len(set(a)) > 1 else a[:1] for name, a in found.items()}


def counted(program: Jaxpr, arrays: list) -> tuple[Counter[float], Counter[float]]:
    """Count the uses of all constants, and of those that no differentiated code reads.

    The latter are a method's settings. What an objective closes over may be data. An
    array counts as one number; those on the devices of several processes are left out.
    """
    uses = [use[:2] for use in _all_uses(program, arrays)]
    hidden = {number for number, differentiated in uses if differentiated}
    return Counter(a for a, _ in uses), Counter(a for a, _ in uses if a not in hidden)


def _all_uses(program: Jaxpr, arrays: list) -> Iterator[tuple[float, bool, JaxprEqn]]:
    known = dict(zip(program.all_invars, map(_number, arrays), strict=False))
    return _uses(program, known, differentiated=False)


def _uses(
    program: Jaxpr, known: dict[Any, float | None], differentiated: bool
) -> Iterator[tuple[float, bool, JaxprEqn]]:
    for equation in program.eqns:
        inside = differentiated or "jvp(" in str(equation.source_info.name_stack)
        inputs = [
            _number(atom.val) if isinstance(atom, Literal) else known.get(atom)
            for atom in equation.invars
        ]
        parts = list(jaxprs_in_params(equation.params))
        for part in parts:  # calls, loops and branches pass on their last inputs
            given = zip(part.invars[::-1], inputs[::-1], strict=False)
            yield from _uses(part, dict(given), inside)
        own = [_number(equation.params.get(name)) for name in ("length", "perm")]
        for number in own if parts else own + inputs:
            if number is not None:
                yield number, inside, equation


def _number(value: Any) -> float | None:
    is_local = getattr(value, "is_fully_addressable", True)
    if value is None or not is_local or _trees.is_key(value):
        return None
    values = np.asarray(value)
    if not values.dtype.itemsize:  # the tangents of integers
        return None
    values = np.nan_to_num(np.real(values).astype(float).ravel(), posinf=0, neginf=0)
    return as_number(values[:1] if (values == values[:1]).all() else values)
