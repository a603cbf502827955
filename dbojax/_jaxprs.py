"""Search and compute the equations of a traced function."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Literal, jaxprs_in_params


def contains(program: Jaxpr, name: str) -> bool:
    """Return whether a program has an operation whose name starts like this."""
    return any(
        equation.primitive.name.startswith(name)
        or any(contains(part, name) for part in jaxprs_in_params(equation.params))
        for equation in program.eqns
    )


def evaluate(
    compute: Callable[[JaxprEqn, list], list], program: ClosedJaxpr, *args: Any
) -> list:
    """Return the results of a program, with ``compute`` in place of :func:`bind`."""
    jaxpr = program.jaxpr
    given = [*jaxpr.constvars, *jaxpr.invars]
    values: dict[Any, Any] = dict(zip(given, [*program.consts, *args], strict=True))

    def read(atom):
        return atom.val if isinstance(atom, Literal) else values[atom]

    for equation in jaxpr.eqns:
        results = compute(equation, [*map(read, equation.invars)])
        values.update(zip(equation.outvars, results, strict=True))
    return [*map(read, jaxpr.outvars)]


def bind(equation: JaxprEqn, inputs: list) -> list:
    """Return the results of one equation."""
    primitive = equation.primitive
    parameters = primitive.get_bind_params(equation.params)
    with equation.ctx.manager:
        results = primitive.bind(*inputs, **parameters)
    return results if primitive.multiple_results else [results]
