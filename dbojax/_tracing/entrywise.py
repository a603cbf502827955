"""Whether a traced function computes each entry from the same entry of its inputs."""

from collections.abc import Hashable, Sequence
from typing import Any

from jax.extend.core import Jaxpr, JaxprEqn, Literal, jaxprs_in_params

# An operation that is missing here only makes the answer "no".
_ENTRYWISE = {
    *("add", "add_any", "sub", "mul", "div", "neg", "abs", "sign", "min", "max"),
    *("square", "sqrt", "rsqrt", "pow", "integer_pow", "exp", "log", "tanh", "atan2"),
    *("eq", "ne", "lt", "le", "gt", "ge", "and", "or", "not", "is_finite", "select_n"),
    *("clamp", "convert_element_type", "copy", "jit", "custom_jvp_call"),
}


NORM = "norm"  # the label of a value that depends on labeled arrays only by their norms


def labels_of(
    program: Jaxpr, inputs: Sequence[Hashable], normed: int = 0
) -> list[Hashable] | None:
    """Return the labels of the results; None unless labels meet only entry by entry.

    Args:
        program: the traced function.
        inputs: a label for each argument; None for one that may be read in any way.
        normed: the first so many arguments may also be read as a sum of squares.
    """
    labels: dict[Any, Hashable] = dict(zip(program.invars, inputs, strict=True))
    powers = dict.fromkeys(program.invars[:normed], 1)

    for equation in program.eqns:
        operands = _variables(equation.invars)
        met = set(map(labels.get, operands)) - {None}
        power = powers.get(operands[0]) if operands else None
        if power == 1 and _is_square(equation):
            powers[equation.outvars[0]] = 2
        elif power == 2 and _is_affine(equation, list(map(labels.get, operands))):
            powers[equation.outvars[0]] = power
        if power == 2 and _is_total(equation):
            met = {NORM}
        elif met - {NORM}:
            met -= {NORM}
            if len(met) > 1 or not _keeps_places(equation):
                return None
        if met:
            labels.update(dict.fromkeys(equation.outvars, met.pop()))
    return [None if isinstance(a, Literal) else labels.get(a) for a in program.outvars]


def read_by(program: Jaxpr, results: slice) -> list[bool]:
    """Return for each argument whether some of the results may depend on it."""
    read = set(_variables(program.outvars[results]))
    for equation in reversed(program.eqns):
        if not read.isdisjoint(equation.outvars):
            read.update(_variables(equation.invars))
    return [variable in read for variable in program.invars]


def _variables(atoms: Sequence[Any]) -> list[Any]:
    return [atom for atom in atoms if not isinstance(atom, Literal)]


def _is_square(equation: JaxprEqn) -> bool:
    name = equation.primitive.name
    if name == "mul":
        return equation.invars[0] is equation.invars[1]
    return name == "square" or (name == "integer_pow" and equation.params["y"] == 2)


def _is_affine(equation: JaxprEqn, labels: list[Hashable]) -> bool:
    """Recognize what a norm does to squares: it adds imaginary parts, and widens."""
    if equation.primitive.name == "add":
        return labels[1:] == [None]
    is_cast = equation.primitive.name == "convert_element_type"
    return is_cast and equation.params["new_dtype"] in ("float32", "float64")


def _is_total(equation: JaxprEqn) -> bool:
    is_sum = equation.primitive.name == "reduce_sum"
    return is_sum and getattr(equation.outvars[0].aval, "shape", None) == ()


def _keeps_places(equation: JaxprEqn) -> bool:
    if equation.primitive.name == "broadcast_in_dim":
        return getattr(equation.invars[0].aval, "shape", None) == ()
    inner = (each for part in jaxprs_in_params(equation.params) for each in part.eqns)
    return equation.primitive.name in _ENTRYWISE and all(map(_keeps_places, inner))
