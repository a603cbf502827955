"""Whether a traced function computes each entry from the same entry of its inputs."""

from __future__ import annotations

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


def is_entrywise(
    program: Jaxpr, inputs: Sequence[Hashable], outputs: Sequence[Hashable]
) -> bool:
    """Return whether arrays meet only those of their own label, entry by entry.

    Args:
        program: the traced function.
        inputs: a label for each argument; None for one that may be read in any way.
        outputs: for each result, the only label on which it may depend.
    """
    labels: dict[Any, Hashable] = dict(zip(program.invars, inputs, strict=True))

    def found(atoms: Sequence[Any]) -> set[Hashable]:
        return {labels.get(a) for a in atoms if not isinstance(a, Literal)} - {None}

    for equation in program.eqns:
        if met := found(equation.invars):
            if len(met) > 1 or not _keeps_places(equation):
                return False
            labels.update(dict.fromkeys(equation.outvars, met.pop()))
    return len(outputs) == len(program.outvars) and all(
        found([atom]) <= {label}
        for atom, label in zip(program.outvars, outputs, strict=True)
    )


def _keeps_places(equation: JaxprEqn) -> bool:
    if equation.primitive.name == "broadcast_in_dim":
        return getattr(equation.invars[0].aval, "shape", None) == ()
    inner = (each for part in jaxprs_in_params(equation.params) for each in part.eqns)
    return equation.primitive.name in _ENTRYWISE and all(map(_keeps_places, inner))
