"""Steps of the workers between two exchanges, which skip gradients that overflow."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.core import Tracer

from dbojax import nodes as node_axis
from dbojax._helpers import _trees
from dbojax._strategies.parts import split_extra
from dbojax._tracing.in_place import if_likely, if_unlikely
from dbojax._transforms.absences import failures, unless_void
from dbojax._transforms.per_node import repeat_numbers
from dbojax._transforms.places import numbers
from dbojax.base import Tree


def inner_steps(
    inner: optax.GradientTransformationExtraArgs,
    extra: dict[str, Any],
    n: int | None,
    void: jax.Array | bool,
    gradients: Tree,
    state: Any,
    params: Tree,
) -> tuple[Tree, Any]:
    """Apply ``inner`` at each worker; return the updates and the new state.

    All workers skip a ``void`` step, but only those that have failed count it.
    """
    update, rows = split_extra(inner.update, extra, n)
    guarded = node_axis.vmap(functools.partial(inner_step, update, void=void))
    before = repeat_numbers(state.inner, len(state.skipped))
    # A worker may be the copy of another one, as after `resize`.
    before = jax.vmap(_trees.reseed)(before, numbers(params))
    step = functools.partial(_fast_steps, update, guarded, void)
    if extra or not isinstance(jax.tree.leaves(params)[0], Tracer):
        step = guarded  # outside `jit`, loops would be compiled in every step
    updates, after, finite = node_axis.on_blocks(step)(rows, gradients, before, params)
    return updates, state._replace(
        step=unless_void(void, optax.safe_increment(state.step), state.step),
        inner=after,
        skipped=state.skipped + ~finite,
        failures=failures(state.failures, finite, state.step),
    )


def _fast_steps(update, guarded, void, rows, gradients, state, params):
    """Do the same as ``guarded``, on CPU in a third of the time.

    There, a choice between the old and the new state takes longer than Adam. It is not
    needed if the squares of all gradients are finite.
    """
    plain = jax.vmap(update)

    def on_cpu(rows, gradients, state, params):
        # Updates replace the gradients, so they need no memory of their own.
        def fast(carry):
            return *plain(rows, *carry[:2], params), carry[2]

        def careful(carry):  # one worker after the other, which takes little memory
            def one(i, carry):
                args = jax.tree.map(lambda a: a[i], (rows, *carry[:2], params))
                new = inner_step(update, *args, void=void)
                return jax.tree.map(lambda a, row: a.at[i].set(row), carry, new)

            return jax.lax.fori_loop(0, len(carry[2]), one, carry)

        moderate = node_axis.vmap(_is_moderate)(gradients)
        moderate = unless_void(void, moderate, False)
        finite = jnp.ones_like(moderate)
        carry = _if_overflow(~moderate.all(), careful, gradients, state, finite)
        return if_likely(moderate.all(), fast, carry)

    before = gradients, state
    after = jax.eval_shape(plain, rows, gradients, state, params)
    same = jax.tree.map(lambda a, b: a.dtype == b.dtype, before, after)
    return jax.lax.platform_dependent(
        rows,
        gradients,
        state,
        params,
        cpu=on_cpu if all(jax.tree.leaves(same)) else guarded,
        default=guarded,
    )


def _if_overflow(
    condition: jax.Array, f: Callable, gradients: Tree, state: Any, finite: jax.Array
) -> tuple[Tree, Any, jax.Array]:
    """Call `if_unlikely` with the leaves of the state in reverse order.

    XLA gives each array of a loop the memory of some later result, in turn. Adam's
    first moment would take that of the second one, which then needs memory of its own.
    """
    structure = jax.tree.structure(state)

    def reverse(gradients, state, finite):
        return gradients, jax.tree.leaves(state)[::-1], finite

    def restore(gradients, leaves, finite):
        return gradients, structure.unflatten(leaves[::-1]), finite

    def body(carry):
        return reverse(*f(restore(*carry)))

    return restore(*if_unlikely(condition, body, reverse(gradients, state, finite)))


def _is_moderate(gradient):
    """Return whether the squares of all entries, and their sum, are finite."""
    limit = min(float(jnp.finfo(a.dtype).max) for a in jax.tree.leaves(gradient))
    return _trees.norm(gradient) < limit**0.5


def inner_step(update, own, gradient, state, params, *, void: jax.Array | bool = False):
    """Update one worker, unless its gradient or its new state is not finite.

    The square of a large gradient may overflow. With an infinite second moment, Adam
    would never move again.
    """
    updates, after = update(own, gradient, state, params)
    pairs = zip(jax.tree.leaves(state), jax.tree.leaves(after), strict=True)
    # Some entries are infinite at first, e.g. the lowest loss so far.
    kept = [
        (jnp.isfinite(new) | ~jnp.isfinite(old)).all()
        for old, new in pairs
        if jnp.issubdtype(new.dtype, jnp.inexact)
    ]
    finite = _trees.finite(gradient) & jnp.array(kept, bool).all()
    skipped = jax.tree.map(jnp.zeros_like, updates), state
    choose = functools.partial(jnp.where, unless_void(void, finite, False))
    return *jax.tree.map(choose, (updates, after), skipped), finite
