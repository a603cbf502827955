"""Search for a smaller F near x, also where the gradient does not show one."""

import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from dbojax._helpers import _trees
from dbojax._solver import _lower, _newton
from dbojax._solver._lbfgs import norm
from dbojax._solver._lower import Accuracy
from dbojax._solver._newton import Point, Settings, Solve
from dbojax._solver._node import Vector
from dbojax._solver._questions import Question, held
from dbojax.base import Tree
from dbojax.hypergradients._bounds import blocked

ROUNDINGS = 10  # changes of F within this many rounding errors do not count
_STEPS = 10, 100  # of a descent, at least and at most
_PERTURBATION = 0.01  # in units of x
_TINY = 0.01  # a smaller unit may be due to a start next to zero
_FAR = 10  # beyond this, an exponential or a sigmoid has saturated
_CANDIDATES = 4  # entries of x that may have run off
_LONG_STEPS = 0.03, 0.1, 0.3, 1, 2, 2, 2, 2, 2, 2, 2
_GROWING_STEPS = 2 * 4.0 ** np.arange(1, 63)  # across the range of float32


class OutOfRounds(Exception):
    """The budget does not allow another question."""


def sizes(x: Vector, like: Tree) -> Vector:
    """Return for each entry the root mean square of its leaf."""
    leaves = [np.asarray(x[a:b], float) for a, b in _trees.spans(like) if a < b]
    roots = [np.full(leaf.size, np.sqrt(np.mean(leaf**2))) for leaf in leaves]
    return held(np.concatenate(roots))


def localized(settings: Settings, x: Vector, like: Tree) -> Settings:
    """Give new units to the entries that have left the scale of their start."""
    unit = settings.unit
    size = abs(x).clip(sizes(x, like).clip(unit).clip(max=1))
    left = (size > 100 * unit) | (size < unit / 10)
    return settings._replace(unit=size * left + unit * ~left)


def finished(settings: Settings, lower: Solve, ask: Callable) -> Solve:
    """Run a lower solve to its end."""
    while lower.running:
        lower = lower.advance(settings.lower, ask(lower.question(settings.lower)))
    return lower


def _free(settings: Settings, point: Point) -> Vector:
    return ~blocked(point.x, point.gradient, settings.low, settings.high)


class Tolerance(NamedTuple):
    """The decrease of F that a solution may allow."""

    near: float
    far: float  # at points whose distance from x is much of its size; at most `near`

    @property
    def after_bad_start(self) -> bool:
        """True if the decrease from x0 says nothing about the scale of F."""
        return self.near > _newton.BAD * self.far


