"""Find the options that had no effect, by comparing finished runs."""

import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from dbojax.bench._outcomes import ESTIMATE, Curve


class Tried(NamedTuple):
    """A finished trial of a search."""

    values: Mapping[str, Any]
    seed: int
    curve: Curve


def note(names: Iterable[str]) -> str:
    """Return the note of a row on which these options had no effect."""
    return " and ".join(f"`{name}`" for name in names) + " had no effect"


def untimed(curves: Sequence[Curve]) -> str:
    """Write out what runs computed; their seconds differ in any case."""
    timed = "seconds", ESTIMATE
    return repr([[c[name] for name in c if name not in timed] for c in curves])


def has_ended(curves: Sequence[Curve]) -> bool:
    """Return whether any run did not diverge; those that do may all look alike."""
    return any(math.isfinite(curve["validation_loss"][-1]) for curve in curves)


def are_equal(a: Sequence[Curve], b: Sequence[Curve]) -> bool:
    """Return whether two rows computed the same runs, of which one did not diverge."""
    # Curves take long to write out, so the last losses are compared first.
    ends = {repr([curve["validation_loss"][-1] for curve in own]) for own in (a, b)}
    return len(ends) == 1 and has_ended(a) and untimed(a) == untimed(b)


def differing(a: Mapping[str, Any], b: Mapping[str, Any]) -> list[str]:
    """Return the keywords that two runs do not have in common."""
    return [name for name in {**a, **b} if repr(a.get(name)) != repr(b.get(name))]


def idle(trials: Sequence[Tried]) -> list[str]:
    """Return the names whose values were varied alone, and never changed a trial."""
    is_idle: dict[str, bool] = {}
    for a, b in itertools.combinations(trials, 2):
        names = differing(a.values, b.values) if a.seed == b.seed else []
        if len(names) == 1 and has_ended([a.curve, b.curve]):
            so_far = is_idle.get(names[0], True)
            is_idle[names[0]] = so_far and are_equal([a.curve], [b.curve])
    return [name for name in is_idle if is_idle[name]]
