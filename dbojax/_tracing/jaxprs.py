"""Search and compute the equations of a traced function."""

import functools
import math
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.extend import source_info_util
from jax.extend.core import (
    Jaxpr,
    JaxprEqn,
    Literal,
    jaxpr_as_fun,
    jaxprs_in_params,
)
from jax.interpreters.partial_eval import dce_jaxpr

from dbojax.base import Tree


def once[T](f: Callable[[Any], T]) -> Callable[[Any], T]:
    """Keep the result of ``f`` for a jaxpr as long as the jaxpr lives.

    Each call of a jitted function has the same jaxpr, also in later traces.
    """
    known: weakref.WeakKeyDictionary[Any, T] = weakref.WeakKeyDictionary()

    @functools.wraps(f)
    def remembered(jaxpr: Any) -> T:
        if jaxpr not in known:
            known[jaxpr] = f(jaxpr)
        return known[jaxpr]

    return remembered


def without_arrays(program: Jaxpr) -> Jaxpr:
    """Return the equations alone, without the arrays that they hold."""
    return program.with_consts(())


def equations(program: Jaxpr, skipped: tuple[str, ...] = ()) -> Iterator[JaxprEqn]:
    """Yield the equations of a program, and those of all programs in it."""
    for equation in program.eqns:
        if not equation.primitive.name.startswith(skipped):
            yield equation
            for part in jaxprs_in_params(equation.params):
                yield from equations(part, skipped)


def contains(program: Jaxpr, name: str) -> bool:
    """Return whether a program has an operation whose name starts like this."""
    return any(each.primitive.name.startswith(name) for each in equations(program))


def eps(program: Jaxpr, names: tuple[str, ...] = ("",)) -> float:
    """Return the largest relative rounding error of any float that is computed.

    Only those primitives count whose names begin with one of ``names``.
    """
    counted = (a for a in equations(program) if a.primitive.name.startswith(names))
    results = (v for each in counted for v in each.outvars)
    types = {getattr(v.aval, "dtype", bool) for v in results}
    floats = [dtype for dtype in types if jnp.issubdtype(dtype, jnp.floating)]
    return max((float(jnp.finfo(dtype).eps) for dtype in floats), default=0.0)


def evaluate(
    compute: Callable[[JaxprEqn, list], list], program: Jaxpr, *args: Any
) -> list:
    """Return the results of a program, with ``compute`` instead of :func:`bind`."""
    jaxpr = program.jaxpr
    given = [*jaxpr.constvars, *jaxpr.invars]
    values: dict[Any, Any] = dict(zip(given, [*program.consts, *args], strict=True))

    def read(atom):
        return atom.val if isinstance(atom, Literal) else values[atom]

    for equation in jaxpr.eqns:
        # `constants` recognizes differentiated code by these names.
        names = source_info_util.current_name_stack() + equation.source_info.name_stack
        with source_info_util.set_name_stack(names):
            results = compute(equation, list(map(read, equation.invars)))
        values.update(zip(equation.outvars, results, strict=True))
    return list(map(read, jaxpr.outvars))


def bind(equation: JaxprEqn, inputs: list) -> list:
    """Return the results of one equation."""
    primitive = equation.primitive
    parameters = primitive.get_bind_params(equation.params)
    with equation.ctx.manager:
        results = primitive.bind(*inputs, **parameters)
    return results if primitive.multiple_results else [results]


def inlined(f: Callable, *args: Tree) -> Jaxpr:
    """Trace a function with its ``jit(inline=True)`` inlined, which JAX defers."""

    def compute(equation: JaxprEqn, inputs: list) -> list:
        if getattr(equation.params.get("inline"), "name", None) == "JAX_LATE":
            return evaluate(compute, equation.params["jaxpr"], *inputs)
        return bind(equation, inputs)

    program = jax.make_jaxpr(f)(*args)
    again = jax.make_jaxpr(lambda leaves: evaluate(compute, program, *leaves))
    return again(jax.tree.leaves(args)).jaxpr


def closed(f: Callable, *args: Tree) -> tuple[Callable, list[jax.Array]]:
    """Turn traced values that ``f`` closes over into arguments.

    Functions with custom derivative rules need this, since values that they close over
    get no derivatives.

    Args:
        f: function of ``args``.
        args: arguments, or others with the same shapes and dtypes.

    Returns:
        A function of ``(*args, *values)``, and the values, some of which may be
        integers.
    """
    # `jax.closure_convert` leaves traced integers inside. They are out of scope when
    # a scan around `f` is differentiated.
    program, shapes = jax.make_jaxpr(lambda *args: f(*args), return_shape=True)(*args)
    traced = [isinstance(value, Tracer) for value in program.consts]

    def opened(*args_and_values):
        args = args_and_values[: len(args_and_values) - sum(traced)]
        values = iter(args_and_values[len(args) :])
        pairs = zip(traced, program.consts, strict=True)
        consts = [next(values) if moved else value for moved, value in pairs]
        call = jaxpr_as_fun(program.with_consts(consts))
        results = call(*jax.tree.leaves(args))
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    pairs = zip(traced, program.consts, strict=True)
    return opened, [value for moved, value in pairs if moved]


def calls_python(program: Jaxpr) -> bool:
    """Return whether a program gets values from a function on the host."""
    return any(contains(program, name) for name in ("pure_callback", "io_callback"))


def operations(program: Jaxpr) -> float:
    """Count the operations of matrix products and convolutions.

    XLA would count the body of a scan once. Branches count as equally frequent.
    """

    def of(equation: Any) -> float:
        name, params = equation.primitive.name, equation.params
        if name == "dot_general":
            shape = equation.invars[0].aval.shape
            axes = params["dimension_numbers"][0][0]
        elif name == "conv_general_dilated":
            shape = equation.invars[1].aval.shape
            axes = params["dimension_numbers"].rhs_spec[1:]
        else:
            turns = params.get("length", 1) / len(params.get("branches", [1]))
            return turns * sum(map(operations, jaxprs_in_params(params)))
        return 2 * equation.outvars[0].aval.size * math.prod(shape[i] for i in axes)

    needed, _ = dce_jaxpr(program, [True] * len(program.outvars))
    return sum(map(of, needed.eqns))


def uses(program: Jaxpr, results: range) -> np.ndarray:
    """Return which of these results depend on which arguments: (results, arguments)."""
    wanted = [number in results for number in range(len(program.outvars))]
    part, read = dce_jaxpr(program, wanted)
    table, numbers = np.zeros((len(results), len(read)), bool), range(len(results))
    if half := len(results) // 2:  # each half searches only its part of the program
        halves = numbers[:half], numbers[half:]
        table[:, np.array(read, bool)] = np.vstack([uses(part, own) for own in halves])
    else:
        table[:] = read
    return table
