"""Exact reverse mode with a fixed number of checkpoints."""

import itertools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._helpers import _check, _printing, _trees
from dbojax.base import Calls, Hypergradient, Problem, State, Tree
from dbojax.hypergradients import _common
from dbojax.hypergradients._steps import Unroll
from dbojax.hypergradients.inner import Inner
from dbojax.hypergradients.unrolled import for_reverse


class _Stack(NamedTuple):
    """Checkpoints in the order of their steps."""

    states: State  # leaves (checkpoints, ...)
    steps: jax.Array  # (checkpoints,), the number of steps before each state
    top: jax.Array  # the last slot in use


@_printing.as_call
def binomial(problem: Problem, inner: Inner, checkpoints: int = 8) -> Hypergradient:
    r"""Compute the exact gradient of the unrolled solver with binomial checkpointing.

    Only c states are stored, so memory does not grow with T. The backward pass
    recomputes the others, in the fewest steps possible. It advances through each step
    at most r times, where r is the smallest integer with

    .. math:: \binom{c + r}{c} > T.

    With 8 checkpoints, r is 3 for 100 steps and 6 for 3000. The result equals that of
    :func:`reverse`, but cannot itself be differentiated in reverse mode.

    Args:
        problem: the two objectives.
        inner: inner solver, e.g. :func:`descent`. Its steps must support reverse mode.
        checkpoints: c, including the first state. With 1, time grows as T².

    Examples:
        >>> p = dbo.Problem(lambda x, y, b: (y - 1) ** 2 / 2,
        ...                 lambda x, y, b: (y - x) ** 2 / 2)
        >>> hyper = binomial(p, dbo.hypergradients.descent(p, optax.sgd(0.5), 3), 2)
        >>> x, y = jnp.array(2.0), jnp.array(0.0)
        >>> g, y, _, _ = hyper.estimate(jax.random.key(0), x, y, (), None)
        >>> float(g), float(y)
        (0.65625, 1.75)

    References:
        Griewank (1992), Achieving logarithmic growth of temporal and spatial complexity
        in reverse automatic differentiation; Griewank and Walther (2000), Algorithm
        799: revolve.
    """
    _check.count(checkpoints, "checkpoints", "states")
    inner = for_reverse(inner)
    steps, slots = inner.steps, min(checkpoints, inner.steps)
    calls = inner.calls * (_advances(steps + 1, slots) + steps)
    calls += Calls(solves=1, gradients=2, products=2 * steps)

    def estimate(key, x, y, state, batch):
        x, start = _common.prepare(problem, x, y, batch)
        run = Unroll(problem, inner, key, start, batch)

        def backward(done, carry):
            (stack, adjoint, total), t = carry, steps - 1 - done
            stack, before = _restore(run, x, stack, t)
            adjoint, term = run.step_vjp(before, x, t)[1](adjoint)
            return stack, adjoint, optax.tree.add(total, term)

        states = jax.tree.map(lambda a: jnp.repeat(a[None], slots, 0), run.start(x))
        stack = _Stack(states, jnp.zeros(slots, int), jnp.zeros((), int))
        stack, end = _restore(run, x, stack, steps)
        value, adjoint, direct = run.loss_and_gradients(end, x)
        carry = stack, adjoint, _trees.widened(direct)
        _, adjoint, total = jax.lax.fori_loop(0, steps, backward, carry)
        total = optax.tree.add(total, run.through_start(x, adjoint))
        hypergrad, ends = optax.tree.cast_like(total, x), (start, inner.read(end))
        return _common.finish(hypergrad, ends, value, calls, state)

    return _common.drawing(Hypergradient(_common.no_state, estimate, calls), inner)


def _restore(
    run: Unroll, x: Tree, stack: _Stack, t: int | jax.Array
) -> tuple[_Stack, State]:
    """Return the state after t steps, and store checkpoints on the way to it.

    Each call must ask for one step less than the last one.
    """
    slots = len(stack.steps)
    reach = jnp.asarray(_reach(run.inner.steps + 1, slots))

    def advance(carry):
        (states, steps, top), state, first = carry
        last = first + _stride(reach, t - first + 1, slots - top)
        state = run.advance(state, x, first, last)
        # The state after t steps is used once, so it takes no slot.
        top = top + (last < t)
        slot = jnp.where(last < t, top, slots)
        states, steps = jax.tree.map(
            lambda rows, new: rows.at[slot].set(new, mode="drop"),
            (states, steps),
            (state, last),
        )
        return _Stack(states, steps, top), state, last

    top = stack.top - (stack.steps[stack.top] > t)
    state, first = jax.tree.map(lambda rows: rows[top], (stack.states, stack.steps))
    carry = stack._replace(top=top), state, first
    return jax.lax.while_loop(lambda carry: carry[2] < t, advance, carry)[:2]


def _reach(states: int, slots: int) -> np.ndarray:
    """Tabulate how many states s slots reverse in r repetitions, at ``[s, r]``.

    Entries stop growing at ``states``, which two slots reach in the last column.
    """
    table = np.ones((slots + 1, math.isqrt(2 * states) + 1), np.int64)
    for s in range(1, slots + 1):
        table[s] = np.minimum(np.cumsum(table[s - 1]), states)
    return table


def _stride(reach: jax.Array, states: jax.Array, slots: jax.Array) -> jax.Array:
    """Return the steps to the next checkpoint; the current one has one of the slots."""
    r = jnp.sum(reach[slots] < states)
    least = jnp.where(r >= 2, reach[slots, r - 2], 1)
    stride = jnp.maximum(least, states - reach[slots - 1, r])
    return jnp.where(slots == 1, states - 1, stride)


def _advances(states: int, slots: int) -> int:
    """Count the steps that restore all states in reverse order."""
    r = next(r for r in itertools.count() if math.comb(slots + r, slots) >= states)
    return r * states - math.comb(slots + r, slots + 1)
