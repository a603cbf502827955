"""Move the arrays that inner programs hold to the outermost one.

A jitted function holds the arrays that it closes over, such as frozen weights. JAX
lifts them only when it lowers, so `cache` would take a program with other weights for
a new one, and compile it again. So each equation around such a function is traced
again, with these arrays as further inputs.
"""

import contextlib
import contextvars
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, jaxpr_as_fun

from dbojax._tracing import jaxprs

# Tables of up to so many entries, such as the rotations of a compressor, are faster as
# constants. Only ``jit`` and ``scan`` are traced again for their sake.
_TABLE = 2**12
_IS_SHALLOW = contextvars.ContextVar("is_shallow", default=False)


def hoisted(program: Jaxpr) -> Jaxpr:
    """Return an equivalent program whose ``consts`` include those of its parts."""
    return _retraced(program) if _has_holder(program) else program


@contextlib.contextmanager
def shallow() -> Iterator[None]:
    """Hoist only through ``jit`` and ``scan``, for digests that name stored files."""
    token = _IS_SHALLOW.set(True)
    try:
        yield
    finally:
        _IS_SHALLOW.reset(token)


def _once(f: Callable) -> Callable:
    by_depth = jaxprs.once(f), jaxprs.once(f)
    return lambda program: by_depth[_IS_SHALLOW.get()](program)


@_once
def _has_holder(program: Jaxpr) -> bool:
    return any(map(_holds_arrays, program.eqns))


def _parts(equation: JaxprEqn) -> list[Jaxpr]:
    if equation.primitive.name not in _RULES:
        return []
    values = jax.tree.leaves(equation.params)
    return [value for value in values if isinstance(value, Jaxpr)]


def _size(array: Any) -> float:
    """Return the size of an array. One number may be edited, so it counts as large."""
    return math.inf if np.size(array) == 1 and not _IS_SHALLOW.get() else np.size(array)


@jaxprs.once
def _largest(program: Jaxpr) -> float:
    """Return the size of the largest array in a program and in all of its parts."""
    inner = (_largest(part) for equation in program.eqns for part in _parts(equation))
    return max([0, *map(_size, program.consts), *inner])


def _holds_arrays(equation: JaxprEqn) -> bool:
    name, is_shallow = equation.primitive.name, _IS_SHALLOW.get()
    if name in ("jit", "scan"):
        part = equation.params["jaxpr"]
        limit = (2**16 if is_shallow else _TABLE) if name == "scan" else 0
        return any(_size(a) > limit for a in part.consts) or _has_holder(part)
    return not is_shallow and any(_largest(part) > _TABLE for part in _parts(equation))


def _evaluate(program: Jaxpr, *args: Any) -> list:
    """Compute a program so that the present trace reads all of its arrays."""

    def compute(equation: JaxprEqn, inputs: list) -> list:
        if not _holds_arrays(equation):
            return jaxprs.bind(equation, inputs)
        with equation.ctx.manager:
            return _RULES[equation.primitive.name](equation, inputs)

    return jaxprs.evaluate(compute, program, *args)


def _retraced(program: Jaxpr) -> Jaxpr:
    return jax.make_jaxpr(functools.partial(_evaluate, program))(*program.in_avals)


@_once
def _opened(program: Jaxpr) -> tuple[Callable, list]:
    """Return a program as a function ``(arrays, *args)``, and the arrays it holds."""
    traced = _retraced(program)
    equations = jaxprs.without_arrays(traced)

    def call(arrays, *args):
        return jaxpr_as_fun(equations.with_consts(arrays))(*args)

    return call, traced.consts


def _lifted(*parts: Jaxpr) -> tuple[tuple[Jaxpr, ...], list]:
    """Return programs that each take the arrays of all of them first, and these."""
    calls, arrays = zip(*map(_opened, parts), strict=True)

    def lift(i: int) -> Jaxpr:
        trace = jax.make_jaxpr(lambda arrays, *args: calls[i](arrays[i], *args))
        return trace(arrays, *parts[i].in_avals)

    return tuple(map(lift, range(len(parts)))), jax.tree.leaves(arrays)


def _rebound(equation: JaxprEqn, inputs: list, **changed: Any) -> list:
    return jaxprs.bind(equation.replace(params=equation.params | changed), inputs)


def _jit(equation: JaxprEqn, inputs: list) -> list:
    def given(name: str) -> list:
        values = equation.params[name]
        return [s if isinstance(s, jax.sharding.Sharding) else None for s in values]

    call, arrays = _opened(equation.params["jaxpr"])
    placement: dict[str, Any] = {
        "in_shardings": (None, *given("in_shardings")),
        "out_shardings": given("out_shardings"),
    }
    return jax.jit(call, **({} if _IS_SHALLOW.get() else placement))(arrays, *inputs)


