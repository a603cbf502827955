"""The check: measure the status of any method's result, by means over the nodes.

It solves the lower level at x and at x0, and then searches for a smaller F near x.
"""

import math
from typing import Any, NamedTuple

import numpy as np

from dbojax._solver import _field, _lower, _messages, _newton, _search
from dbojax._solver._lbfgs import dot, norm
from dbojax._solver._lower import Accuracy, Lower
from dbojax._solver._newton import Point, Settings, Solve
from dbojax._solver._node import Vector
from dbojax._solver._personal import PersonalNodes
from dbojax._solver._questions import Absent, Nodes, Question, flat
from dbojax._solver._search import ROUNDINGS, OutOfRounds, Search, Tolerance
from dbojax._solver._solution import End, Run
from dbojax.base import Traffic
from dbojax.hypergradients._roots import NOT_EXAMINED

SUCCESS = "success"
BUDGET = "budget spent"
WORSE = "worse than the start"
LOWER = "lower level"
NOT_FINITE = "not finite"
NO_MINIMUM = "no minimum"
STALLED = "stalled"
UNCHECKED = "unchecked"
ABSENT = "client absent"


class Verdict(NamedTuple):
    """A status, and the measurements behind it."""

    status: str
    message: str


class _Decided(Exception):
    """Ends the check early; the arguments are a status, its cause, and any advice."""


