"""What the tuning chose, and by which score."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from dbojax.bench import statistics
from dbojax.bench._outcomes import IN_LABELS, Comparison, in_title
from dbojax.bench.report import tables
from dbojax.solver import _truth


def captioned(group: Sequence[Comparison]) -> Iterator[tuple[str, tables.Cells]]:
    """Yield a table of the tuned rows for each score that tuned some."""
    found: dict[str, tables.Cells] = {}
    for comparison in group:
        swept = {k: v for k, v in comparison.swept.items() if k not in IN_LABELS}
        for outcome in comparison.outcomes:
            if not (score := outcome._search and outcome._search.score):
                continue
            verb = "maximizes" if statistics.sign(outcome, score) > 0 else "minimizes"
            caption = f"Tuning {verb} the {score.replace('_', ' ')}"
            if score == _truth.NORM:
                caption += ", among the step sizes with nearly the least true loss"
            name = ", ".join([outcome.title, *map(in_title, swept, swept.values())])
            ends = statistics.untrained, statistics.final
            scores = (statistics.shown(end(outcome, score), score) for end in ends)
            row = [name, tables.step_sizes(outcome), *scores]
            found.setdefault(f"{caption}.", []).append(row)
    header = ["method", "step sizes (upper, lower)", "at the start", "at the end"]
    for caption, rows in found.items():
        yield caption, [header, *rows]
