"""Two forms of ``f(value) if condition else value`` that work in place on CPUs.

There, XLA copies the operands of ``jax.lax.cond``, which takes longer than Adam. With
plain selections instead, a step of ``local_updates`` on the transformer of the
benchmarks takes 1.19 times as long, and with ``jax.lax.cond`` 1.13 times.
"""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.extend.core import Var

from dbojax._tracing import jaxprs
from dbojax.base import Tree


def if_unlikely(condition: jax.Array, f: Callable, value: Tree) -> Tree:
    """Apply ``f`` if the condition holds; this costs nothing if it does not."""
    return _like_cond(_by_loop, condition, f, value)


def if_likely(condition: jax.Array, f: Callable, value: Tree) -> Tree:
    """Apply ``f`` if the condition holds; this always costs as much as ``f``."""
    return _like_cond(_by_selection, condition, f, value)


def _by_loop(condition: jax.Array, f: Callable, value: Tree) -> Tree:
    """Run a loop of at most one round, which writes all its results to memory."""

    def body(carry):
        return jnp.zeros_like(condition), f(carry[1])

    return jax.lax.while_loop(lambda carry: carry[0], body, (condition, value))[1]


def _by_selection(condition: jax.Array, f: Callable, value: Tree) -> Tree:
    """Compute ``jnp.where(condition, new, old)`` for each result as soon as it exists.

    Later results are computed from the selected ones, e.g. Adam's updates from its
    moments. With selections at the end, XLA would copy the old moments for them.
    """
    program = jax.make_jaxpr(f)(value)
    if program.effects:  # e.g. printing, which cannot be undone
        return _by_loop(condition, f, value)
    old, structure = jax.tree.flatten(value)
    outputs = enumerate(program.jaxpr.outvars)
    places = {variable: i for i, variable in outputs if isinstance(variable, Var)}
    selected = {}

    def select(variable, new):
        if (i := places.get(variable)) is None:
            return new
        selected[i] = jnp.where(condition, new, old[i])
        return selected[i]

    def compute(equation, inputs):
        return list(
            map(select, equation.outvars, jaxprs.bind(equation, inputs), strict=True)
        )

    # The other results are constants, arguments, or the same array once more.
    return structure.unflatten(
        selected[i] if i in selected else jnp.where(condition, new, old[i])
        for i, new in enumerate(jaxprs.evaluate(compute, program, *old))
    )


def _like_cond(apply: Callable, condition: jax.Array, f: Callable, value: Tree) -> Tree:
    """Return ``apply(condition, f, value)`` with the derivatives of ``jax.lax.cond``.

    A loop has none in reverse mode, and ``jnp.where`` would pass on NaN of ``f``.
    """
    f, values = jaxprs.closed(f, value)

    @jax.custom_jvp
    def applied(condition, value, values):
        return apply(condition, lambda value: f(value, *values), value)

    def plain(condition, value, values):
        return jax.lax.cond(condition, f, lambda value, *_: value, value, *values)

    applied.defjvp(functools.partial(jax.jvp, plain))
    return applied(condition, value, values)
