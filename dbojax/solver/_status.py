"""The check: measure the status of any method's result, by means over the nodes.

It solves the lower level at x0 and at x, and then takes exact steps from x.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import jax
import numpy as np

from dbojax import _trees
from dbojax.base import Traffic
from dbojax.solver import _lower, _newton
from dbojax.solver._lbfgs import norm
from dbojax.solver._lower import Accuracy, Lower
from dbojax.solver._newton import Settings
from dbojax.solver._questions import Absent, Nodes, Question, Vector, flat
from dbojax.solver._solution import End, Run

SUCCESS = "success"
BUDGET = "budget spent"
WORSE = "worse than the start"
LOWER = "lower level"
NOT_FINITE = "not finite"
NO_MINIMUM = "no minimum"
STALLED = "stalled"
UNCHECKED = "unchecked"
ABSENT = "client absent"

_STEPS = 100  # of the descent from x, at most
_ROUNDINGS = 10  # changes of F within this many rounding errors do not count
_LONG_STEPS = 0.03, 0.1, 0.3, 1, 2, 2, 2, 2, 2, 2, 2  # in units of x
_FAILURES = {
    _lower.UNBOUNDED: "g is unbounded below in y: it fell to {:.3g} without slowing.",
    _lower.NOT_SMOOTH: "g is not smooth in y: along a short step, its gradient changes "
    "{:.2g} times as much as its Hessian predicts.",
    _lower.UNCONVERGED: "Newton's method finds no minimum of g in y: the Newton "
    "decrement is still {:.2g}.",
}


class Verdict(NamedTuple):
    """A status, and the measurements behind it."""

    status: str
    message: str


class _Decided(Exception):
    """Ends the check early; the arguments are those of a `Verdict`."""


class Check:
    """The check of one run.

    Args:
        nodes: the nodes, with the problem and its start.
        settings: of Newton's method, which takes the exact steps.
        rtol: further decrease of F that a solution may allow, relative to F(x0) - F(x).
        budget: largest number of rounds.
    """

    def __init__(self, nodes: Nodes, settings: Settings, rtol: float, budget: int):
        self.nodes, self.settings = nodes, settings._replace(exact=True)
        self.rtol, self.budget = rtol, budget
        self.traffic = Traffic()
        self.loss: float | None = None  # F(x), once it is measured

    def verdict(self, run: Run) -> Verdict:
        """Return the status of a run."""
        if run.end == End.INTERRUPTED:
            message = "The run was interrupted. To continue, pass `resume=result`."
            return Verdict(UNCHECKED, message)
        if run.end == End.ABSENT:
            return Verdict(ABSENT, run.advice)
        if run.end == End.LOWER_BUDGET:
            message = (
                f"The lower level used the budget of {run.traffic.rounds} rounds. x is "
                "the start, and y has the smallest g so far."
            )
            return Verdict(LOWER, f"{message} {run.advice}")
        try:
            if run.end == End.DIVERGED:
                fault = self.nodes.fault(self.settings.origin, flat(self.nodes.node.y))
                message = f"At the start, {fault}" if fault else run.advice
                return Verdict(NOT_FINITE, message)
            if not self.budget:
                return Verdict(UNCHECKED, "The check is switched off.")
            with np.errstate(all="ignore"):
                return self._measure(run)
        except _Decided as decided:
            return Verdict(*decided.args)
        except Absent as error:
            return Verdict(ABSENT, str(error))
        except KeyboardInterrupt:
            return Verdict(UNCHECKED, "The check was interrupted.")

    def _measure(self, run: Run) -> Verdict:
        first, rounding, seen, end = self._values(run)
        decrease = first - end.value
        noise = _ROUNDINGS * end.rounding(self.settings.lower.eps)
        values = f"F is {end.value:.6g}, and was {first:.6g} at the start."
        if -decrease > noise + _ROUNDINGS * rounding:
            return Verdict(WORSE, values)
        self._check_curvature(end)
        tolerance = max(self.rtol * decrease, noise)
        wrong_y = self._error_of_y(flat(run.y), end, abs(seen - end.value), tolerance)
        value, descent = end.value, self._descend(end, tolerance)
        tolerance = max(tolerance, _ROUNDINGS * descent.point.rounding)
        gain = max(value - descent.point.value, 0)
        runaway = run.end == End.RUNAWAY or descent.phase == _newton.RUNAWAY
        if runaway and gain > noise:
            return Verdict(NO_MINIMUM, f"{self._runaway(descent.point.x)} {values}")
        if gain <= tolerance:
            gain = max(gain, value - self._beyond_plateau(descent, tolerance))
        if gain > tolerance:
            falls = f"{values} Exact steps lower it by at least {gain:.2g} more."
            return _unfinished(run, f"{falls} {wrong_y}".rstrip())
        self._check_descent(descent, tolerance)
        if wrong_y:
            return Verdict(LOWER, f"{wrong_y} {values}")
        message = f"{values} Exact steps lower it by {gain:.2g} more."
        return Verdict(SUCCESS, message + self._active_bounds(flat(run.x)))

    def _ask(self, question: Question) -> Any:
        if self.traffic.rounds >= self.budget:
            message = f"The check needs more than `check_rounds={self.budget}` rounds."
            raise _Decided(UNCHECKED, message)
        answer, traffic = self.nodes.ask(question)
        self.traffic += traffic
        return answer

    def _values(self, run: Run) -> tuple[float, float, float, Lower]:
        """Return F(x0), its rounding error, f(x, y), and the lower solve at x."""
        lower, rough = self.settings.lower, Accuracy(0.0, 1e-3, exact=True)
        origin, at_start, at_end = self.settings.origin, "At the start", "At x"
        start = _lower.init(lower, origin, flat(self.nodes.node.y), rough)
        start = self._solved(start, at_start)
        first, rounding = start.value, start.rounding(lower.eps)
        error, solution = start.error, start.y
        del start  # it holds a dozen vectors like y
        end = self._solved(_lower.init(lower, flat(run.x), flat(run.y), rough), at_end)
        # Only now is the decrease known, to which both errors must be small.
        seen, fine = end.first, Accuracy(0.05 * self.rtol * abs(first - end.value))
        fine = fine._replace(exact=True)
        if error > max(fine.absolute, rounding):
            start = _lower.init(lower, origin, solution, fine)
            first = self._solved(start, at_start).value
        if end.error > max(fine.absolute, end.rounding(lower.eps)):
            end = self._solved(_lower.restart(end, end.x, end.y, fine), at_end)
        self.loss = end.value
        return first, rounding, seen, end

    def _finished(self, state: Lower) -> Lower:
        while state.running:
            answer = self._ask(_lower.question(self.settings.lower, state))
            state = _lower.advance(self.settings.lower, state, answer)
        return state

    def _solved(self, state: Lower, where: str) -> Lower:
        """Finish a lower solve; its failure decides the status."""
        state = self._finished(state)
        if state.phase != _lower.SOLVED:
            raise self._failure(where, state.phase, state.evidence, state.x, state.y)
        return state

    def _failure(
        self, where: str, cause: str, evidence: float, x: Vector, y: Vector
    ) -> _Decided:
        if cause != _lower.NOT_FINITE:
            return _Decided(LOWER, f"{where}, {_FAILURES[cause].format(evidence)}")
        other = "an objective or a derivative is not finite on the way to y*(x)."
        return _Decided(NOT_FINITE, f"{where}, {self.nodes.fault(x, y) or other}")

    def _check_curvature(self, end: Lower) -> None:
        """Require that g determines y, in all directions in which f changes."""
        curvature, residual = end.linear.curvature, end.linear.errors[1]
        measured = f"its equilibrated Hessian has a curvature of {curvature:.2g}"
        # Conjugate gradients can report negative curvature that is due to rounding.
        if curvature < -1e-3 and self.settings.lower.hessian:
            raise _Decided(LOWER, f"At x, g has a saddle point in y: {measured}.")
        if abs(curvature) < 10 * self.settings.lower.eps and residual > 0.01:
            where = "in a direction in which f changes"
            raise _Decided(LOWER, f"At x, g is singular in y: {measured} {where}.")

    def _error_of_y(self, y: Vector, end: Lower, error: float, tolerance: float) -> str:
        """Describe the error of y, if it is large or matters for f."""
        size = max(norm(end.y), norm(end.y - flat(self.nodes.node.y)))
        distance = norm(y - end.y) / (size or 1)
        if distance <= (0.01 if error > tolerance else 0.3):
            return ""
        return (
            f"y is far from y*(x): the relative distance is {distance:.2g}, and "
            f"f(x, y) differs from F(x) by {error:.2g}."
        )

    def _descend(self, end: Lower, tolerance: float) -> _newton.State:
        """Take exact steps, until it is clear whether F falls beyond the tolerance."""
        # Far from its start, rounding would undo a step of x of the usual length.
        moved = abs(end.x - self.settings.origin) / self.settings.unit
        state = _newton.around(end)
        state = state._replace(radius=max(state.radius, 0.01 * float(moved.max())))
        asked = _newton.question(self.settings, state)
        while asked and state.iteration < _STEPS:
            if end.value - state.point.value > tolerance:
                # While the gains grow, F may turn out to have no minimum.
                growing = state.iteration < 2 or state.gains[-1] > state.gains[-2]
                if not growing or self.traffic.rounds >= self.budget:
                    break
            state, asked = _newton.update(self.settings, state, self._ask(asked))
        return state

    def _beyond_plateau(self, state: _newton.State, tolerance: float) -> float:
        """Return the least F on a path that follows only the signs of the gradient.

        L-BFGS cannot see entries whose slope is tiny, such as the logarithm of a weak
        penalty. As in Rprop, each entry takes growing steps until its slope turns.
        """
        point, lower, settings = state.point, state.lower, self.settings
        signs = (point.gradient < 0) * 1.0 - (point.gradient > 0)
        x, y, least = point.x, point.y, point.value
        accuracy = Accuracy(0.1 * tolerance, exact=True, iterations=25)
        for size in _LONG_STEPS:
            trial = (x + size * settings.unit * signs).clip(settings.low, settings.high)
            if not norm(trial - x) or point.value - least > tolerance:
                break
            lower = self._finished(_lower.restart(lower, trial, y, accuracy))
            if lower.phase != _lower.SOLVED:
                break
            y, least = lower.y, min(least, lower.value + lower.error)
            gradient = self._ask(Question("hypergradient", trial, y, (lower.z,)))
            descends = signs * gradient < 0
            x, signs = trial * descends + x * ~descends, signs * descends
        return least

    def _check_descent(self, state: _newton.State, tolerance: float) -> None:
        """Require that the descent gained little because there is little to gain."""
        lower, obstacle, point = state.lower, state.obstacle, state.point
        if state.phase == _newton.FAILED:
            raise self._failure("At x", lower.phase, lower.evidence, lower.x, lower.y)
        if obstacle.cause and obstacle.expected > tolerance:
            where, (x, cause, evidence, _) = "Next to x, where F would fall", obstacle
            raise self._failure(where, cause, evidence, x, point.y)
        if state.promise > tolerance and state.phase == _newton.CONVERGED:
            advice = " If F is smooth, use float64." * (self.settings.lower.eps > 1e-10)
            raise _Decided(
                STALLED,
                f"No step lowers F, although its gradient predicts a decrease of "
                f"{state.promise:.2g}. The cause is a kink of F, or rounding.{advice}",
            )

    def _by_leaf(self, vector: Vector) -> dict[str, Vector]:
        x = self.nodes.node.x
        pairs = zip(jax.tree.leaves_with_path(x), _trees.spans(x), strict=True)
        return {
            f"x{jax.tree_util.keystr(path)}": vector[start:stop]
            for (path, _), (start, stop) in pairs
        }

    def _runaway(self, x: Vector) -> str:
        moves = self._by_leaf(abs(x - self.settings.origin) / self.settings.unit)
        name = max(moves, key=lambda name: float(moves[name].max(initial=-math.inf)))
        size = float(abs(self._by_leaf(x)[name]).max())
        return f"F still falls where `{name}` has reached a magnitude of {size:.2g}."

    def _active_bounds(self, x: Vector) -> str:
        active = self._by_leaf((x <= self.settings.low) | (x >= self.settings.high))
        counts = [
            f"{int(entries.sum())} of {entries.size} in `{name}`"
            for name, entries in active.items()
            if entries.any()
        ]
        return f" Active bounds: {', '.join(counts)}." if counts else ""


def _unfinished(run: Run, message: str) -> Verdict:
    """Return the verdict on a run from whose x F still falls."""
    if run.end == End.CONVERGED:
        return Verdict(STALLED, f"The method stopped on a plateau. {message}")
    if run.end == End.STOPPED:
        return Verdict(BUDGET, f"A callback stopped the run. {message}")
    return Verdict(BUDGET, f"{message} {run.advice}")
