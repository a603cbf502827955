"""The step and the end points of a finite difference, on vectors of NumPy or JAX."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _trees
from dbojax.base import Tree

Array = Any  # of NumPy on the host, and of JAX in a program
_SHRINK = 4.0  # ratio of successive steps
_AGREE, _USABLE = 0.05, 0.3  # relative gaps between their quotients
_TOLERANCE = 2e-3  # relative changes below this may be the noise of a solver
_ZERO = 1e-8  # the smallest scale that is tried for an entry of 0


def unit_step(tree: Tree) -> float:
    """Return the step for entries of order 1, far above every leaf's rounding error."""
    eps = _trees.eps(tree)
    return 1e-4 if eps < 1e-10 else 1e-2 if eps < 1e-5 else 0.1


def ends(x: Array, move: Array, low: Array, high: Array) -> tuple[Array, Array]:
    """Return two points within the bounds that differ by ``move``.

    Entries without room ahead take a backward difference.
    """
    back = move * ((x + move < low) | (x + move > high))
    return (x - back).clip(low, high), (x + (move - back)).clip(low, high)


class Search(NamedTuple):
    """The state of `search`."""

    step: Array  # the best so far
    gap: Array  # of its quotient from the next one, relative
    trial: Array  # 0 has the longest step; -2 and -1 have steps relative to x
    last: Array  # quotient
    is_rough: Array  # whether quotients grew, as they do not at a stationary point
    is_active: Array
    runs: Array

    @property
    def ok(self) -> Array:
        """Whether a step is confirmed, or nothing speaks against the first one."""
        return (self.gap < _USABLE) | ~self.is_rough


def search(
    quotient: Callable[[Array], Array],
    here: Array,
    x: Array,
    unit: float,
    eps: float,
    room: Array,
) -> Search:
    """Choose a step, by trials unless the smallest entry is of order 1.

    An entry of 0.001 may be a ridge, which needs a step relative to it, or a logarithm
    near 0, for which that step is lost in the solver's noise. Only the function can
    tell, so the step shrinks until two successive quotients agree.

    Args:
        quotient: the difference quotient for a step.
        here: the function's value at x, in at least float32.
        x: the entries that move, in that dtype.
        unit: the step for entries of order 1.
        eps: relative rounding error of the function.
        room: the longest step that the bounds allow.
    """
    xp: Any = jnp if isinstance(here, jax.Array) else np
    sizes, height = abs(x), abs(here).max(initial=0)
    least, most = sizes.min(), sizes.max()
    fraction = unit**0.5 / 2  # of an entry, by which it may move without a trial
    small, noise = unit / _SHRINK / fraction, eps * height
    # Entries of both signs pass 0 all the time, and must not take many trials for it.
    is_centered = (x.min() < 0) & (x.max() >= 0) & (small <= most) & (
        fraction * least < unit
    ) | (most == 0)
    fraction = xp.where(is_centered, 3 * fraction, fraction)
    is_usual = (unit / _SHRINK <= fraction * least) & (fraction * least <= 1)
    visible = max(_TOLERANCE, 10 * eps) * height
    first = xp.minimum(unit, fraction * least)
    first = xp.minimum(xp.where(is_usual, first, unit * xp.maximum(least, 1)), room)
    relative = xp.minimum(unit * most, room) / _SHRINK**2
    shortest = unit / _SHRINK * xp.where(sizes > 0, sizes, _ZERO).min(initial=1)

    def tried(s: Search) -> Search:
        step = xp.where(s.trial < 0, relative, first) / _SHRINK**s.trial
        new, is_pair = quotient(step), (s.trial == -1) | (s.trial > 0)
        now, before, gap = (abs(a).max(initial=0) for a in (new, s.last, new - s.last))
        slope, change = xp.maximum(now, before), now * step
        passes = is_centered & (s.trial == 1) & (gap * step <= _TOLERANCE * height)
        gap = (gap + noise / step) / xp.where(slope > 0, slope, 1)
        wins = is_pair & (slope > 0) & (gap < s.gap)
        # Across a large change, quotients may roughly agree by chance.
        is_near = (change <= 10 * visible) | (height == 0)
        wins &= is_near | (gap <= _AGREE / 10)
        grows = is_pair & (now > 2 * before)
        is_rough = grows & (change > visible) | (height > 0) & ~(change <= height)
        is_over = (change <= 10 * noise) | ~(step > shortest) | ~xp.isfinite(step)
        is_over |= passes & is_near & ~grows
        is_over |= (s.trial > 1) & (s.gap < _USABLE) & ~wins  # noise has taken over
        # The longer step has less noise, and the shorter one less of a known curvature.
        best = xp.where(s.trial > 1, step, _SHRINK * step)
        return Search(
            xp.where(wins, best, s.step),
            xp.where(wins, gap, s.gap),
            s.trial + 1,
            new,
            s.is_rough | is_rough & (s.trial >= 0),
            ~(wins & (gap <= _AGREE) | is_over & (s.trial >= 0)),
            s.runs + 1,
        )

    trial = xp.where((most > 0) & (most < small), -2, 0).astype(first.dtype)
    gap, is_active = xp.full_like(first, _USABLE), ~is_usual & xp.isfinite(height)
    state = Search(first, gap, trial, here, np.False_, is_active, np.int32(0))
    if xp is jnp:
        state = jax.lax.while_loop(lambda s: s.is_active, tried, state)
        return jax.lax.stop_gradient(state)
    while state.is_active:
        state = tried(state)
    return state
