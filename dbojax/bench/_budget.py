"""A limit on the cost of each run, in place of a number of steps."""

import math
from collections.abc import Mapping
from typing import NamedTuple

from dbojax._helpers import _check
from dbojax.bench import _names

CALLS = "gradients", "products", "tangents"
# The columns of a run whose sum each unit limits.
_COLUMNS = {
    "rounds": ("rounds",),
    "megabytes": ("total_megabytes",),
    "oracle_calls": CALLS,
}
_ROUNDING = 1e-9  # of a step; 0.3 / 0.1 is less than 3


class Budget(NamedTuple):
    """What one run may spend."""

    unit: str
    amount: float

    def __str__(self) -> str:
        return f"{self.amount} {self.unit.replace('_', ' ')}"

    def cost(self, columns: Mapping[str, float]) -> float:
        """Return what the columns of a run's costs amount to in this unit."""
        return sum(columns[name] for name in _COLUMNS[self.unit])

    def steps(self, each: float, per_evaluation: float, evaluations: int) -> int:
        """Return how many steps fit; a run has no more evaluations than steps."""
        first = each + per_evaluation
        rest = self.amount - evaluations * per_evaluation
        steps = math.floor(max(self.amount / first, rest / each) + _ROUNDING)
        message = f"`budget` must cover one step, which takes {first:g}; got {self}."
        _check.that(steps > 0, message)
        return steps


def parsed(text: str) -> Budget:
    """Read a budget such as ``rounds:330``."""
    unit, _, number = text.partition(":")
    unit, amount = unit.strip().replace("-", "_"), _names.value_of(number.strip())
    _check.that(
        unit in _COLUMNS and type(amount) in (int, float) and 0 < amount < math.inf,
        "`budget` must be rounds:N, megabytes:N or oracle_calls:N with a positive N, "
        f"got {text!r}.",
    )
    return Budget(unit, amount)
