"""The report as one HTML file that needs no network."""

import base64
import html
import importlib.resources
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison, Outcome, Tables, costs_of, from_start
from dbojax.bench.report import (
    choices,
    clients,
    colors,
    formats,
    learned,
    savings,
    tables,
)


def render(results: Tables, footer: str, png: bytes = b"") -> str:
    """Return the page. Its script draws the curves from the embedded numbers."""
    costs = {k: v for each in results.comparisons for k, v in costs_of(each).items()}
    numbers = colors.of_results(results.comparisons)
    curves = [_numbers(each, numbers) for each in results.comparisons]
    data = {"costs": costs, "comparisons": curves}
    parts = {
        "summary": summary(results, png),
        "sections": "\n".join(section(group, True) for group in results.groups()),
        "footer": html.escape(footer),
        # "</script>" in a label would end the element.
        "data": json.dumps(data, allow_nan=False).replace("<", "\\u003c"),
    }
    template = importlib.resources.files("dbojax.bench.report").joinpath("page.html")
    return re.sub(r"{{(\w+)}}", lambda m: parts[m[1]], template.read_text("utf-8"))


def summary(results: Tables, png: bytes = b"") -> str:
    """Return the summary of the systems, if there is one, and their figure ``png``."""
    source = f"data:image/png;base64,{base64.b64encode(png).decode()}"
    image = f'<img src="{source}" alt="{savings.DESCRIPTION}">' if png else ""
    return "".join(
        f"<section><h2>Summary</h2>\n<p>{html.escape(caption)}</p>\n"
        f"{formats.as_html(cells)}{image}</section>\n"
        for caption, cells in savings.captioned(results)
    )


def section(group: Sequence[Comparison], with_figures: bool) -> str:
    """Return a table with its heading and caption, and a place for each figure."""
    caption = f"{tables.caption(*group)} {tables.legend(*group)}"
    places = (
        f"<h3>{html.escape(each.title)}</h3>" * bool(each.swept) + "<figure></figure>\n"
        for each in group
        if with_figures
    )
    nodes = (
        f"<p>{html.escape(text)}</p>\n{formats.as_html(cells)}"
        for text, cells in details(group)
    )
    table, notes = noted(group)
    return (
        f"<section><h2>{html.escape(group[0].heading)}</h2>\n"
        f"<p>{html.escape(caption)}</p>\n{''.join(places)}"
        f"{formats.as_html(table)}{f'<p>{html.escape(notes)}</p>' * bool(notes)}"
        f"{''.join(nodes)}</section>"
    )


def noted(group: Sequence[Comparison]) -> tuple[tables.Cells, str]:
    """Return a table of scores; if rows share a note, all notes stand once below it."""
    table = tables.cells(*group)
    rows, marks, notes = formats.footnoted(table)
    if len(notes) == sum(len(own.split(",")) for own in marks if own):
        return table, ""
    marks = [tables.NOTES, *marks[1:]]
    table = [[*row, own] for row, own in zip(rows, marks, strict=True)]
    return table, " ".join(f"({mark}) {note}." for mark, note in notes.items())


def details(group: Sequence[Comparison]) -> list[tuple[str, tables.Cells]]:
    """Return the captions and the tables that follow a table of scores."""
    parts = choices, clients, learned
    return [table for part in parts for table in part.captioned(group)]


def _numbers(comparison: Comparison, color: Mapping[str, int]) -> dict[str, Any]:
    def listed(outcome: Outcome, name: str) -> list[list[float]]:
        is_cost = name in costs_of(comparison)
        column = (
            outcome.column(name) if is_cost else statistics.over_time(outcome, name)
        )
        return [row[np.isfinite(row)].tolist() for row in column]

    names = [*costs_of(comparison), *comparison.scores]
    methods = [
        {
            "label": each.title,
            "color": color[each.title],
            "dotted": each.control,
            "columns": {n: listed(from_start(comparison, each), n) for n in names},
        }
        for each in comparison.outcomes
    ]
    return {"score": comparison.score, "scores": comparison.scores, "methods": methods}
