"""What the tuning chose, and by which score."""

from collections.abc import Iterator, Sequence

from dbojax._solver import _truth
from dbojax.bench import _effects, statistics
from dbojax.bench._outcomes import Comparison, Outcome, swept_for
from dbojax.bench.registry.entries import is_gamma
from dbojax.bench.report import tables


def tuned(group: Sequence[Comparison]) -> Iterator[tuple[Outcome, list[str]]]:
    """Yield each tuned row once, with the swept values that matter to it."""
    equal: dict[tuple, list[tuple[Outcome, list[str]]]] = {}
    for comparison in group:
        for o in (each for each in comparison.outcomes if each._search):
            kind = o.title, repr((o.trials, o.tried)), _effects.untimed(o.curves)
            equal.setdefault(kind, []).append((o, swept_for(comparison, o)))
    for outcomes, points in (zip(*own, strict=True) for own in equal.values()):
        sweep = zip(*(swept_for(each, outcomes[0]) for each in group), strict=True)
        values = map(dict.fromkeys, zip(*points, strict=False))
        pairs = zip(values, map(set, sweep), strict=False)
        shown = [" or ".join(own) for own, of in pairs if not 1 < len(own) == len(of)]
        yield outcomes[0], shown


def captioned(group: Sequence[Comparison]) -> Iterator[tuple[str, tables.Cells]]:
    """Yield a table of the tuned rows for each score that tuned some."""
    found: dict[str, tables.Cells] = {}
    has_gamma = (is_gamma(o.keywords.get("gamma")) for c in group for o in c.outcomes)
    said = (
        ". It avoids values that diverged, and takes the smaller steps of a tie. The "
        "last columns have that score on the seeds of the results, not of the tuning."
    )
    said += " Gamma is the consensus step of compressed gossip." * any(has_gamma)
    for outcome, swept in tuned(group):
        score = outcome._search.score if outcome._search else ""
        verb = "maximizes" if statistics.sign(outcome, score) > 0 else "minimizes"
        caption = f"Chosen values. Tuning {verb} the {score.replace('_', ' ')}"
        if score == _truth.NORM:
            caption += ", among the step sizes with nearly the least true loss"
        upper, lower = map(bool, outcome.step_sizes)
        sizes = "upper " * (upper > lower) + "lower " * (lower > upper)  # if alone
        ends = statistics.untrained, statistics.final
        scores = (statistics.shown(end(outcome, score), score) for end in ends)
        row = [", ".join([outcome.title, *swept]), sizes + tables.step_sizes(outcome)]
        found.setdefault(caption, []).append([*row, *scores])
    header = ["method", "step sizes (upper, lower)", "at the start", "at the end"]
    for caption, rows in found.items():
        yield caption + said, [header, *rows]
