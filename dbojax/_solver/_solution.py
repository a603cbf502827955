"""What `minimize` returns, and what it gets from the run of a method."""

import dataclasses
import enum
import math
import textwrap
from typing import Any, NamedTuple

from dbojax._runner import History
from dbojax.base import State, Traffic, Tree


class End(enum.Enum):
    """Why a run ended, in the method's own view."""

    CONVERGED = enum.auto()  # or it cannot continue
    RUNAWAY = enum.auto()
    BUDGET = enum.auto()
    LOWER_BUDGET = enum.auto()  # all of it went into lower solves at x0
    DIVERGED = enum.auto()
    STOPPED = enum.auto()  # by a callback
    INTERRUPTED = enum.auto()
    ABSENT = enum.auto()  # a real client has not answered
    SELECTED = enum.auto()  # an earlier iterate has the least held-out loss


class Run(NamedTuple):
    """A run of any method, before the check."""

    x: Tree
    y: Tree
    loss: float  # the method's estimate of F(x)
    history: History
    traffic: Traffic
    end: End
    state: State  # from which the run continues
    advice: str  # after a spent budget, a divergence or an absence
    lower: Any = None  # the last lower solve of Newton's method
    first: tuple[float, float] = (
        math.nan,
        math.inf,
    )  # its F(x0), and the error of that
    problem: str = ""  # its digest of the objectives and the data
    best: Any = None  # the iterate that early stopping keeps


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Solution:
    """The result of :func:`minimize`, whose reference lists the statuses."""

    x: Tree  # without a node axis
    y: Tree  # the method's estimate of y*(x); with a node axis only if it is personal
    loss: float  # F(x) as the check measured it; failing that, the method's estimate
    status: str
    message: str  # the measurements behind the status
    history: History  # a row for each iteration of Newton's method, or for each step
    traffic: Traffic  # all rounds and bytes of the method, also of rejected steps
    check_traffic: Traffic  # those of the check
    _run: Run

    @property
    def success(self) -> bool:
        """True if the check found a local minimum, within the tolerance."""
        return self.status == "success"

    def plot(self, x: str = "rounds", y: str = "hyperobjective", **options: Any) -> Any:
        """Plot one column of the history against another, see `dbo.plots.curves`."""
        is_default = y == "hyperobjective"  # which some methods lack
        return self.history.plot(x, None if is_default else y, **options)

    def __repr__(self) -> str:
        def cost(traffic: Traffic) -> str:
            return f"{traffic.rounds} rounds, {traffic.total / 1e6:.3g} MB"

        lines = {
            "status": self.status,
            "message": textwrap.fill(self.message, 79).replace("\n", "\n" + 9 * " "),
            "loss": f"{self.loss:.6g}",
            "cost": f"{cost(self.traffic)}; the check: {cost(self.check_traffic)}",
        }
        return "\n".join(f"{name:>7}: {text}" for name, text in lines.items())
