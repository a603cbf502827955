"""Claims whose evidence has a ratio, with its range over the seeds."""

from collections.abc import Sequence

import numpy as np

from dbojax.bench import statistics
from dbojax.bench._outcomes import Outcome
from dbojax.bench.statistics import Claim, median, number

# The `seed_offset` of criteria that were chosen with knowledge of the first seeds.
NEW_SEEDS = 10
OF_IDEAL = 0.75  # the share of an ideal speedup, saving or exponent that is required
CLEARLY = 1.25  # the factor for "less", so that noise does not decide

Values = Sequence[float] | np.ndarray  # by seed


def with_range(values: Values, center: float | None = None) -> str:
    """Write the median seed, or another center, and the range of the seeds."""
    center = median(np.asarray(values)) if center is None else center
    low, high = number(np.min(values)), number(np.max(values))
    return number(center) + f" ({low} to {high})" * (low != high)


def ratio(above: Values, below: Values) -> str:
    """Write the ratio of two medians, and the range of the seeds' own ratios."""
    with np.errstate(divide="ignore", invalid="ignore"):
        center = float(np.median(above) / np.median(below))
        return with_range(np.divide(above, below), center)


def saving(
    ours: Outcome,
    baseline: Outcome,
    score: str,
    target: float,
    cost: str = "total_megabytes",
) -> str:
    """Write the baseline's cost to a target, divided by ours.

    A seed of the baseline that misses the target counts with the cost of a whole run,
    which gives a lower bound. One of ours has the ratio 0.
    """
    own, theirs = (statistics.cost_to(o, score, target, cost) for o in (ours, baseline))
    if np.isinf(median(own)):
        return "never reached"
    missed = np.isinf(theirs)
    bounds = np.where(missed, statistics.spent(baseline, cost), theirs)
    return "at least " * bool(missed.any()) + ratio(bounds, own)


def saves(
    statement: str,
    ours: Outcome,
    baseline: Outcome,
    target: float,
    factor: float,
    cost: str = "total_megabytes",
) -> Claim:
    """Return `statistics.cheaper` for a test accuracy, with the ratio of the costs."""
    claim = statistics.cheaper(
        statement, ours, baseline, target=target, factor=factor, cost=cost
    )
    found = saving(ours, baseline, "test_accuracy", target, cost)
    return claim._replace(evidence=f"Ratio: {found}. {claim.evidence}")


def controlled(claim: Claim, control: Claim) -> Claim:
    """Make a claim inconclusive unless its criterion fails on a control."""
    result = {False: "fails", True: "passes", None: "is undecided"}[control.held]
    found = control.evidence.partition(" Required:")[0]
    evidence = f"{claim.evidence} The control {result}: {found[0].lower()}{found[1:]}"
    held = None if claim.held and control.held is not False else claim.held
    return claim._replace(held=held, evidence=evidence)
