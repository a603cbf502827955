"""What the tuning chose, and by which score."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison, swept_for
from dbojax.bench.report import tables
from dbojax.solver import _truth


def captioned(group: Sequence[Comparison]) -> Iterator[tuple[str, tables.Cells]]:
    """Yield a table of the tuned rows for each score that tuned some."""
    found: dict[str, tables.Cells] = {}
    for comparison in group:
        for outcome in comparison.outcomes:
            if not (score := outcome._search and outcome._search.score):
                continue
            verb = "maximizes" if statistics.sign(outcome, score) > 0 else "minimizes"
            caption = f"Tuning {verb} the {score.replace('_', ' ')}"
            if score == _truth.NORM:
                caption += ", among the step sizes with nearly the least true loss"
            name = ", ".join([outcome.title, *swept_for(comparison, outcome)])
            ends = statistics.untrained, statistics.final
            scores = (statistics.shown(end(outcome, score), score) for end in ends)
            row = [name, tables.step_sizes(outcome), *scores]
            if row not in (rows := found.setdefault(f"{caption}.", [])):
                rows.append(row)
    header = ["method", "step sizes (upper, lower)", "at the start", "at the end"]
    for caption, rows in found.items():
        yield caption, [header, *rows]
