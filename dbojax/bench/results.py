"""The measurements of a benchmark."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from dbojax import _check
from dbojax.bench.components import short_name
from dbojax.bench.experiment import Experiment

StepSizes = tuple[float, float]  # upper, lower
Curve = dict[str, list[float]]  # the columns of one run, with a row per evaluation

# The columns that are no scores, with their titles.
COSTS = {
    "megabytes": "sent over one link (MB)",
    "total_megabytes": "sent over all links (MB)",
    "step": "steps",
    "rounds": "communication rounds",
    "gradients": "gradients per node",
    "products": "Hessian-vector products per node",
    "tangents": "Jacobian-vector products per node",
    "seconds": "time (s)",
}


class Trial(NamedTuple):
    """One try of the tuning."""

    step_sizes: StepSizes
    loss: float  # on validation data; infinite if the run diverged


@dataclasses.dataclass(frozen=True)
class Outcome:
    """The runs of one method."""

    name: str  # as the experiment has it
    label: str
    control: bool  # whether x was frozen
    step_sizes: StepSizes
    trials: list[Trial]  # empty if the step sizes were given or stored
    curves: list[Curve]  # by seed; one that diverged ends there

    @property
    def finished(self) -> list[Curve]:
        """The curves that did not diverge."""
        return [c for c in self.curves if math.isfinite(c["validation_loss"][-1])]

    def column(self, name: str) -> np.ndarray:
        """Return a column as ``(evaluations, seeds)``; NaN after a run diverged."""
        rows = max(len(curve[name]) for curve in self.curves)
        values = np.full((rows, len(self.curves)), np.nan)
        for seed, curve in enumerate(self.curves):
            values[: len(curve[name]), seed] = curve[name]
        return np.where(np.isfinite(values), values, np.nan)

    def final(self, name: str) -> np.ndarray:
        """Return the last value of each run that did not diverge."""
        return np.array([curve[name][-1] for curve in self.finished])

    def cost_to(self, score: str, target: float, cost: str = "megabytes") -> float:
        """Return the cost until the seeds' mean score reaches a target, or inf."""
        [rows] = np.nonzero(self.column(score).mean(1) >= target)
        return float(self.column(cost)[rows[0]].mean()) if len(rows) else math.inf

    def mean(self, name: str) -> float:
        """Return the mean last value of the runs that did not diverge, or NaN."""
        return float(self.final(name).mean()) if self.finished else math.nan


@dataclasses.dataclass(frozen=True)
class Comparison:
    """The outcomes of one experiment."""

    experiment: Experiment
    dataset: str  # the name of the copy that was read
    tuning: str  # where the step sizes come from, in words
    outcomes: list[Outcome]

    def outcome(self, name: str) -> Outcome:
        """Return a method's outcome; the control's name is ``frozen <method>``."""
        return {outcome.name: outcome for outcome in self.outcomes}[name]

    @property
    def title(self) -> str:
        """The heading of its table and figure."""
        task = short_name(self.experiment.task)
        return self.experiment.title or f"{task} on {self.dataset}"

    @property
    def scores(self) -> list[str]:
        """The names of the task's scores."""
        return [name for name in self.outcomes[0].curves[0] if name not in COSTS]

    @property
    def score(self) -> str:
        """The main score: ``test_accuracy``, or the task's first one on test data."""
        tests = [name for name in self.scores if name.startswith("test_")]
        if "test_accuracy" in tests:
            return "test_accuracy"
        return tests[0] if tests else "validation_loss"

    @property
    def target(self) -> float | None:
        """98 % of the best final accuracy; None for other scores."""
        finals = [o.final(self.score).mean() for o in self.outcomes if o.finished]
        is_accuracy = self.score == "test_accuracy"
        return 0.98 * float(max(finals)) if finals and is_accuracy else None


@dataclasses.dataclass(frozen=True)
class Results:
    """The comparisons of a benchmark, and the versions and devices that made them."""

    comparisons: list[Comparison]
    environment: dict[str, str]

    def rows(self) -> Iterator[dict[str, Any]]:
        """Yield one row for each method, seed and evaluation."""
        for comparison in self.comparisons:
            for outcome in comparison.outcomes:
                who = {"experiment": comparison.title, "method": outcome.label}
                for seed, curve in enumerate(outcome.curves):
                    for values in zip(*curve.values(), strict=True):
                        yield (
                            who | {"seed": seed} | dict(zip(curve, values, strict=True))
                        )

    def to_frame(self) -> Any:
        """Return the rows of ``results.csv`` as a pandas DataFrame."""
        return _check.require("pandas", "`to_frame`", "bench").DataFrame(self.rows())
