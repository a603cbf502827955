"""Reductions over seeds, and the verdicts that rest on them.

No seed leaves a statistic. A run *diverged* if its scores are not finite; it counts
with the score of the untrained model. A run *collapsed* if it ends no better than that
model or the best constant prediction, within 2 % of their loss or error rate. With a
rare class, a run that gains in balanced accuracy has not collapsed.
"""

import dataclasses
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np

from dbojax._runner.history import mean_and_std
from dbojax._solver import _truth

# In `Outcome.untrained`, before a score: its value at the first x, with y solved.
SOLVED = "solved_"
CONSTANT = "constant_"  # likewise: its value for the best constant prediction
ACCURACY, BALANCED, MSE = "test_accuracy", "test_balanced_accuracy", "test_mse"

_MARGIN = 0.02
_MARGIN_OF_GAIN = 0.1  # the share of a gain that the default goal may lack
_RESOLUTION = 0.001  # of a row's progress; a smaller gain is none
_MAXIMIZED = re.compile(r"(^|_)(acc|accuracy|auc|f1|precision|r2|recall|recovery)$")
# The untrained model would look converged in these, or hide a failed solve.
_UNREPLACED = *_truth.NAMES, _truth.LOWER, "consensus_x", "consensus_y"
_UNITS = {
    "total_megabytes": "MB over all links",
    "megabytes": "MB from a node",
    "step": "steps",
}


class _Outcome(Protocol):
    """The members of a :class:`~dbojax.bench.Outcome` that statistics read."""

    @property
    def title(self) -> str: ...
    @property
    def control(self) -> bool: ...
    @property
    def curves(self) -> Sequence[Mapping[str, list[Any]]]: ...
    @property
    def untrained(self) -> Sequence[Mapping[str, Any]]: ...
    @property
    def maximize(self) -> Mapping[str, bool]: ...
    def column(self, name: str) -> np.ndarray: ...


class Claim(NamedTuple):
    """A statement, and the verdict that the runs give."""

    statement: str
    held: bool | None  # None if the runs cannot decide
    evidence: str  # the criterion, and the numbers that decided it
    cause: str = ""  # shown if it is not reproduced

    @property
    def verdict(self) -> str:
        """``reproduced``, ``not reproduced`` or ``inconclusive``."""
        if self.held is None:
            return "inconclusive"
        return "reproduced" if self.held else "not reproduced"


def sign(outcome: _Outcome, score: str) -> int:
    """Return 1 if more of a score is better, and -1 otherwise.

    The task states it; otherwise the last word of the name decides.
    """
    stated = outcome.maximize.get(score.removeprefix("mean_model_"))
    return 1 if (is_maximized(score) if stated is None else stated) else -1


def is_maximized(score: str) -> bool:
    """Return whether the last word of a score's name says that more is better."""
    return bool(_MAXIMIZED.search(score))


def is_percent(score: str) -> bool:
    """Return whether a score is a fraction that tables show in percent."""
    return score.endswith("accuracy")


def untrained(outcome: _Outcome, score: str) -> np.ndarray:
    """Return each seed's score before the first step; the worst one if unknown."""
    if outcome.untrained:
        return np.array([scores[score] for scores in outcome.untrained], float)
    worst = 0.0 if is_percent(score) else -sign(outcome, score) * math.inf
    return np.full(len(outcome.curves), worst)


def constant(outcome: _Outcome, score: str) -> np.ndarray | None:
    """Return each seed's score of the best constant prediction, if it is known."""
    is_known = outcome.untrained and CONSTANT + score in outcome.untrained[0]
    return untrained(outcome, CONSTANT + score) if is_known else None


def beats_constant(outcome: _Outcome, score: str, value: float) -> bool:
    """Return whether a value beats the constant's mean beyond rounding, if known."""
    level = constant(outcome, score)
    return level is None or bool(
        sign(outcome, score) * (value - level.mean()) > 1e-6 * level.mean()
    )


def without_learning(outcome: _Outcome, score: str) -> np.ndarray:
    """Return each seed's better score of the untrained model and the best constant."""
    start, level = untrained(outcome, score), constant(outcome, score)
    better = np.maximum if sign(outcome, score) > 0 else np.minimum
    return start if level is None else better(start, level)


def has_r2(outcome: _Outcome, score: str) -> bool:
    """Return whether a score is the squared error on test targets that vary."""
    variances = constant(outcome, score)
    return score == MSE and variances is not None and bool(variances.all())


