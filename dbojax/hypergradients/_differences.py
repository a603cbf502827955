"""The step and the end points of a finite difference, on vectors of NumPy or JAX."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

Array = Any  # of NumPy on the host, and of JAX in a program
_SHRINK = 4.0  # ratio of successive steps
_AGREE, _USABLE = 0.05, 0.3  # relative gaps between their quotients
_TOLERANCE = 2e-3  # relative changes below this may be the noise of a solver
_ZERO = 1e-8  # the smallest scale that is tried for an entry of 0


def unit_step(eps: float) -> float:
    """Return the step for entries of order 1, far above the rounding error ``eps``."""
    return 1e-4 if eps < 1e-10 else 1e-2 if eps < 1e-5 else 0.1


def ends(x: Array, move: Array, low: Array, high: Array) -> tuple[Array, Array]:
    """Return two points within the bounds that differ by ``move``.

    Entries without room ahead take a backward difference.
    """
    back = move * ((x + move < low) | (x + move > high))
    return (x - back).clip(low, high), (x + (move - back)).clip(low, high)


def is_steep(change: Array, y: Array) -> Array:
    """Return whether a step changed y so much that its quotient needs confirming.

    For a pole, a power or an exponential, the quotient's relative error is about the
    relative change.
    """
    return ~(_size(change) <= _AGREE * _size(y)) & (_size(y) > 0)


class Search(NamedTuple):
    """The state of `search`."""

    step: Array  # the best so far
    gap: Array  # of its quotient from the next one, relative
    trial: Array  # 0 has the longest step; -2 and -1 have the short pair
    last: Array  # quotient
    short: Array  # the quotient of trial -2
    spread: Array  # its distance from that of trial -1, which bounds its error
    is_rough: Array  # whether quotients grew, as they do not at a stationary point
    is_active: Array
    runs: Array

    @property
    def ok(self) -> Array:
        """True if a step is confirmed, or nothing speaks against the first one."""
        return (self.gap < _USABLE) | ~self.is_rough


def search(
    quotient: Callable[[Array], Array],
    here: Array,
    x: Array,
    unit: float,
    eps: float,
    room: Array,
    doubts: Any = False,
) -> Search:
    """Choose a step, by trials unless the smallest entry is of order 1.

    An entry of 0.001 may be a ridge, which needs a step relative to it, or a logarithm
    near 0, for which that step is lost in the solver's noise. An entry of 1000 may
    likewise be a scale or a position. Only the function can tell. So a pair of steps
    tries the shorter reading. If their quotients differ, the step of the longer
    reading shrinks until two successive quotients agree.

    Args:
        quotient: the difference quotient for a step.
        here: the function's value at x, in at least float32.
        x: the entries that move, in that dtype.
        unit: the step for entries of order 1.
        eps: relative rounding error of x and the function.
        room: the longest step that the bounds allow.
        doubts: whether the step without trials has failed `is_steep`.
    """
    xp: Any = jnp if isinstance(here, jax.Array) else np
    sizes, height = abs(x), _size(here)
    least, most = sizes.min(), sizes.max()
    fraction = unit**0.5 / 2  # of an entry, by which it may move without a trial
    small, noise = unit / _SHRINK / fraction, eps * height
    # Entries of both signs pass 0 all the time, and must not take many trials for it.
    is_centered = (x.min() < 0) & (x.max() >= 0) & (small <= most) & (
        fraction * least < unit
    ) | (most == 0)
    fraction = xp.where(is_centered, 3 * fraction, fraction)
    is_large = fraction * least > 1
    is_usual = (unit / _SHRINK <= fraction * least) & ~is_large
    visible = max(_TOLERANCE, 10 * eps) * height
    first = xp.minimum(unit, fraction * least)
    first = xp.minimum(xp.where(is_usual, first, unit * xp.maximum(least, 1)), room)
    first = xp.where(doubts, first / _SHRINK, first)
    longer = _SHRINK * xp.maximum(unit, 30 * eps * most)  # of the short pair
    has_pair = xp.where(is_large, longer < first, (most > 0) & (most < small))
    paired = xp.where(is_large, longer, xp.minimum(unit * most, room)) / _SHRINK**2
    shortest = unit / _SHRINK * xp.where(sizes > 0, sizes, _ZERO).min(initial=1)
    floor = xp.maximum(shortest / 1e3, 10 * eps * least)

    def tried(s: Search) -> Search:
        step = xp.where(s.trial < 0, paired, first) / _SHRINK**s.trial
        new, is_pair = quotient(step), (s.trial == -1) | (s.trial > 0)
        now, before = _size(new), _size(s.last)
        slope, change = xp.maximum(now, before), now * step
        spread = _size(new - s.last) + noise / step
        gap = spread / xp.where(slope > 0, slope, 1)
        wins = is_pair & (slope > 0) & (gap < s.gap)
        # Across a large change, quotients may roughly agree by chance. Or they follow
        # a trend, of which the short pair has shown that it does not hold at x.
        is_near = (change <= 10 * visible) | (height == 0)
        wins &= is_near | (gap <= _AGREE / 10)
        wins &= _size(new - s.short) <= 5 * s.spread + _AGREE * slope
        grows = is_pair & (now > 2 * before)
        is_rough = grows & (change > visible) | (height > 0) & ~(change <= height)
        # Only a visible change, as near a pole, is followed below the shortest step.
        is_over = ~(step > xp.where(is_near, shortest, floor)) | ~xp.isfinite(step)
        is_over |= change <= 10 * noise
        passes = is_centered & (s.trial == 1) & (spread * step <= visible + noise)
        is_over |= passes & is_near & ~grows
        is_over |= (s.trial > 1) & (s.gap < _USABLE) & (gap > 2 * s.gap) & is_near
        # The longer step has less noise, and the shorter one less of a known curvature.
        best = xp.where(s.trial > 1, step, _SHRINK * step)
        return Search(
            xp.where(wins, best, s.step),
            xp.where(wins, gap, s.gap),
            s.trial + 1,
            new,
            xp.where(s.trial == -2, xp.nan_to_num(new), s.short),
            xp.where((s.trial == -1) & (slope > 0), spread, s.spread),
            s.is_rough | is_rough & (s.trial >= 0),
            ~(wins & (gap <= _AGREE) | is_over & (s.trial >= 0)),
            s.runs + 1,
        )

    trial = xp.where(has_pair, -2, 0).astype(first.dtype)
    gap, spread = xp.full_like(first, _USABLE), xp.full_like(first, np.inf)
    state = Search(
        step=first,
        gap=gap,
        trial=trial,
        last=here,
        short=here,
        spread=spread,
        is_rough=np.False_,
        is_active=(~is_usual | doubts) & xp.isfinite(height),
        runs=np.int32(0),
    )
    if xp is jnp:
        state = jax.lax.while_loop(lambda s: s.is_active, tried, state)
        return jax.lax.stop_gradient(state)
    while state.is_active:
        state = tried(state)
    return state


def _size(vector: Array) -> Array:
    return abs(vector).max(initial=0)
