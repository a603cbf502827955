"""The tolls example on Sioux Falls, with its baselines.

It reads SiouxFalls_*.tntp of github.com/bstabler/TransportationNetworks. Finished runs
are kept in results/gallery; delete that directory to measure again.
"""

import sys
from collections.abc import Callable

import cma
import numpy as np
import scipy.optimize

from benchmarks.common import report
from benchmarks.gallery._shared import SEEDS, arguments, publish, stored

sys.path.append(str(report.ROOT / "examples" / "tolls"))

import tntp
from equilibrium import Traffic, largest
from roads import HIGHEST, LOWEST, PRICE, Town
from tolls_io import STEPS

from examples.tolls import run as example

FILES = [f"SiouxFalls_{part}.tntp" for part in ("net", "node", "trips")]
Loss = Callable[[Traffic, np.ndarray], tuple[float, np.ndarray]]
fit = stored(example.fit)


def travel_time(traffic: Traffic, x: np.ndarray) -> tuple[float, np.ndarray]:
    found = traffic.under(x)
    return found.time, found.gradient


def gap(traffic: Traffic, x: np.ndarray) -> tuple[float, np.ndarray]:
    """Return the duality gap of the planner's flows, plus a constant; it is convex."""
    found, ideal = traffic.under(x), traffic.planned.flow
    return found.lower + x @ ideal, ideal - found.flow


def descend(
    traffic: Traffic, loss: Loss, allowed: np.ndarray, price: float
) -> np.ndarray:
    """Minimize a loss plus the cost of tolls by L-BFGS, on the allowed roads."""
    weight = price * traffic.town.trips.sum()

    def priced(x: np.ndarray) -> tuple[float, np.ndarray]:
        value, gradient = loss(traffic, x)
        value, gradient = (
            value + weight * np.log1p(x).sum(),
            gradient + weight / (1 + x),
        )
        return value / traffic.avoidable, gradient / traffic.avoidable

    bounds = scipy.optimize.Bounds(0, HIGHEST * allowed)
    x = scipy.optimize.minimize(priced, 0.0 * allowed, jac=True, bounds=bounds).x
    return np.where(x > LOWEST, x, 0)


@stored
def pooled(town: Town) -> np.ndarray:
    return descend(Traffic(town), travel_time, np.ones(len(town.tail)), PRICE)


@stored
def refitted(town: Town, loss: Loss, count: int) -> np.ndarray:
    """Choose ``count`` roads with a cost of tolls, and fit their tolls without it."""
    traffic, trials = Traffic(town), []
    for factor in 0.125, 0.25, 0.5, 1:
        sparse = descend(traffic, loss, np.ones(len(town.tail)), factor * PRICE)
        x = descend(traffic, loss, largest(sparse, count), price=0)
        trials += [scale * x for scale in (0.85, 1, 1.15)]
    return max(trials, key=traffic.removed)


@stored
def evolved(town: Town, start: np.ndarray, seed: int) -> np.ndarray:
    """Improve tolls by CMA-ES, on the roads that have one."""
    traffic, has_toll = Traffic(town), start > 0
    spread = np.eye(len(start))[:, has_toll]
    # The seed 0 would read the clock.
    options = {"bounds": [0, None], "maxfevals": 1000, "seed": seed + 1, "verbose": -9}
    search = cma.CMAEvolutionStrategy(
        start[has_toll], 0.3 * start[has_toll].mean(), options
    )
    search.optimize(lambda tolls: -traffic.removed(spread @ tolls))
    return spread @ search.result.xbest


def compare(town: Town) -> list[dict[str, str]]:
    traffic, weight = Traffic(town), PRICE * town.trips.sum()

    def row(name: str, found: list, sent: float = 0) -> dict[str, str]:
        losses = [traffic.under(x).time + weight * np.log1p(x).sum() for x in found]
        shares = [traffic.removed(x) for x in found]
        return {
            "method": name,
            "delay removed, %": report.spread(shares),
            "by seed": ", ".join(f"{share:z.1f}" for share in shares),
            "tolls": ", ".join(str(np.count_nonzero(x)) for x in found),
            "6 F, thousand minutes": report.spread([loss / 1e3 for loss in losses]),
            "MB": f"{sent / 1e6:.1f}" if sent else "",
        }

    ours = [fit(town, STEPS, seed) for seed in SEEDS]
    short = [fit(town, STEPS // 3, seed) for seed in SEEDS]
    dense, sent = fit(town, STEPS, SEEDS[0], compressor=None)
    count = max(np.count_nonzero(x) for x, _ in ours)
    simple = traffic.marginal_cost_tolls(count)
    flat = [np.full(len(dense), toll) for toll in (0, 0.1, 0.2, 0.5, 1, 2, 4)]
    return [
        row("EF-SOBA+", [x for x, _ in ours], ours[0][1]),
        row("EF-SOBA+, dense, first seed", [dense], sent),
        row("EF-SOBA+, a third of the steps", [x for x, _ in short], short[0][1]),
        row("bilevel, pooled", [pooled(town)]),
        row("bilevel, pooled and refitted", [refitted(town, travel_time, count)]),
        row("convex fit, pooled and refitted", [refitted(town, gap, count)]),
        row("CMA-ES, pooled", [evolved(town, simple, seed) for seed in SEEDS]),
        row("marginal costs", [simple]),
        row("x frozen at the best constant", [max(flat, key=traffic.removed)]),
    ]


def main() -> None:
    flags = arguments(__doc__, FILES)
    rows = compare(tntp.read(flags.data / FILES[0]))
    publish("tolls", ["", *report.table(rows)], flags.save)


if __name__ == "__main__":
    main()
