"""Find the leaves of a tree that reach each leaf of a result."""

import functools
import operator
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Literal, jaxprs_in_params

from dbojax.base import Tree

# The sources of a value are a set of bits. Bit i + 1 says that it depends on leaf i.
_ENTRIES = 1  # it depends on a leaf other than through a reduction to one number


def unreached(f: Callable, state: Tree, *others: Tree) -> list[bool]:
    """Return for each leaf of a result whether it ignores the arguments' leaves.

    It may still read other leaves than its own through a number such as their norm.

    Args:
        f: ``(state, *others) -> (result, new state)``, which is called repeatedly.
        state: the first state, through which earlier arguments can reach a result.
        others: the arguments, which are trees like the result.
    """
    program, (result, _) = jax.make_jaxpr(f, return_shape=True)(state, *others)
    count, kept = len(jax.tree.leaves(result)), len(jax.tree.leaves(state))
    if len(program.out_avals) != count + kept:
        return [False] * count
    own = [_ENTRIES | 2 << leaf for leaf in range(count)]
    before, after = None, [0] * kept
    found = []
    while after != before:
        found = _sources(program.jaxpr, after + own * len(others))
        before, after = (
            after,
            list(map(operator.or_, after, found[count:], strict=True)),
        )
    return [not sources & bits for sources, bits in zip(found, own, strict=False)]


def _union(sources: Iterable[int]) -> int:
    return functools.reduce(operator.or_, sources, 0)


def _sources(program: Jaxpr, arguments: Sequence[int]) -> list[int]:
    """Return the sources of a program's results, given those of its arguments."""
    known: dict[Any, int] = dict(zip(program.invars, arguments, strict=True))

    def read(atoms: Sequence[Any]) -> list[int]:
        return [0 if isinstance(a, Literal) else known.get(a, 0) for a in atoms]

    for equation in program.eqns:
        results = _of_equation(equation, read(equation.invars))
        known.update(zip(equation.outvars, results, strict=True))
    return read(program.outvars)


def _of_equation(equation: JaxprEqn, operands: list[int]) -> list[int]:
    if equation.primitive.name in ("jit", "cond"):
        index = equation.primitive.name == "cond"  # an operand that selects a branch
        parts = [
            _sources(p, operands[index:]) for p in jaxprs_in_params(equation.params)
        ]
        return [_union([*operands[:index], *each]) for each in zip(*parts, strict=True)]
    sources = _union(operands)
    reduces = "axes" in equation.params or any(map(_is_array, equation.invars))
    if reduces and not any(map(_is_array, equation.outvars)):
        sources &= ~_ENTRIES
    return [sources] * len(equation.outvars)


def _is_array(atom: Any) -> bool:
    return bool(getattr(atom.aval, "shape", ()))
