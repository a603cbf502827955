"""One table and one verdict for many comparisons of the same methods."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from dbojax.bench import statistics
from dbojax.bench.papers.paper import Claim
from dbojax.bench.report import tables
from dbojax.bench.results import Comparison, Outcome

__all__ = ["cells", "saves", "tally"]

_FEWER = 15


def _saving(comparison: Comparison, name: str) -> float:
    first, ours = comparison.outcomes[0], comparison.outcome(name)
    return statistics.spent(first) / statistics.spent(ours)


def saves(comparisons: Iterable[Comparison], name: str) -> Claim:
    """Claim that a method always sends 15 times fewer bytes than the first one."""
    least = min(_saving(each, name) for each in comparisons)
    return Claim("", least >= _FEWER, f"At least {least:.1f} times fewer bytes.")


def tally(criterion: str, claims: Iterable[Claim], misses: int = 0) -> Claim:
    """Claim that all but ``misses`` claims hold; the evidence names the others."""
    verdicts = {claim.statement: claim.held for claim in claims}
    failed, undecided = (
        [name for name, held in verdicts.items() if held is kind]
        for kind in (False, None)
    )
    count = len(verdicts) - len(failed) - len(undecided)
    required = max(1, len(verdicts) - misses)
    evidence = f"{criterion} on {count} of {len(verdicts)} tasks; {required} must be."
    for label, names in ("Missed", failed), ("Undecided", undecided):
        evidence += f" {label}: {'; '.join(names)}." * bool(names)
    held = count >= required or (None if count + len(undecided) >= required else False)
    return Claim("", held, evidence)


def cells(
    comparisons: Iterable[Comparison], header: Sequence[str], ours: str | None = None
) -> tables.Cells:
    """Return a row of final scores for each comparison, with the saving of ``ours``."""
    rows = []
    for each in comparisons:
        scores = [_score(outcome, each.score) for outcome in each.outcomes]
        fewer = [f"{_saving(each, ours):.1f}"] if ours else []
        rows.append([each.heading, *scores, *fewer])
    return [["task", *header, *["times fewer bytes"] * bool(ours)], *rows]


def _score(outcome: Outcome, score: str) -> str:
    shown = statistics.shown(statistics.final(outcome, score), score)
    return ", ".join(filter(None, [shown, statistics.failures(outcome, score)]))
