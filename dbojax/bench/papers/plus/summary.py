"""One table and one verdict for many comparisons of the same methods."""

from collections.abc import Iterable, Sequence

from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison, Outcome
from dbojax.bench.papers.paper import Claim, over_seeds
from dbojax.bench.report import tables

_FEWER = 15


def _saving(comparison: Comparison, name: str) -> float:
    first, ours = comparison.outcomes[0], comparison.outcome(name)
    return statistics.spent(first) / statistics.spent(ours)


def saves(comparisons: Iterable[Comparison], name: str) -> Claim:
    """Claim that a method always sends 15 times fewer bytes than the first one."""
    least = min(_saving(each, name) for each in comparisons)
    evidence = (
        f"The baseline sends at least {statistics.number(least)} times the bytes."
    )
    return Claim("", least >= _FEWER, evidence)


def tally(criterion: str, claims: Iterable[Claim], misses: int = 0) -> Claim:
    """Claim that all but ``misses`` claims hold; the evidence names the others."""
    verdicts = {claim.statement: claim.held for claim in claims}
    failed, undecided = (
        [name for name, held in verdicts.items() if held is kind]
        for kind in (False, None)
    )
    count = len(verdicts) - len(failed) - len(undecided)
    required = max(1, len(verdicts) - misses)
    evidence = f"{criterion} on {count} of {len(verdicts)} tasks."
    evidence += f" We required {required}." * (count < len(verdicts))
    for verb, names in ("fails", failed), ("is undecided", undecided):
        evidence += f" It {verb} on: {'; '.join(names)}." * bool(names)
    held = count >= required or (None if count + len(undecided) >= required else False)
    return Claim("", held, evidence)


def beats(statement: str, ours: Outcome, rivals: Sequence[Outcome], wins: int) -> Claim:
    """Claim that a method is more accurate than each baseline on ``wins`` seeds."""
    score, seeds = "test_accuracy", len(ours.curves)
    claims = (statistics.higher("", ours, r, wins=wins, least=0.5) for r in rivals)
    ends = [f"{ours.title}: {statistics.scored(ours)}"]
    for rival in rivals:
        behind = (statistics.gain(ours, rival, score) > 0).sum()
        ends.append(f"{rival.title}: {statistics.scored(rival)}, behind on {behind}")
    evidence = f"{'; '.join(ends)}. Required: {wins} of {seeds} seeds, and 50 %."
    claim = statistics.all_of(statement, claims)
    return statistics.reworded(claim, evidence, [ours, *rivals], score)


def caption(comparisons: Iterable[Comparison]) -> str:
    """Describe the scores of `cells`."""
    return f"The score is the test accuracy unless stated. {over_seeds(*comparisons)}"


def cells(
    comparisons: Iterable[Comparison], header: Sequence[str], ours: str | None = None
) -> tables.Cells:
    """Return a row of final scores for each comparison, with the saving of ``ours``."""
    rows = []
    for each in comparisons:
        scores = [_score(outcome, each.score) for outcome in each.outcomes]
        fewer = [statistics.number(_saving(each, ours))] if ours else []
        score = f" ({tables.score_title(each.score)})" * (each.score != "test_accuracy")
        sent = (statistics.number(statistics.spent(o)) for o in each.outcomes)
        costs = str(each.experiment.steps), " / ".join(sent), *fewer
        rows.append([each.heading + score, *scores, *costs])
    costs = "steps", "MB of each", *["byte ratio"] * bool(ours)
    return [["task", *header, *costs], *rows]


def _score(outcome: Outcome, score: str) -> str:
    shown = statistics.scored(outcome, score)
    return ", ".join(filter(None, [shown, statistics.failures(outcome, score)]))
