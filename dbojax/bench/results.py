"""The results of a benchmark."""

from __future__ import annotations

import dataclasses
from typing import Any

from dbojax._helpers import _check
from dbojax.bench import report
from dbojax.bench._outcomes import (
    COSTS,
    Comparison,
    Curve,
    Outcome,
    StepSizes,
    Tables,
    Trial,
)

__all__ = ["COSTS", "Comparison", "Curve", "Outcome", "Results", "StepSizes", "Trial"]


@dataclasses.dataclass(frozen=True, repr=False)
class Results(Tables):
    """The comparisons of a benchmark, and the versions and devices that made them.

    A notebook shows its tables, and ``print`` those of the terminal.
    """

    def to_frame(self) -> Any:
        """Return the rows of ``results.csv`` as a pandas DataFrame."""
        return _check.require("pandas", "`to_frame`", "bench").DataFrame(self.rows())

    def to_latex(self) -> str:
        """Return the tables of ``summary.tex``."""
        return report.as_latex(self)

    def figure(self, name: str = "curves") -> Any:
        """Draw the figure ``"curves"``, ``"sweep"``, ``"systems"`` or ``"tuning"``."""
        return report.figure(self, name)

    def __str__(self) -> str:
        return report.as_text(self)

    __repr__ = __str__

    def _repr_html_(self) -> str:
        return report.as_html(self)
