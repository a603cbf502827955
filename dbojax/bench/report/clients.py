"""The table of the natural clients and their scores."""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from dbojax.bench import statistics
from dbojax.bench._outcomes import ROWS, SCORES, Comparison, Outcome
from dbojax.bench.report import tables

_MOST_CLASSES = 8  # with a column each; of more, a node shows its largest ones


def captioned(group: Sequence[Comparison]) -> Iterator[tuple[str, tables.Cells]]:
    """Yield the caption and the table of each comparison with natural clients."""
    for each in group:
        if each.clients is None:
            continue
        caption = f"The nodes of {each.title}."
        if SCORES in each.outcomes[0].curves[0]:
            rows = "its own test rows" if each.clients.have_tests else "all test rows"
            caption += (
                f" Below each method: the {tables.score_title(each.score)} of the "
                f"node's model on {rows}, as a mean over the seeds."
            )
        yield caption, _cells(each)


def _cells(comparison: Comparison) -> tables.Cells:
    """Return a row for each node, and two for the worst one of each method."""
    clients: Any = comparison.clients
    table = [["node", *clients.names], ["rows", *map(str, clients.sizes)]]
    table += _label_columns(clients.classes, np.array(clients.means))
    if SCORES in comparison.outcomes[0].curves[0]:
        table = [[*column, "", ""] for column in table]
        table[0][-2:] = "worst score", "worst node"
        table += _score_columns(comparison, clients.names)
    return [list(row) for row in zip(*table, strict=True)]


def _label_columns(classes: list[str], means: np.ndarray) -> Iterator[list[str]]:
    def largest(shares: np.ndarray) -> str:
        order = (k for k in np.argsort(-shares, kind="stable")[:3] if shares[k])
        return ", ".join(f"{classes[k]}: {100 * shares[k]:.0f} %" for k in order)

    if not classes:
        yield ["mean target", *map(statistics.number, means[:, 0])]
    elif len(classes) > _MOST_CLASSES:
        yield ["largest classes", *map(largest, means)]
    else:
        for name, shares in zip(classes, means.T, strict=True):
            yield [f"{name} (%)", *map(statistics.number, 100 * shares)]


def _score_columns(comparison: Comparison, names: list[str]) -> Iterator[list[str]]:
    counts = np.array(comparison.outcomes[0].curves[0][ROWS][0])
    yield ["test rows", *(f"{count:.0f}" for count in counts), "", ""]
    for outcome in comparison.outcomes:
        scores = tables.scale_of(comparison.score) * _final(outcome, comparison.score)
        cells = [
            statistics.number(s) * bool(k) for s, k in zip(scores, counts, strict=True)
        ]
        signed = statistics.sign(outcome, comparison.score) * scores
        worst = np.where(counts > 0, signed, np.inf).argmin()
        yield [outcome.title, *cells, cells[worst], names[worst]]


def _final(outcome: Outcome, score: str) -> np.ndarray:
    """Return the nodes' scores at the end; a diverged seed counts as untrained."""
    seeds = outcome.curves, outcome.untrained, statistics.diverged(outcome, score)
    ends = [
        start[SCORES] if lost else curve[SCORES][-1]
        for curve, start, lost in zip(*seeds, strict=True)
    ]
    return np.array(ends).mean(0)
