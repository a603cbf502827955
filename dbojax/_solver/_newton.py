"""The server of Newton's method: projected L-BFGS in x, as a state machine.

The server uses nothing but means over the nodes. `update` is a pure function from a
state and an answer to the next state and question, and `dbo.save` can store the state.
So the same server runs on stacked data, on a mesh, and with real clients::

    state = init(settings, x, y)
    asked = question(settings, state)
    while asked:
        state, asked = update(settings, state, mean_answer(asked))

A step of x uses the last `_PAIRS` steps, without the entries that a bound blocks. A
rejected step is divided by 4, and the largest allowed step follows the length of the
accepted ones. Before the method stops, it tries long steps in the entries that have not
moved.
"""

import itertools
import math
from typing import Any, NamedTuple

import jax
import numpy as np

from dbojax._solver import _lbfgs, _lower, _personal
from dbojax._solver._lbfgs import Pairs, dot, inner, norm
from dbojax._solver._lower import Accuracy, Lower
from dbojax._solver._node import Vector
from dbojax._solver._questions import Question
from dbojax.hypergradients._bounds import blocked

Solve = Lower | _personal.PersonalLower

# Phases in which a run has ended.
CONVERGED = "converged"  # or no step lowers F
RUNAWAY = "runaway"
FAILED = "failed"  # at the start; the lower solve has the cause

MUCH = 10  # while x moves, the decrease of F counts as at most this many times |F|
BAD = 100  # this many times more is a bad start, after which F must stop falling
_PAIRS = 30
_ACCURACY = 0.3  # error of f at a trial, relative to the expected decrease of F
_FAR = 1e9  # units that x must move to count as running away


class Settings(NamedTuple):
    """What does not change during a run."""

    lower: _lower.Settings
    low: Vector  # bounds of x
    high: Vector
    origin: Vector  # x0
    unit: Vector  # steps and gradients of x are in these units
    rtol: float  # progress at which the run ends, relative to the decrease of F


class Point(NamedTuple):
    """An iterate."""

    x: Vector
    y: Vector
    gradient: Vector
    value: float = math.nan  # F(x)
    error: float = math.inf  # of f(x, y)
    rounding: float = 0.0  # of F
    exact: bool = False  # whether solving again would not help


class Obstacle(NamedTuple):
    """The last trial that could not be evaluated, unless F rose before it."""

    x: Vector
    cause: str = ""  # phase of the lower solve
    evidence: float = 0.0
    expected: float = 0.0  # the largest decrease of F that such a trial promised


class State(NamedTuple):
    """State of the server between two rounds."""

    point: Point  # the latest iterate
    lower: Solve  # at a trial, or at the iterate itself
    pairs: Pairs
    direction: Vector
    obstacle: Obstacle
    phase: str = "lower"  # "hypergradient", or how the run ended
    size: float = 0.0  # of the trial step; 0 while the iterate itself is evaluated
    radius: float = 0.5  # of the trust region, in the maximum norm
    iteration: int = 0
    first: float = math.nan  # F(x0)
    gains: tuple[float, ...] = (math.inf,) * 10  # decreases of F in the latest steps
    parabola: float = math.inf  # its decrease, along the last rejected step
    promise: float = 0.0  # the largest such decrease that shorter steps did not refute


def init(settings: Settings, x: Vector, y: Vector) -> State:
    """Return the state before the first round."""
    return around(first_solve(settings, x, y, Accuracy(0.0, 0.1)))


def first_solve(settings: Settings, x: Vector, y: Vector, accuracy: Accuracy) -> Solve:
    """Begin a lower solve; if y has rows, each node runs its own."""
    if y.ndim > 1:
        return _personal.init(x, y, accuracy)
    return _lower.init(settings.lower, x, y, accuracy)


def around(lower: Solve) -> State:
    """Return the state of a run that begins with this lower solve."""
    x, zero = lower.x, 0 * lower.x
    pairs = Pairs(((zero, zero),) * _PAIRS)
    return State(Point(x, lower.y, zero), lower, pairs, zero, Obstacle(x))


def restarted(settings: Settings, state: State, point: Point) -> State:
    """Return the state of a run that continues at a point, without curvature pairs."""
    known = {"point": point, "first": state.first, "iteration": state.iteration + 1}
    return _refine(settings, around(state.lower)._replace(**known))


def solution(state: State) -> tuple[Vector, Vector]:
    """Return the best x and y so far."""
    return state.point.x, state.point.y if state.size else state.lower.y


def question(settings: Settings, state: State) -> Question | None:
    """Return what the server asks next; None if the run has ended."""
    lower = state.lower
    if state.phase == "hypergradient":
        return hypergradient(settings, lower)
    return lower.question(settings.lower) if state.phase == "lower" else None