def r2(outcome: _Outcome, errors: np.ndarray) -> np.ndarray:
    """Return R² for mean squared errors, whose last axis has an outcome's seeds."""
    return 1 - errors / untrained(outcome, CONSTANT + MSE)


def diverged(outcome: _Outcome, score: str = "validation_loss") -> np.ndarray:
    """Return for each seed whether this score or the validation loss is not finite."""
    ends = [
        (curve[score][-1], curve["validation_loss"][-1]) for curve in outcome.curves
    ]
    return np.array([not np.isfinite(pair).all() for pair in ends])


def collapsed(outcome: _Outcome, score: str) -> np.ndarray:
    """Return for each seed whether it stayed finite, and did not learn."""

    def stays(name: str, start: np.ndarray) -> np.ndarray:
        room = 1 - start if is_percent(name) else np.abs(start)
        with np.errstate(invalid="ignore"):  # of an unknown start
            progress = sign(outcome, name) * (final(outcome, name) - start)
        return (progress <= _MARGIN * room) & np.isfinite(start)

    found = stays(score, without_learning(outcome, score)) & ~diverged(outcome, score)
    if score == ACCURACY and (chance := constant(outcome, BALANCED)) is not None:
        found &= stays(BALANCED, chance)
    return found


def final(outcome: _Outcome, score: str, last: int = 1) -> np.ndarray:
    """Return each seed's score at the end, as the mean of the ``last`` evaluations."""
    ends = [np.mean(curve[score][-last:]) for curve in outcome.curves]
    return np.where(diverged(outcome, score), untrained(outcome, score), ends)


def beats(outcome: _Outcome, level: np.ndarray, score: str) -> bool:
    """Return whether a row beats these seeds' scores by over two standard errors."""
    ends = final(outcome, score)
    with np.errstate(invalid="ignore"):  # of an unknown start
        gains = sign(outcome, score) * (ends - level)
        error = gains.std() / math.sqrt(max(1, len(gains) - 1))
    progress = abs(np.mean(ends - untrained(outcome, score)))
    least = _RESOLUTION * progress if math.isfinite(progress) else 0
    return bool(gains.mean() > max(2 * error, least))


def without_x(
    outcome: _Outcome, table: Sequence[_Outcome], score: str
) -> np.ndarray | None:
    """Return each seed's score without learning x, if that shows a gain of this row.

    The candidates are the table's controls, and the first x with its lower level
    solved. Of those that the row `beats`, the best counts.
    """

    def merit(values: np.ndarray) -> float:
        return sign(outcome, score) * median(values)

    levels = [final(each, score) for each in table if each.control]
    if outcome.untrained and all(SOLVED + score in own for own in outcome.untrained):
        levels.append(untrained(outcome, SOLVED + score))
    beaten = [each for each in levels if beats(outcome, each, score)]
    return None if outcome.control else max(beaten, key=merit, default=None)


