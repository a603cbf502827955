"""Evaluate F(x) by Newton's method in y, as a state machine.

`question` returns what a state needs to know, and `advance` takes the mean answer.
"""

import math
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

from dbojax._solver import _linear
from dbojax._solver._lbfgs import dot, norm
from dbojax._solver._linear import Linear
from dbojax._solver._node import Values, Vector
from dbojax._solver._questions import Question
from dbojax.hypergradients._local import (
    NOT_FINITE,
    NOT_SMOOTH,
    RUNAWAY,
    SADDLE,
    SOLVED,
    UNBOUNDED,
    UNCONVERGED,
    Accuracy,
    sufficient,
)

_EQUILIBRATIONS = 4  # rounds before the first products
RESIDUAL = 1e-3  # of z, beyond which the hypergradient is not known
# Relative residuals of the step and of z, and the most rounds that they may take.
_TIGHT = (1e-2, RESIDUAL), 100
_LOOSE = (0.3, 0.1), 20


class Settings(NamedTuple):
    """What does not change during a run."""

    hessian: bool  # whether the nodes send whole Hessians
    eps: float  # machine epsilon of the nodes
    # Whether g is |r|² / 2 of a field. None has no leaf, as stored digests require.
    is_field: Literal[True] | None = None

    @property
    def tight(self) -> tuple[tuple[float, float], int]:
        """The tolerances of the linear systems with `Accuracy.exact`."""
        return _TIGHT


class Lower(NamedTuple):
    """State of a solve at one x."""

    x: Vector
    y: Vector  # has the smallest g so far
    values: Values  # at y, without the curvature
    linear: Linear
    accuracy: Accuracy
    phase: str = "values"  # the name of the next question, or how the solve ended
    warmup: int = 0  # remaining rounds that only equilibrate H
    size: float = 0.0  # of the Newton step that is tried; 0 for the initial y
    iteration: int = 0
    first: float = math.nan  # f at the initial y
    decrement: float = math.inf  # of the last Newton step, ∇g · step
    surprise: float = math.inf  # second-order change of f along that step
    runaway: int = 0
    error: float = math.inf  # estimate of |f(x, y) - F(x)|
    evidence: float = 0.0  # of a failure

    @property
    def running(self) -> bool:
        """True if there is a next question."""
        return self.phase in ("values", "products")

    @property
    def z(self) -> Vector:
        """The solution of H z = ∇f."""
        return self.linear.solutions[1]

    @property
    def value(self) -> float:
        """F(x), to second order in the error of y."""
        return self.values.f - dot(self.z, self.values.g_y)

    @property
    def seen(self) -> float:
        """f(x, y)."""
        return self.values.f

    @property
    def curvature(self) -> float:
        """The smallest Rayleigh quotient of S H S that the linear systems saw."""
        return self.linear.curvature

    @property
    def residual(self) -> float:
        """The relative residual of z."""
        return self.linear.errors[1]

    def rounding(self, eps: float) -> float:
        """Return the error of F that is due to rounding f and y."""
        return 4 * eps * (abs(self.values.f) + norm(self.values.f_y * self.y))

    def restart(self, x: Vector, y: Vector, accuracy: Accuracy) -> Lower:
        """Begin another solve, with the preconditioner and the z of the last one."""
        return Lower(x, y, self.values, self.linear, accuracy)

    def question(self, settings: Settings) -> Question:
        """Return the next question of a running solve."""
        if self.phase == "products":
            return Question("products", self.x, self.y, self.linear.directions)
        scale = () if settings.hessian else (self.linear.scale,)
        return Question("values", self.x, _trial(self), scale)

    def advance(self, settings: Settings, answer: Any) -> Lower:
        """Return the state after the answer to its question."""
        if self.phase == "products":
            if not finite(*answer):
                return self._replace(phase=NOT_FINITE)
            linear = _linear.advance(self.linear, self.values, answer, settings.eps)
            return _decide(settings, self._replace(linear=linear))
        if self.size:
            return _search(settings, self, answer)
        if not finite(*answer):
            return self._replace(phase=NOT_FINITE)
        if self.warmup:
            linear = _linear.equilibrated(self.linear, answer.curvature)
            return self._replace(linear=linear, warmup=self.warmup - 1)
        return _solve(settings, self._replace(first=answer.f), answer)

    def least_curvature(self, settings: Settings, ask: Callable) -> float:
        """Return the smallest eigenvalue of S H S, or an estimate from above."""
        if settings.hessian:
            return self.curvature

        def product(v):
            return ask(Question("products", self.x, self.y, (v,)))[0]

        return _linear.least_curvature(product, self.linear.scale, SADDLE)