def hypergradient(settings: Settings, lower: Solve) -> Question:
    """Return the question for the hypergradient of a finished solve."""
    if isinstance(lower, Lower) and settings.lower.is_field and settings.lower.hessian:
        return Question("adjoint", lower.x, lower.y, lower.linear.directions[1:])
    return Question("hypergradient", lower.x, lower.y, (lower.z,))


@np.errstate(all="ignore")  # a trial may overflow; it is then rejected
def update(
    settings: Settings, state: State, answer: Any
) -> tuple[State, Question | None]:
    """Take the mean answer to the last question; return the state and the next one."""
    if state.phase == "hypergradient":
        state = _accept(settings, state, settings.unit * answer)
    else:
        state = state._replace(lower=state.lower.advance(settings.lower, answer))
        if not state.lower.running:
            state = _judge(settings, state)
    return state, question(settings, state)


def point_of(settings: Settings, lower: Solve, gradient: Vector) -> Point:
    """Return the point of a finished solve, given its gradient in units of x."""
    eps = settings.lower.eps
    rounding = lower.rounding(eps) + 4 * eps * norm(gradient * lower.x / settings.unit)
    if lower.error > lower.accuracy.absolute and not lower.accuracy.relative:
        rounding += lower.error  # the solve ended at the rounding of g
    return Point(lower.x, lower.y, gradient, lower.value, lower.error, rounding)


def relative(settings: Settings, x: Vector, move: Vector) -> float:
    """Return the largest move of an entry, relative to its size.

    That size is at most its distance from the start, and at least 1 or a smaller unit.
    """
    size = abs(x).clip(max=abs(x - settings.origin)).clip(settings.unit.clip(max=1))
    return float(abs(move / size).max())


def _expected(settings: Settings, point: Point, x: Vector) -> float:
    """Return the decrease of F from a point to x, to first order."""
    return abs(dot(point.gradient, (x - point.x) / settings.unit))


def _judge(settings: Settings, state: State) -> State:
    """After a lower solve, ask for the hypergradient or reject the trial."""
    point, lower = state.point, state.lower
    expected = _expected(settings, point, lower.x)
    if lower.phase != _lower.SOLVED:
        if not state.size:
            return state._replace(phase=FAILED)
        largest = max(expected, state.obstacle.expected)
        obstacle = Obstacle(lower.x, lower.phase, lower.evidence, largest)
        return _backtrack(settings, state._replace(obstacle=obstacle))
    # The correction of f by z holds only while it is small. Where g is nearly flat, a
    # solve can end at the rounding of g with a correction of any size.
    is_unsure = lower.seen - lower.value > MUCH * max(
        expected, point.error, point.rounding
    )
    gain = point.value - (lower.seen if is_unsure else lower.value)
    # Below the rounding of F, only its gradient can guide the steps.
    hidden = max(expected, -gain) <= point.rounding
    # A step without curvature pairs has a guessed length, and may end on a plateau.
    enough = (1e-4 if state.pairs.used else 0.1) * expected
    if not state.size or gain > enough or hidden:
        return state._replace(phase="hypergradient")
    parabola = expected * expected / (4 * (expected - gain) or 1)
    # At a kink it shrinks with the step. Once it stays, longer steps have misled.
    is_smooth = state.size < 1 and parabola > state.parabola / 2
    promise = parabola if is_smooth else max(state.promise, parabola)
    changes = {"promise": promise, "parabola": parabola, "obstacle": Obstacle(lower.x)}
    return _backtrack(settings, state._replace(**changes))


def _accept(settings: Settings, state: State, gradient: Vector) -> State:
    """Make the point of the lower solve the iterate, and plan the next step."""
    old, lower = state.point, state.lower
    if not _lower.finite(gradient):
        return _judge(
            settings, state._replace(lower=lower._replace(phase=_lower.NOT_FINITE))
        )
    exact = lower.accuracy.exact and not state.size
    new = point_of(settings, lower, gradient)._replace(exact=exact)
    state = state._replace(point=new)
    if not state.size:
        first = state.first if state.iteration else new.value
        return _plan(settings, state._replace(first=first))
    s, t = (new.x - old.x) / settings.unit, gradient - old.gradient
    state = state._replace(
        pairs=state.pairs.add(s, t) if dot(s, t) > 0 else state.pairs._replace(used=0),
        radius=max(state.radius * state.size, 2 * float(abs(s).max())),
        iteration=state.iteration + 1,
        gains=(*state.gains[1:], old.value - new.value),
        size=0.0,
    )
    return (
        state._replace(phase=RUNAWAY)
        if _runs_away(settings, state)
        else _plan(settings, state)
    )