def still_improves(
    outcome: _Outcome, score: str, table: Sequence[_Outcome] = ()
) -> bool:
    """Return whether the last quarter of the runs made over 2 % of their progress.

    Progress counts from `without_x`, or else from `without_learning`. The mean score
    and the validation loss must both show it, since test scores jitter. The last
    quarter counts from the best of the third, since runs may oscillate.
    """

    def does(name: str, share: float, start: np.ndarray | None = None) -> bool:
        start = without_learning(outcome, name) if start is None else start
        means = sign(outcome, name) * over_time(outcome, name).mean(1)
        progress = means[-1] - sign(outcome, name) * start.mean()
        third = means[len(means) // 2 : len(means) - len(means) // 4]
        late = means[-1] - np.fmax.reduce(third)
        return bool(progress > 0 and late > share * progress)

    start = without_x(outcome, table, score)
    return does(score, _MARGIN, start) and does("validation_loss", 0)


def over_time(outcome: _Outcome, score: str) -> np.ndarray:
    """Return a score as ``(evaluations, seeds)``, also after a seed diverged."""
    values = outcome.column(score)
    for seed, has_diverged in enumerate(diverged(outcome)):
        last = len(outcome.curves[seed][score]) - 1
        if not has_diverged:  # a budget may end one seed before the others
            values[last:, seed] = values[last, seed]
    if score in _UNREPLACED:
        return values
    return np.where(np.isnan(values), untrained(outcome, score)[None], values)


def spent(outcome: _Outcome, cost: str = "total_megabytes") -> float:
    """Return the cost of a run: the median over the seeds that went furthest."""
    longest = max(len(curve[cost]) for curve in outcome.curves)
    ends = [curve[cost][-1] for curve in outcome.curves if len(curve[cost]) == longest]
    return float(np.median(ends))


def cost_to(
    outcome: _Outcome, score: str, target: float, cost: str = "total_megabytes"
) -> np.ndarray:
    """Return each seed's cost until it first reaches a target; inf if it never does.

    A seed that diverges or collapses afterwards has not arrived. The default cost
    counts all links in both directions.
    """
    arrived = _meets(outcome, score, outcome.column(score), target)
    broken = diverged(outcome, score) | collapsed(outcome, score)
    return np.where(arrived & ~broken[None], outcome.column(cost), math.inf).min(0)


def ends_short(outcome: _Outcome, score: str, target: float) -> bool:
    """Return whether no seed ends at a target, although some may have passed it."""
    return not _meets(outcome, score, final(outcome, score), target).any()


def _meets(
    outcome: _Outcome, score: str, values: np.ndarray, target: float
) -> np.ndarray:
    """Return which values reach a target; equal shares may differ by their rounding."""
    return sign(outcome, score) * (values - target) >= -1e-6 * is_percent(score)


def median(values: np.ndarray) -> float:
    """Return the value of the median seed."""
    return float(np.median(values))


def of_most(costs: np.ndarray) -> float:
    """Return the cost by which over half of the seeds have arrived."""
    return float(np.quantile(costs, 0.5, method="higher"))


def at_start(outcome: Any, title: str) -> Any:
    """Return the untrained models of a method's seeds as a rival."""
    curves = [
        {name: [value] for name, value in own.items()} for own in outcome.untrained
    ]
    return dataclasses.replace(outcome, title=title, curves=curves, untrained=[])


def scored(outcome: _Outcome, score: str = "test_accuracy") -> str:
    """Write the seeds' final scores, with the unit."""
    return shown(final(outcome, score), score)


def gain(outcome: _Outcome, control: _Outcome, score: str) -> np.ndarray:
    """Return by how much each seed is better than its control; positive is better."""
    with np.errstate(invalid="ignore"):
        return sign(outcome, score) * (final(outcome, score) - final(control, score))


def worst(outcome: _Outcome, score: str) -> float:
    """Return the final score of the worst seed."""
    direction = sign(outcome, score)
    return float(direction * np.min(direction * final(outcome, score)))


def near_best(outcomes: Iterable[_Outcome], score: str) -> float | None:
    """Return 98 % of the best mean accuracy, or of the best progress in another score.

    Returns None if no method has learned.
    """
    targets = []
    for outcome in outcomes:
        if (diverged(outcome, score) | collapsed(outcome, score)).all():
            continue
        end = final(outcome, score).mean()
        start = 0 if is_percent(score) else untrained(outcome, score).mean()
        if math.isfinite(start):
            targets.append((sign(outcome, score), float(end + _MARGIN * (start - end))))
    return max(targets, key=math.prod)[1] if targets else None


def best(table: Sequence[_Outcome], score: str) -> _Outcome:
    """Return the row with the best mean score."""
    return max(table, key=lambda each: sign(each, score) * final(each, score).mean())


def default_goal(table: Sequence[_Outcome], score: str) -> float | None:
    """Return the goal of the best row whose goal two methods reach, or else one."""

    def arrivals(goal: float) -> int:
        costs = ((o, of_most(cost_to(o, score, goal, "step"))) for o in table)
        return len({o.title for o, cost in costs if cost < math.inf and not o.control})

    rows = sorted(table, key=lambda o: -sign(o, score) * final(o, score).mean())
    goals = (_goal_of(row, table, score) for row in rows)
    known = [goal for goal in goals if goal is not None]
    return max(known, key=lambda goal: min(2, arrivals(goal)), default=None)


def _goal_of(winner: _Outcome, table: Sequence[_Outcome], score: str) -> float | None:
    """Return the hardest of a row's `near_best` and two shares of its gains.

    These are 90 % of what x gains, and 90 % of the gain over the best constant
    prediction. Both are those of the median seed, whose cost the tables show. There is
    no goal if the constant would meet it.
    """
    goal = near_best([winner], score)
    if goal is None:
        return None
    end = median(final(winner, score))
    starts = without_x(winner, table, score), constant(winner, score)
    shares = [
        end + _MARGIN_OF_GAIN * (median(s) - end) for s in starts if s is not None
    ]
    goal = max([goal, *shares], key=lambda each: sign(winner, score) * each)
    return goal if beats_constant(winner, score, goal) else None


def failures(outcome: _Outcome, score: str) -> str:
    """Count the broken seeds in words; the text is empty if there are none."""
    counts = {
        "diverged": diverged(outcome, score),
        "collapsed": collapsed(outcome, score),
    }
    said = (f"{v.sum()} of {len(v)} seeds {k}" for k, v in counts.items() if v.any())
    return ", ".join(said)


def spread(values: Sequence[float] | np.ndarray, signed: bool = False) -> str:
    """Write mean ± sample standard deviation, with the digits that it warrants."""
    mean, std = map(float, mean_and_std(np.asarray(values, float)))
    plus = "+" * signed
    if not (math.isfinite(std) and len(values) > 1 and (std or mean)):
        return number(mean, signed=signed) + " ± 0" * (len(values) > 1 and std == 0)
    power = math.floor(math.log10(max(abs(mean), std)))
    # Two digits of a deviation below 3, otherwise one; five of the mean at most.
    last = max(math.floor(math.log10(std / 3)), power - 4) if std else power - 2
    last = min(last, 0) if power < 3 else last  # "50 ± 40" would look made up
    if -4 < power < 6:
        digits = max(0, -last)
        return f"{round(mean, -last):{plus}.{digits}f} ± {round(std, -last):.{digits}f}"
    mean, std, digits = mean / 10.0**power, std / 10.0**power, power - last
    return f"({mean:{plus}.{digits}f} ± {std:.{digits}f})e{power}"


def number(value: float, digits: int = 3, *, signed: bool = False) -> str:
    """Write significant digits, with an exponent only for extreme values."""
    if value and math.isfinite(value) and not 1e-3 <= abs(value) < 1e6:
        first, power = f"{value:{'+' * signed}.{digits - 1}e}".split("e")
        return f"{first.rstrip('0').rstrip('.')}e{int(power)}"
    return np.format_float_positional(
        value, digits, fractional=False, trim="-", sign=signed
    )


def shown(values: np.ndarray | float, score: str) -> str:
    """Write the seeds' values of a score, or a single one, with the unit."""
    values = np.atleast_1d(values)
    return f"{spread(100 * values)} %" if is_percent(score) else spread(values)


def higher(
    statement: str,
    ours: _Outcome,
    rival: _Outcome,
    score: str = "test_accuracy",
    *,
    by: float = 0.0,
    factor: float = 1.0,
    every_seed: bool = False,
    wins: int | None = None,
    at_best: bool = False,
    least: float | None = None,
    last: int = 1,
    medians: bool = False,
) -> Claim:
    """Claim that a method ends better than a rival; for a loss, that is lower.

    Args:
        statement: the claim in words.
        ours: the method's runs. A seed that diverged or collapsed refutes the claim.
        rival: the rival's runs. Such a seed makes a win inconclusive.
        score: the column to compare.
        by: the difference of the means must exceed this.
        factor: for a loss: the rival's must be more than this many times as large.
        every_seed: compare seed by seed instead of the means.
        wins: the same, but so many seeds suffice; the evidence counts them.
        at_best: take the rival at its best evaluation instead of its last.
        least: a score that one of the two must reach; otherwise neither has learned.
        last: the number of evaluations that are averaged.
        medians: compare the median seeds, e.g. of a score that spans decades.
    """
    direction = sign(ours, score)
    own, theirs = final(ours, score, last), final(rival, score, last)
    if at_best:
        theirs = direction * (direction * over_time(rival, score)).max(0)
    if medians:
        own, theirs = np.median(own, keepdims=True), np.median(theirs, keepdims=True)
    with np.errstate(invalid="ignore"):
        lead = direction * (factor * own - theirs)
    required = f"the better {'median' if medians else 'mean'}"
    required = "better on every seed" if every_seed else required
    counted = ""
    if wins is not None:
        required = f"better on {wins} of {len(own)} seeds"
        counted = f"; ahead on {(lead > by).sum()}"
    if by:
        points = f"{abs(by):g}"
        if is_percent(score):
            points = f"{100 * abs(by):g} point{'s' * (abs(by) != 0.01)}"
        required = f"{'ahead by' if by > 0 else 'within'} {points}"
        required += f" on {wins} of {len(own)} seeds" * (wins is not None)
    required += f", by a factor of {factor:g}" * (factor != 1)
    evidence = (
        f"{ours.title}: {shown(own, score)}; {rival.title}"
        f"{' at its best' * at_best}: {shown(theirs, score)}{counted}. "
        f"Required: {required}."
    )
    held = bool((lead > by).all() if every_seed else lead.mean() > by)
    if wins is not None:
        held = bool((lead > by).sum() >= wins)
    best = direction * max(direction * own.mean(), direction * theirs.mean())
    if least is not None and direction * (best - least) < 0:
        evidence += f" Neither reaches {shown(least, score)}."
        held = None
    return judged(Claim(statement, held, evidence), ours, rival, score)


def within(
    statement: str,
    ours: _Outcome,
    rival: _Outcome,
    score: str = "test_accuracy",
    *,
    margin: float,
    least: float,
) -> Claim:
    """Claim that a method's mean is at most ``margin`` worse than a rival's.

    Two methods that learn nothing are equal, too. So the claim is inconclusive unless
    one of them reaches the score ``least``.
    """
    return higher(statement, ours, rival, score, by=-margin, least=least)


def cheaper(
    statement: str,
    ours: _Outcome,
    rival: _Outcome,
    score: str = "test_accuracy",
    *,
    target: float,
    factor: float,
    cost: str = "total_megabytes",
) -> Claim:
    """Claim that the median seed reaches a target at ``factor`` times less cost.

    A rival that never arrives counts with all that it has spent. If that is too little
    for the factor, or if neither arrives, the claim is inconclusive.
    """
    own, theirs = (of_most(cost_to(o, score, target, cost)) for o in (ours, rival))
    bound = theirs if math.isfinite(theirs) else spent(rival, cost)
    held = factor * own <= bound or (False if math.isfinite(theirs) else None)
    evidence = (
        f"{_UNITS.get(cost, cost)} until the median seed reaches "
        f"{shown(target, score)}: {number(own) if math.isfinite(own) else 'never'} for "
        f"{ours.title}, {'not within ' * math.isinf(theirs)}{number(bound)} for "
        f"{rival.title}. Required: a factor of {factor:g}."
    )
    evidence = evidence[0].upper() + evidence[1:]
    return judged(Claim(statement, held, evidence), ours, rival, score)


def reaches(
    statement: str,
    ours: _Outcome,
    score: str = "test_accuracy",
    *,
    target: float,
    every_seed: bool = False,
) -> Claim:
    """Claim that a method's mean, or each of its seeds, ends at a target or better."""
    ends = final(ours, score)
    end = worst(ours, score) if every_seed else float(ends.mean())
    evidence = (
        f"{ours.title}: {shown(end if every_seed else ends, score)}"
        f"{' on the worst seed' * every_seed}. Required: {shown(target, score)}."
    )
    held = sign(ours, score) * (end - target) >= 0
    return judged(Claim(statement, held, evidence), ours, None, score)


def at_equal(claim: Claim, ours: _Outcome, rival: _Outcome, cost: str) -> Claim:
    """Make a claim inconclusive if its winner has spent half as much again."""
    own, theirs = spent(ours, cost), spent(rival, cost)
    winner, loser = (own, theirs) if claim.held else (theirs, own)
    evidence = f"{claim.evidence} Spent: {number(own)} and {number(theirs)} {cost}."
    held = claim.held if winner <= 1.5 * loser else None
    return claim._replace(held=held, evidence=evidence)


def reworded(
    claim: Claim, evidence: str, outcomes: Iterable[_Outcome], score: str
) -> Claim:
    """Replace the evidence of a claim, but still name the broken runs behind it."""
    broken = (f" With {o.title}, {f}." for o in outcomes if (f := failures(o, score)))
    return claim._replace(evidence=evidence + "".join(broken))


def judged(claim: Claim, ours: _Outcome, rival: _Outcome | None, score: str) -> Claim:
    """Refute a claim if its own runs broke, and void a win over broken runs."""
    if failures(ours, score):
        claim = claim._replace(held=False)
    elif claim.held and rival and failures(rival, score):
        claim = claim._replace(held=None)
    return reworded(claim, claim.evidence, filter(None, (ours, rival)), score)


def all_of(statement: str, claims: Iterable[Claim], cause: str = "") -> Claim:
    """Claim that all of several claims hold; their statements head their evidence."""
    return _combined(statement, list(claims), cause, decisive=False)


def _combined(statement: str, claims: list[Claim], cause: str, decisive: bool) -> Claim:
    verdicts = {claim.held for claim in claims}
    held = None if None in verdicts or not claims else not decisive
    parts = (f"{c.statement}: " * bool(c.statement) + c.evidence for c in claims)
    held = decisive if decisive in verdicts else held
    return Claim(statement, held, " ".join(parts), cause)
