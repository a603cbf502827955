"""Find out which derivatives a function has, by asking JAX to trace them.

The names of the primitives behind ``jax.custom_vjp`` change between versions of JAX and
with its flags. What stays is that JAX rejects forward mode through such a rule.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, jaxprs_in_params
from jax.interpreters.partial_eval import dce_jaxpr, partial_eval_jaxpr_nounits

from dbojax._helpers import _trees
from dbojax._tracing.jaxprs import contains, eps, equations
from dbojax.base import Tree

_ROUNDING = "dbojax_rounding"


def commute(loss: Callable, x: Tree, y: Tree, batch: Tree) -> bool:
    """Return whether second derivatives commute, as without a ``custom_vjp``."""
    if not _holds_python(jax.make_jaxpr(loss)(x, y, batch).jaxpr):
        return True
    # A `custom_jvp` around a `custom_vjp` hides it from the first derivative only.
    both = loss, jax.grad(loss, 1)
    return all(_forward_mode_traces(f, (x, y), batch) for f in both)


def has_forward_mode(f: Callable, y: Tree, floats: Tree, others: Tree) -> bool:
    """Return whether ``f(y, floats, others)`` has derivatives in forward mode.

    A function with a ``custom_vjp`` has none in the arguments of that function.
    """
    plain = not _holds_python(jax.make_jaxpr(f)(y, floats, others).jaxpr)
    return plain or _forward_mode_traces(f, (y, floats), others)


def transpose(f: Callable, like: jax.Array) -> Callable:
    """Return the transpose of a linear function of vectors like ``like``."""
    if _holds_python(jax.make_jaxpr(f)(like).jaxpr):
        return jax.vjp(f, jnp.zeros_like(like))[1]
    return jax.linear_transpose(f, like)


def smooth(f: Callable, v: Tree) -> bool:
    """Return whether derivatives of ``f`` in v are neither zero by rule nor stopped."""
    return moves(f, v) and not contains(jax.make_jaxpr(f)(v).jaxpr, "stop_gradient")


def coarsest(f: Callable, v: Tree) -> float:
    """Return the largest relative rounding error of v and of what f makes of it.

    Values that do not depend on v, such as frozen features, round alike in each call.
    """
    program, own = jax.make_jaxpr(f)(v), _trees.eps(v)
    if eps(program.jaxpr) <= own:
        return own
    is_moved = [True] * len(program.in_avals)
    moved = partial_eval_jaxpr_nounits(program, is_moved, instantiate=False)[1]
    return max(own, eps(moved.jaxpr))


def rounding(f: Callable) -> Callable:
    """Name the operations of a quantizer for `passes_rounding`; none changes."""
    return jax.named_call(f, name=_ROUNDING)


def passes_rounding(f: Callable, v: Tree) -> bool:
    """Return whether the derivative of ``f`` goes through the scales of a quantizer."""

    def rounds(f: Callable) -> bool:
        program = jax.make_jaxpr(f)(v).jaxpr
        needed, _ = dce_jaxpr(program, [True] * len(program.outvars))
        # The derivative of a `while` or a `checkpoint` also repeats the function.
        parts = equations(needed, skipped=("while", "remat", "checkpoint"))
        return any(_ROUNDING in str(each.source_info.name_stack) for each in parts)

    found = []
    if rounds(f):
        jax.eval_shape(lambda v: found.append(rounds(jax.linearize(f, v)[1])), v)
    return any(found)


def moves(f: Callable, v: Tree, *others: Tree) -> bool:
    """Return whether the derivative of ``f(v, *others)`` in v is not zero by rule."""

    def slope(dv, v, *others):
        return jax.jvp(lambda v: f(v, *others), (v,), (dv,))[1]

    return reads(slope, v, v, *others)


def reads(f: Callable, v: Tree, *others: Tree) -> bool:
    """Return whether ``f(v, *others)`` uses the values of v."""
    return any(read_leaves(f, v, *others))


def read_leaves(f: Callable, v: Tree, *others: Tree) -> list[bool]:
    """Return `reads` for each leaf of v."""
    program = jax.make_jaxpr(f)(v, *others).jaxpr
    _, used = dce_jaxpr(program, [True] * len(program.outvars))
    return used[: len(jax.tree.leaves(v))]


def _holds_python(program: Jaxpr) -> bool:
    """Return whether an equation holds a Python callable, as a ``custom_vjp`` does.

    Most functions hold none, which saves tracing their derivatives.
    """
    return any(
        any(map(callable, equation.params.values()))
        or any(map(_holds_python, jaxprs_in_params(equation.params)))
        for equation in program.eqns
    )


def _forward_mode_traces(f: Callable, args: tuple, *others: Tree) -> bool:
    """Return whether ``f(*args, *others)`` has a JVP in the floats of ``args``."""

    def probe(args, others):
        leaves, structure = jax.tree.flatten(args)
        floats = {
            i: leaf
            for i, leaf in enumerate(leaves)
            if jnp.issubdtype(leaf.dtype, jnp.inexact)
        }

        def of(floats):
            joined = (floats.get(i, leaf) for i, leaf in enumerate(leaves))
            return f(*structure.unflatten(joined), *others)

        def push(tangents):
            return jax.jvp(of, (floats,), (tangents,))[1]

        # The JVP of a `custom_vjp` traces to a placeholder that can only be transposed.
        # Differentiating it fails, without the cost of lowering it.
        return jax.jvp(push, (floats,), (floats,))[1]

    try:
        jax.make_jaxpr(probe)(args, others)
    except TypeError, NotImplementedError:
        return False
    return True