class Check:
    """The check of one run.

    Args:
        nodes: the nodes, with the problem and its start.
        settings: of Newton's method, which takes the steps.
        run: the run of any method.
        rtol: further decrease of F that a solution may allow, relative to F(x0) - F(x).
        budget: largest number of rounds.
    """

    def __init__(
        self, nodes: Nodes, settings: Settings, run: Run, rtol: float, budget: int
    ):
        self.nodes, self.settings, self.run = nodes, settings, run
        self.rtol, self.budget, self.like = rtol, budget, nodes.node.x
        self.traffic = Traffic()
        self.loss = run.loss  # F(x), once it is measured
        self.last: Question | None = None
        self.values = f"The method estimates F as {run.loss:.6g}." * math.isfinite(
            run.loss
        )
        self.search: Search | None = None

    def verdict(self) -> Verdict:
        """Return the status with its cause, all that was measured, and any advice."""
        try:
            self._check_end()
            with np.errstate(all="ignore"):
                status, cause, *advice = self._measure()
        except _Decided as decided:
            status, cause, *advice = decided.args
        except OutOfRounds:
            cause = f"The check needs more than `check_rounds={self.budget}` rounds."
            status, advice = UNCHECKED, []
        except Absent as error:
            status, cause, advice = ABSENT, str(error), []
        except KeyboardInterrupt:
            status, cause, advice = UNCHECKED, "The check was interrupted.", []
        gain = self.search and _messages.gain(self.search)
        return Verdict(
            status, " ".join(filter(None, [cause, self.values, gain, *advice]))
        )

    def _check_end(self) -> None:
        """Decide what needs no further rounds."""
        run = self.run
        if run.end == End.INTERRUPTED:
            advice = "To continue, pass `resume=result`."
            raise _Decided(UNCHECKED, "The run was interrupted.", advice)
        if run.end == End.ABSENT:
            raise _Decided(ABSENT, run.advice)
        is_checked = self.budget and run.end != End.DIVERGED
        if is_checked and self.nodes.is_detached(flat(run.x), self.nodes.vector(run.y)):
            cause = f"F cannot be measured: {_messages.detached(self.settings)}"
            raise _Decided(LOWER, cause)
        if run.end == End.LOWER_BUDGET:
            least = "norm of the field" if self.settings.lower.is_field else "g"
            cause = (
                f"The lower level used the budget of {run.traffic.rounds} rounds. x is "
                f"the start, and y has the smallest {least} so far."
            )
            raise _Decided(LOWER, cause, run.advice, self._inexact())
        if run.end == End.DIVERGED:
            fault = self.nodes.fault(self.settings.origin, self.nodes.initial())
            raise _Decided(
                NOT_FINITE, f"At the start, {fault}" if fault else run.advice
            )
        if not self.budget:
            raise _Decided(UNCHECKED, "The check is switched off.")

    def _measure(self) -> tuple[str, ...]:
        """Return the status, its cause, and any advice."""
        x, y = flat(self.run.x), self.nodes.vector(self.run.y)
        end, seen = self._solve_at_end(x, y)
        end, first, rounding = self._compare_with_start(end)
        settings = _search.localized(self.settings, x, self.like)
        point = _search.evaluated(settings, end, self._ask)
        if not _lower.finite(point.gradient):
            raise self._failure("At x", _lower.NOT_FINITE, 0.0, x, end.y)
        tolerance = self._tolerance(settings, point, end, first - end.value)
        if end.value - first > tolerance.near + ROUNDINGS * rounding:
            return WORSE, ""
        doubt = ""
        if isinstance(end, Lower) and settings.lower.is_field:
            doubt = self._check_root(end, first - end.value)
        else:
            self._check_curvature(end)
        wrong_y = self._error_of_y(y, end, abs(seen - end.value), tolerance.near)
        search = self.search = Search(self._ask, settings, point, end, tolerance)
        del end  # it holds a dozen vectors like y
        try:
            self._explore(search, first)
        except OutOfRounds:
            if not search.found:
                raise
        if search.found:
            return self._unfinished(wrong_y)
        if wrong_y:
            return LOWER, wrong_y
        active = _messages.active_bounds(settings, x, self.like)
        return UNCHECKED if doubt else SUCCESS, doubt, active, self._run_off(search)

    def _run_off(self, search: Search) -> str:
        """Say if F has its infimum at infinity, provided that rounds are left."""
        try:
            entry = search.run_off(self.like)
        except OutOfRounds:
            return ""
        return (
            "" if entry is None else _messages.run_off(search.start.x, entry, self.like)
        )

    def _ask(self, question: Question) -> Any:
        if self.traffic.rounds >= self.budget:
            raise OutOfRounds
        answer, sent = self.nodes.ask(question, self.last)
        self.last = question._replace(vectors=())
        if self.run.traffic.total and not self.run.traffic.down:
            # Without a server, one node asks the others along a spanning tree.
            total = (self.nodes.count - 1) * (sent.message + sent.down)
            sent = Traffic(max(sent.message, sent.down), total, sent.rounds)
        self.traffic += sent
        return answer

    def _solve_at_end(self, x: Vector, y: Vector) -> tuple[Solve, float]:
        """Return a rough solve at x, and f(x, y)."""
        run, settings = self.run, self.settings
        where = "At x" if norm(x - settings.origin) else "At the start"
        end = _newton.first_solve(settings, x, y, Accuracy(0.0, 0.1))
        if run.lower and not len(run.history) and run.end == End.CONVERGED:
            end = run.lower  # the same solve has just failed
        elif run.lower:
            end = run.lower.restart(x, y, self._accuracy(run.first[0], run.loss))
        seen = run.loss if end is run.lower else math.nan
        try:
            while end.running:
                answer = self._ask(end.question(settings.lower))
                end = end.advance(settings.lower, answer)
                seen = end.first
        finally:
            if math.isfinite(seen):
                self.values = f"f(x, y) is {seen:.6g}"
                after = f", and {end.seen:.6g} after the check's steps of y."
                self.values += "." if seen == end.seen else after
        return self._solved(end, where), seen

    def _accuracy(self, first: float, value: float) -> Accuracy:
        """Return an accuracy of F that is small beside the tolerance."""
        scale = min(abs(first - value), _newton.MUCH * abs(value))
        return Accuracy(0.05 * self.rtol * scale if scale > 0 else 0.0, exact=True)

    def _compare_with_start(self, end: Solve) -> tuple[Solve, float, float]:
        """Return an accurate solve at x, F(x0), and the error of that."""
        self.values = f"F is about {end.value:.3g}."
        first, error = self._first(end)
        fine = self._accuracy(first, end.value)
        good = max(2 * fine.absolute, end.rounding(self.settings.lower.eps))
        if end.error > good or not end.accuracy.exact:
            end = self._solved(end.restart(end.x, end.y, fine), "At x")
        self.loss, self.values = end.value, f"F is {end.value:.6g}"
        if math.isnan(first):
            self.values += "; at the start, the lower level could not be solved."
        else:
            was = f"about {first:.3g}" if error > 1e-3 * abs(first) else f"{first:.6g}"
            self.values += f", and was {was} at the start."
        return end, first, error

    def _first(self, end: Solve) -> tuple[float, float]:
        """Return F(x0) and its error, which is small beside the decrease of F."""
        settings, (first, error) = self.settings, self.run.first
        # Real clients may have changed their data since the run.
        if error + abs(end.value - self.run.loss) <= 0.1 * (first - end.value):
            return first, error
        rough = Accuracy(0.0, 0.01, exact=True)
        start = _newton.first_solve(
            settings, settings.origin, self.nodes.initial(), rough
        )
        start = _search.finished(settings, start, self._ask)
        fine = Accuracy(0.01 * abs(start.value - end.value), exact=True)
        if start.phase == _lower.SOLVED and start.error > fine.absolute:
            start = start.restart(start.x, start.y, fine)
            start = _search.finished(settings, start, self._ask)
        if start.phase != _lower.SOLVED:
            return math.nan, math.inf
        return start.value, start.error + start.rounding(settings.lower.eps)

    def _tolerance(
        self, settings: Settings, point: Point, end: Solve, decrease: float
    ) -> Tolerance:
        """Return the decrease of F that x may allow, after a start of any quality."""
        floor, size = ROUNDINGS * point.rounding, abs(point.value)
        # A start at the solution leaves no decrease. Then the last digits of F do not
        # count, unless they are much of its change over half the size of x.
        if not self.rtol * decrease > (digits := settings.rtol * size):
            x = (point.x / 2).clip(settings.low, settings.high)
            half = end.restart(x, end.y, Accuracy(digits, iterations=25))
            half = _search.finished(settings, half, self._ask)
            if half.phase == _lower.SOLVED:
                floor = max(floor, min(digits, self.rtol * (half.value - end.value)))
        near = max(floor, self.rtol * decrease)
        much = min(_newton.MUCH * self.rtol, 0.9) * size
        return Tolerance(near, max(floor, min(near, much)))

    def _solved(self, state: Solve, where: str) -> Solve:
        """Finish a lower solve; its failure decides the status."""
        state = _search.finished(self.settings, state, self._ask)
        if state.phase != _lower.SOLVED:
            raise self._failure(where, state.phase, state.evidence, state.x, state.y)
        return state

    def _failure(
        self, where: str, cause: str, evidence: float, x: Vector, y: Vector
    ) -> _Decided:
        if cause == _lower.NOT_FINITE:
            other = "an objective or a derivative is not finite on the way to y*(x)."
            return _Decided(NOT_FINITE, f"{where}, {self.nodes.fault(x, y) or other}")
        smoothing = "" if self.settings.lower.is_field else _messages.SMOOTHING
        advice = [smoothing, self._inexact()] * (cause != _lower.UNBOUNDED)
        fault = _messages.failure(self.settings, cause, evidence)
        return _Decided(LOWER, f"{where}, {fault}", *advice)

    def _inexact(self) -> str:
        """Return the way on if y is a network, or the root of a field."""
        if self.settings.lower.is_field:
            return _messages.FIELD
        if not self.run.lower:  # not Newton's method
            return _messages.NETWORK
        methods = {Nodes: _messages.SHARED, PersonalNodes: _messages.PERSONAL}
        return methods.get(type(self.nodes), "")  # real clients take no method

    def _check_curvature(self, end: Solve) -> None:
        """Require that g determines y, in all directions in which f changes."""
        measured = "its equilibrated Hessian has a curvature of {:.2g}".format
        least = end.least_curvature(self.settings.lower, self._ask)
        if least < _lower.SADDLE:
            cause = f"At x, g has a saddle point in y: {measured(least)}."
            raise _Decided(LOWER, cause, "If `y0` is constant, draw it at random.")
        if abs(end.curvature) < 10 * self.settings.lower.eps and end.residual > 0.01:
            self.loss = end.seen  # without the correction by z, which is undefined
            self.values = f"f is {end.seen:.6g} at a minimum of g."
            cause = f"At x, g is singular in y: {measured(end.curvature)}"
            raise _Decided(LOWER, f"{cause} in a direction in which f changes.")

    def _check_root(self, end: Lower, decrease: float) -> str:
        """Require a stable root, at which the rounding of the field does not hide F.

        Return a sentence if its stability is unknown.
        """
        lower = self.settings.lower
        if (flaw := _field.flaw(end, lower, self._ask)) not in ("", NOT_EXAMINED):
            raise _Decided(LOWER, f"At x, {flaw}", _messages.FIELD)
        # The tolerance excuses rounding errors, but these grow with the condition.
        rounding = lower.eps * norm(end.y / end.linear.scale)  # of r
        noise = rounding * abs(dot(end.values.f_y, end.z)) ** 0.5
        plain = 1e-3 * abs(end.value) + ROUNDINGS * end.rounding(lower.eps)
        if noise > max(plain, self.rtol * decrease):
            cause = f"At x, rounding the field can change F by {noise:.2g}."
            raise _Decided(LOWER, cause, _messages.FIELD)
        return flaw

    def _error_of_y(self, y: Vector, end: Solve, error: float, tolerance: float) -> str:
        """Describe the error of y, if it is large or matters for f."""
        size = max(norm(end.y), norm(end.y - self.nodes.initial()))
        distance = norm(y - end.y) / (size or 1)
        allowed = 0.01 if error > tolerance else 0.3
        # In the y of a normal map, large multipliers can hide any error of the rest.
        if self.settings.lower.is_field and error > max(
            tolerance, abs(end.value) / 100
        ):
            allowed = 0.0
        if distance <= allowed:
            return ""
        return (
            f"y is far from y*(x): the relative distance is {distance:.2g}, and "
            f"f(x, y) differs from F(x) by {error:.2g}."
        )

    def _explore(self, search: Search, first: float) -> None:
        """Search until F has fallen beyond the tolerance, or no way is left."""
        descent = search.descend()
        runaway = self.run.end == End.RUNAWAY or descent.phase == _newton.RUNAWAY
        if runaway and search.gain > ROUNDINGS * search.start.rounding:
            cause = _messages.runaway(self.settings, descent.point.x, self.like)
            raise _Decided(NO_MINIMUM, cause)
        search.require_slowing()
        before = search.gain
        search.walk()
        if self.run.end != End.CONVERGED:  # else Newton's method has just tried
            search.escape(first)
        if not search.found and search.gain - before > 0.1 * search.tolerance.far:
            search.descend()
        if not search.found:
            self._check_descent(descent, search.tolerance.near)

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

    def _unfinished(self, wrong_y: str) -> tuple[str, ...]:
        """Return the verdict on a run from whose x F still falls."""
        if self.run.end == End.CONVERGED:
            cause = "The method stopped on a plateau or at a saddle point."
            return STALLED, cause, wrong_y
        if self.run.end == End.STOPPED:
            return BUDGET, "A callback stopped the run.", wrong_y
        return BUDGET, "", wrong_y, self.run.advice
