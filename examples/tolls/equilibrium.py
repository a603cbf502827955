"""The logit equilibrium on pooled data, which scores tolls, and the simple rule."""

from typing import NamedTuple

import numpy as np
from roads import SMOOTHING, Town

DRIVERS, PLANNER = 0.15, 0.75  # weights of congestion: one's own delay, or everybody's


class Equilibrium(NamedTuple):
    """The traffic under some tolls."""

    y: np.ndarray
    flow: np.ndarray
    lower: float  # the minimum of the districts' sum of g
    time: float  # of all trips, in minutes
    gradient: np.ndarray  # of that time in the tolls


def _walks(town: Town, cost: np.ndarray) -> np.ndarray:
    """Sum exp(-sensitivity * cost) over all walks between each pair of nodes."""
    step = town.matrix(np.exp(-town.sensitivity * cost))
    return np.linalg.inv(np.eye(len(step)) - step)


def _demand(town: Town, cost: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the flows that drivers choose at fixed costs, and minus their Jacobian."""
    walks, weight = _walks(town, cost), np.exp(-town.sensitivity * cost)
    origin, goal = pairs = town.trips.nonzero()
    uses = (walks[:, town.tail] * weight)[origin] / walks[pairs][:, None]
    uses *= walks[town.head].T[goal]
    uses[uses < 1e-30] = 0  # subnormal products are slow
    flow = town.trips[pairs] @ uses
    around = walks.T @ (town.trips / np.where(town.trips > 0, walks, 1)) @ walks.T
    # The trips that take one road, and later another.
    in_turn = around[np.ix_(town.tail, town.head)] * walks[np.ix_(town.head, town.tail)]
    in_turn *= np.outer(weight, weight)
    moments = np.diag(flow) + in_turn + in_turn.T
    return flow, town.sensitivity * (moments - (uses.T * town.trips[pairs]) @ uses)


def solve(
    town: Town, tolls: np.ndarray, y: np.ndarray, weight: float = DRIVERS
) -> Equilibrium:
    """Find the equilibrium by Newton's method from y."""
    delay, pairs = weight * town.minutes, town.trips.nonzero()

    def lower(y: np.ndarray) -> float:
        cost = town.minutes + delay * y + tolls
        if cost.min() <= 0 or (walks := _walks(town, cost)[pairs]).min() < 1e-290:
            return np.inf
        supply = 0.8 * (delay * town.capacity) @ (y**2 + SMOOTHING) ** 0.625
        return supply + town.trips[pairs] @ np.log(walks) / town.sensitivity

    for _ in range(300):
        if not np.isfinite(value := lower(y)):
            break
        demand, response = _demand(town, town.minutes + delay * y + tolls)
        square = y**2 + SMOOTHING
        flow = town.capacity * y * square**-0.375
        slope = town.capacity * (y**2 / 4 + SMOOTHING) * square**-1.375 / delay
        hessian = response + np.diag(slope)  # in the roads' costs
        step = np.linalg.solve(hessian, flow - demand)
        if step @ (flow - demand) < 1e-13 * abs(value):
            minutes = town.minutes * (1 + DRIVERS * y)
            z = np.linalg.solve(hessian, flow * DRIVERS / weight + slope * minutes)
            return Equilibrium(y, flow, value, flow @ minutes, -response @ z)
        while lower(y - step / delay) > value - 0.3 * step @ (flow - demand):
            step /= 2
        y = y - step / delay
    raise ValueError(
        "The equilibrium was not found. `--sensitivity` times a travel time should be "
        "above 2 for the shortest road, and below 600 for the longest trip."
    )


class Traffic:
    """A town's traffic without tolls, and as a planner would route it."""

    def __init__(self, town: Town) -> None:
        self.town, free = town, np.zeros(len(town.minutes))
        self.untolled = solve(town, free, free + 1)
        self.planned = solve(town, free, free + 1, PLANNER)
        self.avoidable = self.untolled.time - self.planned.time
        if self.avoidable < 1e-6 * self.untolled.time:
            raise ValueError("This network has no delay that tolls could remove.")

    def under(self, tolls: np.ndarray) -> Equilibrium:
        """Return the equilibrium under these tolls."""
        return solve(self.town, tolls, self.planned.y)

    def removed(self, tolls: np.ndarray) -> float:
        """Return the share of the avoidable delay that the tolls remove, in %."""
        return 100 * (self.untolled.time - self.under(tolls).time) / self.avoidable

    def marginal_cost_tolls(self, count: int) -> np.ndarray:
        """Charge the delay that a driver causes others, on ``count`` roads.

        The best of six rankings of the roads and of eight scales is returned.
        """
        now, best = self.untolled, self.planned
        per_y = (PLANNER - DRIVERS) * self.town.minutes
        caused, ideal = per_y * now.y, per_y * best.y
        rankings = [caused, caused * now.flow, ideal, ideal * best.flow]
        rankings += [caused - ideal, now.flow - best.flow]
        scales = 0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 0.7, 1
        trials = [s * ideal * largest(r, count) for r in rankings for s in scales]
        return max(trials, key=self.removed)


def largest(values: np.ndarray, count: int) -> np.ndarray:
    """Return a mask of the ``count`` largest values."""
    return np.argsort(np.argsort(-values)) < count