def init(settings: Settings, x: Vector, y: Vector, accuracy: Accuracy) -> Lower:
    """Begin a first solve."""
    zero = 0 * y
    values = Values(math.nan, math.nan, zero, zero, None)
    linear = _linear.init(zero, settings.hessian)
    warmup = 0 if settings.hessian else _EQUILIBRATIONS
    return Lower(x, y, values, linear, accuracy, warmup=warmup)


def finite(*values: Any) -> bool:
    """Return whether all numbers and vectors are finite."""
    return all(
        math.isfinite(v if isinstance(v, float) else abs(v).max()) for v in values
    )


def _trial(state: Lower) -> Vector:
    return state.y - state.size * state.linear.solutions[0] if state.size else state.y


def _solve(settings: Settings, state: Lower, values: Values) -> Lower:
    """Begin the linear systems at a new y."""
    state = state._replace(values=values._replace(curvature=None))
    if settings.hessian:
        direct = _linear.least_squares if settings.is_field else _linear.direct
        linear = direct(state.linear, values, settings.eps)
        return _decide(settings, state._replace(linear=linear))
    linear = _linear.begin(_linear.equilibrated(state.linear, values.curvature), values)
    return state._replace(linear=linear, phase="products")


def _decide(settings: Settings, state: Lower) -> Lower:
    """Continue the linear systems, end the solve, or try a Newton step."""
    values, linear, accuracy = state.values, state.linear, state.accuracy
    decrement = abs(dot(values.g_y, linear.solutions[0]))
    # Cauchy-Schwarz bounds the change of f to first order. That bound is blind where
    # ∇f = 0, so the last step must have shown the curvature of f, too.
    error = math.sqrt(decrement * abs(dot(values.f_y, state.z)))
    if decrement and state.iteration:
        error += state.surprise * decrement / state.decrement
    tolerance = accuracy.absolute + accuracy.relative * abs(values.f - state.first)
    tolerance = max(tolerance, state.rounding(settings.eps))
    converging = state.iteration and decrement < state.decrement / 2
    rounded = state.decrement / 4 <= decrement <= _rounding(settings, state)
    rounded = rounded and state.runaway < 3  # else the rounding has grown with y
    solved = not decrement or rounded or (converging and error <= tolerance < math.inf)
    # A minimum of |r|² need not be a root. A step that leads to one removes most of r.
    visible = 100 * _rounding(settings, state) if settings.is_field else math.inf
    is_short = settings.is_field and decrement < values.g
    solved = solved and not (values.g > visible and (is_short or accuracy.exact))

    wanted, most = settings.tight if accuracy.exact else _LOOSE
    unsolved = linear.errors[0] > wanted[0] or (solved and linear.errors[1] > wanted[1])
    if (unsolved or is_short) and not linear.exhausted and linear.rounds < most:
        return state
    if solved:
        return state._replace(phase=SOLVED, error=error)
    steady = state.size == 1 and decrement > 0.9 * state.decrement
    runaway = state.runaway + 1 if steady else 0
    if runaway >= RUNAWAY:
        return state._replace(phase=UNBOUNDED, evidence=values.g)
    if state.iteration >= accuracy.iterations or decrement <= visible < values.g:
        return state._replace(phase=UNCONVERGED, evidence=decrement)
    return state._replace(
        phase="values", size=1.0, decrement=decrement, runaway=runaway
    )


def _rounding(settings: Settings, state: Lower) -> float:
    """Return the change of g that may be due to rounding g and y."""
    moved = 100 * settings.eps * norm(state.y / state.linear.scale)
    return 10 * settings.eps * abs(state.values.g) + moved * moved


def _search(settings: Settings, state: Lower, new: Values) -> Lower:
    """Accept the step of y, or backtrack."""
    old, step, noise = (
        state.values,
        state.linear.solutions[0],
        _rounding(settings, state),
    )
    if new.g == -math.inf:
        return state._replace(phase=UNBOUNDED, evidence=old.g)
    expected, fall, good = state.size * state.decrement, old.g - new.g, finite(*new)
    turn = dot(old.g_y - new.g_y, step) / state.decrement  # 1 at the line's minimum
    if good and sufficient(fall, turn, state.size, state.decrement, noise):
        surprise = abs(dot(new.f_y - old.f_y, step)) / state.size
        moved = {"y": _trial(state), "iteration": state.iteration + 1}
        return _solve(settings, state._replace(surprise=surprise, **moved), new)
    if expected <= noise / 10 or state.size < 1e-30:
        phase = NOT_SMOOTH if good else NOT_FINITE
        if good and state.decrement <= 100 * noise:
            return state._replace(phase=SOLVED, error=abs(dot(old.f_y, step)))
        return state._replace(phase=phase, evidence=turn / state.size)
    parabola = expected / (2 * (expected - fall)) if good else 0.0
    return state._replace(size=state.size * min(max(parabola, 0.1), 0.5))
