"""The files that a benchmark writes, and its output in the terminal."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from dbojax import algorithms, federated
from dbojax._helpers import _check, _text
from dbojax._solver import _truth
from dbojax.bench import _predictor, experiment_files
from dbojax.bench._outcomes import LAST, Comparison, Tables, in_rows
from dbojax.bench.directory import Directory
from dbojax.bench.registry.methods import METHODS
from dbojax.bench.report import (
    choices,
    figures,
    formats,
    learned,
    page,
    savings,
    stored,
    tables,
)

# The systems that we implemented without their papers' pseudocode or code.
_UNCHECKED = {
    *(algorithms.c2dfb, algorithms.c_soba, algorithms.cm_soba, algorithms.ef_soba),
    *(federated.rabo, federated.rafbo),
}
_MEAN_MODEL = (
    "Mean model: the score of the nodes' average, whose communication is not counted."
)
_FIGURES = "curves", "sweep", "tuning"
_TEXTS = "results.csv", "tuning.csv", "summary.md", "summary.tex", "report.html"
_MOVING = learned.FILE, _predictor.FILE, stored.STARTS
_MOVING += f"{savings.NAME}.png", f"{savings.NAME}.pdf"
FILES = (
    *_TEXTS,
    *(f"{name}.{kind}" for name in _FIGURES for kind in ("png", "pdf")),
    "experiment.toml",
    *_MOVING,
)


def require() -> None:
    """Check that the packages of a report are installed."""
    for module in ("matplotlib", "tomli_w", "pylatexenc"):
        _check.require(module, "The report", "bench")


def names(swept: bool, tuned: bool) -> list[str]:
    """Return the files that a benchmark must be free to write.

    A user's file with the name of one of `_MOVING` moves aside instead.
    """
    absent = ("sweep.p",) * (not swept) + ("tuning.p",) * (not tuned) + _MOVING
    return [name for name in FILES if not name.startswith(absent)]


def write(results: Tables, out: Directory) -> None:
    """Write tables, figures, the HTML report and the experiments that repeat them."""
    experiments = [group[0].sweep or group[0].experiment for group in results.groups()]
    sizes = [
        [in_rows(c._sizes) for c in group if c._sizes] for group in results.groups()
    ]
    drawn = savings.figure(results)
    systems = figures.files(drawn, savings.NAME) if drawn else {}
    png = systems.get(f"{savings.NAME}.png", b"")
    contents: dict[str, str | bytes] = {
        **systems,
        "results.csv": _csv(results.rows(), []),
        stored.STARTS: _csv(stored.starts_of(results), []),
        "tuning.csv": _csv(_trials(results), _TRIED),
        "summary.md": as_markdown(results),
        "summary.tex": as_latex(results),
        "report.html": page.render(results, footer(results.environment), png),
        "experiment.toml": experiment_files.dumps(
            experiments, results.environment, sizes
        ),
    }
    if entries := list(learned.rows(results.comparisons)):
        contents[learned.FILE] = _csv(entries, [])
    if fitted := {c.title: c._fitted for c in results.comparisons if c._fitted}:
        contents[_predictor.FILE] = _predictor.dumps(fitted)
    for name in _FIGURES:
        if panels := figures.panels(results, name):
            contents |= figures.files(figures.sheet(panels), name)
    for name in FILES:
        if name in contents:
            out.write(name, contents[name])
        else:
            out.withdraw(name)


_TRIED = ["experiment", "method", "upper_step", "lower_step", "validation_loss"]
# What the column `validation_loss` holds, and F where that is the norm of its gradient.
_HOLDS, _LOSS = "tuned_by", "trial_true_loss"
_LAST = *LAST, _HOLDS, _LOSS


def _trials(results: Tables) -> Iterable[dict[str, Any]]:
    for comparison in results.comparisons:
        for outcome in comparison.outcomes:
            search, trials = (
                outcome._search,
                zip(outcome.trials, outcome.tried, strict=False),
            )
            for number, ((sizes, loss), more) in enumerate(trials):
                cells = comparison.title, outcome.label, *sizes, loss
                row = dict(zip(_TRIED, cells, strict=True)) | more
                if search and search.score == _truth.NORM:
                    row[_LOSS] = search.losses[number]
                yield row | {_HOLDS: search and search.quantity}


def _csv(rows: Iterable[Mapping[str, Any]], first: list[str]) -> bytes:
    rows = list(rows)
    header = list(dict.fromkeys([*first, *(name for row in rows for name in row)]))
    header.sort(key=lambda name: name in _LAST)  # the others keep their places
    return _text.csv_bytes([header, *(map(row.get, header) for row in rows)])


def figure(results: Tables, name: str) -> Any:
    """Return one of the figures."""
    if name == savings.NAME:
        drawn = savings.figure(results)
        _check.that(drawn, "These results are not those of the five systems.")
        return drawn
    panels = figures.panels(results, name)
    _check.that(panels, f"These results have no {name} to draw.")
    return figures.sheet(panels)


def as_text(results: Tables, remarks: Sequence[str] = ()) -> str:
    """Return the tables for the terminal, the number of runs, and last any summary.

    With a summary, the tables of the tuning, the nodes and x are left to the files.
    """

    def written(caption: str, cells: tables.Cells) -> str:
        return f"{formats.paragraph(caption)}\n{formats.as_text(cells)}"

    parts, summary = [], savings.captioned(results)
    for group in results.groups():
        caption = _heading(group) + tables.caption(*group)
        parts.append(written(caption, tables.briefly(tables.cells(*group))))
        if not summary:
            parts += (written(caption, cells) for caption, cells in page.details(group))
    counts = f"Runs: {results.computed} computed, {results.reused} reused."
    legend = tables.legends(results.groups(), brief=True)
    texts = legend, f"{counts} {footer(results.environment)}", *remarks
    parts += map(formats.paragraph, texts)
    return "\n\n".join(parts + [written(caption, cells) for caption, cells in summary])


def as_markdown(results: Tables) -> str:
    """Return all tables in Markdown."""
    parts = []
    for caption, cells in savings.captioned(results):
        parts += [
            "## Summary",
            formats.in_markdown(caption),
            formats.as_markdown(cells),
        ]
        parts.append(f"![{savings.DESCRIPTION}]({savings.NAME}.png)")
    for group in results.groups():
        texts = group[0].heading, tables.caption(*group)
        heading, caption = map(formats.in_markdown, texts)
        table, notes = page.noted(group)
        parts += [f"## {heading}", caption, formats.as_markdown(table)]
        parts += [formats.in_markdown(notes)] * bool(notes)
        for caption, cells in page.details(group):
            parts += [formats.in_markdown(caption), formats.as_markdown(cells)]
    legend = formats.in_markdown(tables.legends(results.groups()))
    return "\n\n".join([*parts, legend, footer(results.environment)]) + "\n"


def as_html(results: Tables) -> str:
    """Return all tables for a notebook."""
    sections = (page.section(group, False) for group in results.groups())
    return page.summary(results) + "\n".join(sections)


def as_latex(results: Tables) -> str:
    """Return all tables in LaTeX, each with a short caption and a paragraph."""
    captioned: list[tuple[Any, ...]] = [*savings.captioned(results)]
    for group in results.groups():
        cells, tuned = tables.cells(*group), "; ".join(tables.origins(group))
        legend = tables.legend(*group, brief=True).replace(tables.ADVICE, "")
        scores, _, columns = legend.partition(" is better. ")
        method = [f"Hyperparameters: {tuned.replace(': ', ', ')}."] * bool(tuned)
        method += *tables.remarks_on(group), columns.strip()
        method += [_MEAN_MODEL] * (tables.MEAN in cells[0])
        caption = f"{_heading(group)}{tables.setting(group)}. {scores} is better."
        captioned.append((caption, cells, " ".join(method) + _provenance(group)))
        captioned += choices.captioned(group)
    name = "-".join(re.findall("[a-z0-9]+", results.comparisons[0].heading.lower()))
    return latex_file(captioned, results.environment, name)


def _provenance(group: list[Comparison]) -> str:
    """Say which rows a reader might mistake for their authors' implementation."""
    names = dict.fromkeys(
        method.label.partition(",")[0]
        for comparison in group
        for row in comparison.outcomes
        if (method := METHODS.get(re.split("[+:]", row.name)[0]))
        and method.factory in _UNCHECKED
        and row.label.startswith(method.label)  # not a user's function of that name
    )
    said = "this tests dbojax's formulation at these sizes, not the authors' code"
    return f" For {', '.join(names)}, {said}." if names else ""


def _heading(group: list[Comparison]) -> str:
    """Return a table's heading as a sentence, unless its setting would repeat it."""
    is_named = bool(group[0].experiment.title or group[0].difference)
    return f"{group[0].heading}. " * is_named


def latex_file(
    captioned: Iterable[tuple[Any, ...]],
    environment: Mapping[str, str],
    name: str = "",
) -> str:
    """Return tables in LaTeX, from their captions, cells and any paragraphs.

    A ``name`` gives them labels.
    """
    parts = [
        formats.as_latex(
            tables.briefly(cells, tables.MEAN), text, name and f"tab:{name}-{k}", *rest
        )
        for k, (text, cells, *rest) in enumerate(captioned, 1)
    ]
    comment = f"% Needs \\usepackage{{booktabs,graphicx}}. {footer(environment)}"
    return "\n\n".join([comment, *parts]) + "\n"


def footer(environment: Mapping[str, str]) -> str:
    """Name the versions and devices."""
    return f"Measured with {', '.join(f'{k} {v}' for k, v in environment.items())}."