def _scan(equation: JaxprEqn, inputs: list) -> list:
    body = equation.params["jaxpr"]

    def unstacked(outside, inside):
        """Count the values that are no rows: those have one axis more outside."""
        pairs = zip(outside, inside, strict=True)
        return sum(variable.aval.shape == aval.shape for variable, aval in pairs)

    rows = unstacked(equation.invars, body.in_avals)
    carried = unstacked(equation.outvars, body.out_avals)
    fixed, start = inputs[: rows - carried], inputs[rows - carried : rows]

    def step(carry, row):
        results = _evaluate(body, *fixed, *carry, *row)
        return results[:carried], results[carried:]

    options = {name: equation.params[name] for name in ("length", "reverse", "unroll")}
    end, stacked = jax.lax.scan(step, start, inputs[rows:], **options)
    return [*end, *stacked]


def _shard_map(equation: JaxprEqn, inputs: list) -> list:
    params = equation.params
    mapped = jax.shard_map(
        functools.partial(_evaluate, params["jaxpr"]),
        mesh=params["mesh"],
        in_specs=tuple(params["in_specs"]),
        out_specs=list(params["out_specs"]),
        axis_names=params.get("newly_manual_axes") or params["manual_axes"],
        check_vma=params["check_vma"],
    )
    return mapped(*inputs)


def _cond(equation: JaxprEqn, inputs: list) -> list:
    branches, arrays = _lifted(*equation.params["branches"])
    return _rebound(equation, [inputs[0], *arrays, *inputs[1:]], branches=branches)


def _checkpoint(equation: JaxprEqn, inputs: list) -> list:
    (part,), arrays = _lifted(equation.params["jaxpr"])
    if isinstance(barriers := equation.params["prevent_cse"], tuple):
        barriers = (False,) * len(arrays) + barriers
    return _rebound(equation, arrays + inputs, jaxpr=part.jaxpr, prevent_cse=barriers)


def _in_turn(parts: Sequence, counts: Sequence[int], inputs: list) -> tuple[list, ...]:
    """Lift programs whose own inputs, ``counts`` of them, precede the shared ones."""
    lifted, own, rest = [], [], iter(inputs)
    for part, count in zip(parts, counts, strict=True):
        (part,), arrays = ((None,), []) if part is None else _lifted(part)
        lifted.append(part)
        own.append([*arrays, *itertools.islice(rest, count)])
    return lifted, list(map(len, own)), [*itertools.chain(*own, rest)]


def _while(equation: JaxprEqn, inputs: list) -> list:
    names = "cond_jaxpr", "body_jaxpr", "cond_nconsts", "body_nconsts"
    old = [equation.params[name] for name in names]
    parts, counts, inputs = _in_turn(old[:2], old[2:], inputs)
    return _rebound(equation, inputs, **dict(zip(names, parts + counts, strict=True)))


def _linear_solve(equation: JaxprEqn, inputs: list) -> list:
    old = equation.params["jaxprs"]
    parts, counts, inputs = _in_turn(old, equation.params["const_lengths"], inputs)
    changed = {"jaxprs": old._make(parts), "const_lengths": old._make(counts)}
    return _rebound(equation, inputs, **changed)


def _custom_derivative(equation: JaxprEqn, inputs: list) -> list:
    # Binding calls this program as a function, which closes over the arrays.
    part = _retraced(equation.params["call_jaxpr"])
    return _rebound(equation, inputs, call_jaxpr=part)


def _custom_vmap(equation: JaxprEqn, inputs: list) -> list:
    (part,), arrays = _lifted(equation.params["call"])
    closed_over, args = equation.params["in_tree"].unflatten(inputs)
    inputs, structure = jax.tree.flatten(([*arrays, *closed_over], args))
    return _rebound(equation, inputs, call=part, in_tree=structure)


def _call(equation: JaxprEqn, inputs: list) -> list:
    return _evaluate(*_parts(equation), *inputs)


# By primitive. Any other one keeps its arrays, and other arrays compile it again.
_RULES: dict[str, Callable[[JaxprEqn, list], list]] = {
    "jit": _jit,
    "scan": _scan,
    "shard_map": _shard_map,
    "cond": _cond,
    "remat2": _checkpoint,
    "while": _while,
    "custom_linear_solve": _linear_solve,
    "custom_jvp_call": _custom_derivative,
    "custom_vjp_call": _custom_derivative,
    "custom_vmap_call": _custom_vmap,
    "closed_call": _call,
    "eval_jaxpr": _call,
}
