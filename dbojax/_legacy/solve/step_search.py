"""Search for the step size of x by short runs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from dbojax._helpers import _check

_TRIES = 14  # short runs of a search, at most


class Found(NamedTuple):
    """Result of a search."""

    upper_step: float
    tried: dict[float, float]  # loss of the short runs by step size
    edge: bool  # whether the best step size is the smallest or the largest one tried


def search(loss: Callable[[float, int], Any], steps: int) -> Found:
    r"""Search for the best step size of x by short runs.

    Each run takes a sixth of ``steps``. The first two runs try step sizes of 0.1 and
    0.3. If 0.1 is better, the next runs try smaller ones, otherwise larger ones, by
    factors of :math:`\sqrt{10}`, until the loss rises. The result is the best step size
    divided by this factor, because long runs need smaller step sizes.

    Args:
        loss: ``(upper_step, steps) -> loss`` at the end of a run of that length, with
            its whole schedule; NaN if it diverged. Return the upper loss at y*(x), e.g.
            ``history["hyperobjective"][-1]``. The loss at an inexact y may be too
            small, which leads to a wrong step size.
        steps: length of the run for which the step size is wanted.

    Raises:
        ValueError: if no step size gives a finite loss.

    Examples:
        >>> choice = search(lambda step, steps: abs(np.log10(step / 20)), steps=800)
        >>> choice.upper_step, len(choice.tried), choice.edge
        (10.0, 7, False)
    """
    _check.count(steps, "steps", "steps")
    tried: dict[int, float] = {}

    def at(place):
        value = float(loss(step_size(place), short_length(steps)))
        tried[place] = value if np.isfinite(value) else np.inf
        return tried[place]

    best, way = (-2, -1) if at(-2) <= at(-1) else (-1, 1)
    while len(tried) < _TRIES and (
        at(best + way) < tried[best] or tried[best] == np.inf
    ):
        best += way
    _check.that(
        tried[best] < np.inf,
        f"No step size from {step_size(min(tried))} to {step_size(max(tried))} gave a "
        "finite loss. The lower loss must be strongly convex in y.",
    )
    losses = {step_size(place): tried[place] for place in sorted(tried)}
    return Found(step_size(best - 1), losses, best in (min(tried), max(tried)))


def short_length(steps: int) -> int:
    """Return the steps of a short run."""
    return max(20, steps // 6)


def step_size(place: int) -> float:
    """Return ``10**(place / 2)`` in three digits, which a report can repeat exactly."""
    return float(f"{10 ** (place / 2):.3g}")
