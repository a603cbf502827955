"""The constants of a traced step, without those of the objectives."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import numpy as np
from jax.extend.core import Jaxpr, Literal, jaxprs_in_params

from dbojax._helpers import _trees
from dbojax._tracing.fingerprint import as_number


def counted(program: Jaxpr, arrays: list) -> tuple[Counter[float], Counter[float]]:
    """Count the uses of all constants, and of those that no differentiated code reads.

    The latter are a method's settings. What an objective closes over may be data. An
    array counts as one number; those on the devices of several processes are left out.
    """
    known = dict(zip(program.constvars, map(_number, arrays), strict=False))
    uses = list(_uses(program, known, differentiated=False))
    hidden = {number for number, differentiated in uses if differentiated}
    return Counter(a for a, _ in uses), Counter(a for a, _ in uses if a not in hidden)


def _uses(
    program: Jaxpr, known: dict[Any, float | None], differentiated: bool
) -> Iterator[tuple[float, bool]]:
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
                yield number, inside


def _number(value: Any) -> float | None:
    is_local = getattr(value, "is_fully_addressable", True)
    if value is None or not is_local or _trees.is_key(value):
        return None
    values = np.asarray(value)
    if not values.dtype.itemsize:  # the tangents of integers
        return None
    values = np.nan_to_num(np.real(values).astype(float).ravel(), posinf=0, neginf=0)
    return as_number(values[:1] if (values == values[:1]).all() else values)