def _runs_away(settings: Settings, state: State) -> bool:
    """Return whether x or F has left the range in which its start is visible."""
    distance = abs((state.point.x - settings.origin) / settings.unit.clip(1)).max()
    overflows = state.point.value < -(abs(state.first) + 1e-30) / settings.lower.eps**2
    overflows = overflows and state.first and state.iteration > 5 and distance > 1
    return bool(distance > _FAR or (overflows and state.gains[-1] > state.gains[-2]))


def _plan(settings: Settings, state: State) -> State:
    """Choose a direction, or end the run."""
    point = state.point
    direction, predicted = _direction(settings, state)
    small = _negligible(settings, state)
    slow = max(sum(state.gains[-5:]), predicted) <= small
    slow = slow or sum(state.gains) <= point.rounding
    if state.first - point.value > MUCH * abs(point.value):
        # Steps that enter a narrow valley begin tiny, and gain little until they grow.
        last = state.pairs.slots[-1][0]
        slow = slow and not 0 < 1.5 * norm(last) < norm(direction)
    if slow or not norm(direction):
        return (
            state._replace(phase=CONVERGED) if point.exact else _refine(settings, state)
        )
    state = state._replace(direction=direction)
    expected = _expected(settings, point, _trial(settings, state, 1.0))
    if point.error > max(3 * expected, point.rounding) and not point.exact:
        return _refine(settings, state, _ACCURACY * expected)
    return _try(settings, state, 1.0)


def _negligible(settings: Settings, state: State) -> float:
    decrease = state.first - state.point.value
    # After a bad start, any progress is small beside the decrease so far.
    steps = sum((abs(s) for s, _ in state.pairs.slots[-10:]), abs(state.direction))
    if relative(settings, state.point.x, settings.unit * steps) > 1e-3:
        most = MUCH * abs(state.point.value)
        decrease = most / BAD if decrease > BAD * most else min(decrease, most)
    return max(settings.rtol * decrease, state.point.rounding)


def _direction(settings: Settings, state: State) -> tuple[Vector, float]:
    """Return the L-BFGS step of the free entries, and the decrease that it predicts."""
    x, gradient = state.point.x, state.point.gradient
    active = blocked(x, gradient, settings.low, settings.high)
    gradient = gradient * ~active
    pairs = [(s * ~active, t * ~active) for s, t in state.pairs.latest()]
    convex = jax.device_get([inner(s, t) > 0 for s, t in pairs])
    pairs = [_lbfgs.normalized(*pair) for pair in itertools.compress(pairs, convex)]
    if not pairs:
        return -state.radius * (gradient / (float(abs(gradient).max()) or 1)), math.inf
    step = _lbfgs.inverse(pairs, 1 / dot(pairs[-1][1], pairs[-1][1]), gradient)
    longest = max(float(abs(step).max()), state.radius)
    return -state.radius / longest * step, dot(gradient, step)


def _trial(settings: Settings, state: State, size: float) -> Vector:
    x = state.point.x + size * settings.unit * state.direction
    return x.clip(settings.low, settings.high)


def _try(settings: Settings, state: State, size: float) -> State:
    """Begin the lower solve at a trial, as accurately as its comparison needs."""
    x = _trial(settings, state, size)
    tolerance = _ACCURACY * _expected(settings, state.point, x)
    accuracy = Accuracy(tolerance, iterations=25)
    lower = state.lower.restart(x, state.point.y, accuracy)
    return state._replace(lower=lower, phase="lower", size=size)


def _backtrack(settings: Settings, state: State) -> State:
    """Shorten the step; if that does not help, doubt the iterate, then the pairs."""
    point, size = state.point, state.size / 4
    if size < 0.1 and not point.exact:
        return _refine(settings, state._replace(radius=state.radius * size))
    if size < 1e-3 and state.pairs.used:
        return _plan(settings, state._replace(pairs=state.pairs._replace(used=0)))
    if size < 1e-9:
        return state._replace(phase=CONVERGED)
    return _try(settings, state, size)


def _refine(settings: Settings, state: State, tolerance: float | None = None) -> State:
    """Evaluate the iterate again; by default, as accurately as the run could need."""
    accuracy = Accuracy(0.1 * _negligible(settings, state), exact=True)
    if tolerance is not None:
        accuracy = Accuracy(tolerance)
    lower = state.lower.restart(state.point.x, state.point.y, accuracy)
    return state._replace(lower=lower, phase="lower", size=0.0)