class Search:
    """The best point that descents and long steps from x have found.

    Args:
        ask: returns the mean answer to a question.
        settings: of Newton's method, which takes the steps.
        point: x, with F and its gradient.
        lower: a solve near x, for its preconditioner.
        tolerance: beyond it, the search ends.
    """

    def __init__(
        self,
        ask: Callable[[Question], Any],
        settings: Settings,
        point: Point,
        lower: Solve,
        tolerance: Tolerance,
    ):
        self.ask, self.settings, self.tolerance = ask, settings, tolerance
        self.start, self.best, self.lower = point, point, lower

    @property
    def gain(self) -> float:
        """The decrease of F from x to the best point."""
        return self.start.value - self.best.value

    @property
    def distance(self) -> float:
        """The distance from x to the best point, relative to the size of x."""
        return _newton.relative(self.settings, self.start.x, self.best.x - self.start.x)

    @property
    def allowed(self) -> float:
        """The tolerance that applies at the best point."""
        return self.tolerance.far if self.distance > 0.05 else self.tolerance.near

    @property
    def found(self) -> bool:
        """True if the gain shows that x is no solution."""
        return self.gain > self.allowed

    def escape(self, first: float) -> None:
        """Move only the entries whose steps may have had no effect, given F(x0).

        They have not moved, or only in tiny units, or they are so large that a function
        of them may have saturated. Steps of the others would turn their slopes.
        """
        settings, point = self.settings, self.start
        free, tiny = _free(settings, point), settings.unit < _TINY
        unmoved = abs(point.x - settings.origin) < 1e-3 * settings.unit
        idle = free & (unmoved | (not first - point.value > 1e3 * point.rounding))
        large = (abs(point.x) > 10) & (point.x * point.gradient >= 0)
        for entries in (idle | tiny, large):
            if not self.found:
                self.walk(entries)
        if idle.any() and not self.found:
            sides = settings.low, settings.high
            low, high = (held(np.where(idle, side, self.best.x)) for side in sides)
            unit = settings.unit * ~tiny + tiny
            self.descend(settings._replace(low=low, high=high, unit=unit))

    def descend(self, settings: Settings | None = None) -> _newton.State:
        """Take L-BFGS steps from the best point; return the state after the last one.

        They start from a perturbed x, so that they leave a maximum or a saddle point.
        """
        start, x, settings = self.best, self.best.x, settings or self.settings
        noise = np.random.default_rng(0).uniform(-1, 1, x.size)
        move = _PERTURBATION * settings.unit * held((noise + np.sign(noise)) / 2)
        move = move * _free(settings, start)
        outside = (x + move < settings.low) | (x + move > settings.high)
        perturbed = (x + move * (1 - 2 * outside)).clip(settings.low, settings.high)
        state, flattened = self._descent(settings, start, perturbed, 2 * _PERTURBATION)
        returned = state.point.value - start.value <= 0.1 * self.tolerance.far
        if self.found or (returned and flattened):
            return state._replace(promise=0.0)  # it was one of the perturbed point
        # Long steps from x itself show a kink, or where F cannot be evaluated.
        return self._descent(settings, start, x, 0.5)[0]

    def require_slowing(self) -> None:
        """After a bad start, tolerate a gain only if a second descent adds far less."""
        gain, noise = self.gain, ROUNDINGS * self.start.rounding
        visible = max(1e-3 * self.tolerance.far, noise)
        if self.tolerance.after_bad_start and gain > visible and not self.found:
            self.descend()
            if self.gain > 1.3 * gain and self.distance > 0.005:
                self.tolerance = Tolerance(visible, visible)

    def walk(self, entries: Vector = True) -> None:
        """Follow only the signs of the gradient from the best point, in some entries.

        L-BFGS cannot see entries whose slope is tiny, such as the logarithm of a weak
        penalty. As in Rprop, each entry takes long steps until its slope turns. After
        these, its steps grow while F is linear along them. A large entry approaches
        zero by factors, so that it cannot step over a valley.
        """
        settings, (x, y, gradient, *_) = self.settings, self.best
        signs, growing = _downhill(x, gradient) * entries, True
        accuracy = Accuracy(0.05 * self.tolerance.far, iterations=25)
        for size in itertools.chain(_LONG_STEPS, _GROWING_STEPS):
            inward = (signs * x < 0) & (abs(x) > 2)
            if size > max(_LONG_STEPS):
                signs = signs * (growing | inward)
            elif self.found and entries is True:
                return
            steps = size * settings.unit
            steps = steps.clip(max=0.6 * abs(x)) * inward + steps * ~inward
            trial = (x + steps * signs).clip(settings.low, settings.high)
            if not norm(trial - x):
                return
            lower = finished(settings, self.lower.restart(trial, y, accuracy), self.ask)
            if lower.phase != _lower.SOLVED:
                return
            point = evaluated(settings, lower, self.ask)
            self._note(point, lower)
            descends = signs * _downhill(trial, point.gradient) > 0
            x, signs = trial * descends + x * ~descends, signs * descends
            slope, before = abs(point.gradient), abs(gradient)
            fading = slope < 0.9 * before
            growing = ~fading & ((slope < 1.1 * before) | (settings.unit < _TINY))
            left = abs(signs * slope * fading).sum() * sum(_LONG_STEPS)
            if size >= 1 and left < 0.1 * self.tolerance.far:
                signs = signs * ~fading
            y, gradient = point.y, point.gradient

    def run_off(self, like: Tree) -> int | None:
        """Return an entry of x that has gone far, and only stops because F flattens.

        At a minimum, a quarter of its way back would cost a sixteenth of the whole way.
        The two extreme entries of each leaf are the candidates.
        """
        settings, x = self.settings, self.start.x
        inside = (x > settings.low) & (x < settings.high)
        way = np.asarray(inside * (x - settings.origin))
        relative = way / np.asarray(abs(settings.origin) / _FAR + 1)
        leaves = [(a, relative[a:b]) for a, b in _trees.spans(like) if a < b]
        ends = {a + int(i) for a, own in leaves for i in (own.argmin(), own.argmax())}
        far = [i for i in ends if abs(relative[i]) > _FAR and abs(x[i]) > _FAR]
        small = max(0.01 * self.tolerance.far, ROUNDINGS * self.start.rounding)
        for i in sorted(far, key=lambda i: -abs(relative[i]))[:_CANDIDATES]:
            back = held(way * (np.arange(way.size) == i))
            rise = self._rise(x - back / 4, small)
            if rise <= small and self._rise(x - back, small) > max(100 * rise, small):
                return i
        return None

    def _rise(self, x: Vector, visible: float) -> float:
        """Return the rise of F from the start to a point; NaN if unknown."""
        accuracy = Accuracy(visible / 10, iterations=25)
        lower = self.lower.restart(x, self.start.y, accuracy)
        lower = finished(self.settings, lower, self.ask)
        return (
            lower.value - self.start.value if lower.phase == _lower.SOLVED else np.nan
        )

    def _note(self, point: Point, lower: Solve) -> None:
        """Keep a point if F is smaller there, even with the error of its solve."""
        self.lower, bound = lower, point.value + point.error
        if bound < self.best.value:
            self.best = point._replace(value=bound)

    def _descent(
        self, settings: Settings, start: Point, x: Vector, radius: float
    ) -> tuple[_newton.State, bool]:
        """Descend from an x near the start; also return whether the gradient shrank."""
        accuracy = Accuracy(0.01 * self.tolerance.far, exact=True, iterations=25)
        state = _newton.around(self.lower.restart(x, start.y, accuracy))
        state, slopes = state._replace(radius=radius), []
        asked = _newton.question(settings, state)
        while asked:
            before, lower = state.point, state.lower
            state, asked = _newton.update(settings, state, self.ask(asked))
            if (point := state.point) is before:
                continue
            self._note(point, lower)
            slopes.append(norm(point.gradient * _free(settings, point)))
            left, given = (abs((a - start.x) / settings.unit) for a in (point.x, x))
            undone = left.max() < given.max() / 30
            if undone or self._has_decided(state):
                break
        steep = not slopes or slopes[-1] > max(0.3 * slopes[0], self.tolerance.near)
        return state, not steep

    def _has_decided(self, state: _newton.State) -> bool:
        """Return whether it is clear if a descent gains more than the tolerance."""
        gains, (least, most) = state.gains, _STEPS
        if state.iteration >= most:
            return True
        if self.found:  # while gains double with the steps, F may have no minimum
            return state.iteration >= 2 and gains[-1] < 1.8 * gains[-2]
        # At a kink or in a narrow valley, early gains say nothing of later ones.
        if state.promise > self.tolerance.near or self.tolerance.after_bad_start:
            return False
        recent = sum(gains[-5:])
        slowing = state.iteration >= least and recent < 2 * sum(gains[:5])
        return slowing and self.gain + 10 * recent <= self.tolerance.far


def _downhill(x: Vector, gradient: Vector) -> Vector:
    """Return the signs of a descent step; without a slope, a large entry shrinks."""
    slope = gradient + x * ((gradient == 0) & (abs(x) > 2))
    return (slope < 0) * 1.0 - (slope > 0)


def evaluated(settings: Settings, lower: Solve, ask: Callable) -> Point:
    """Return the point of a finished solve, with its hypergradient."""
    gradient = ask(_newton.hypergradient(settings, lower))
    return _newton.point_of(settings, lower, settings.unit * gradient)
