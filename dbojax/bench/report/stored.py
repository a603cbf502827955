"""The rows of results, from memory or from the files of a benchmark."""

import dataclasses
import os
import re
from pathlib import Path
from typing import Any

from dbojax._helpers import _check
from dbojax.bench import _names, experiment_files, statistics
from dbojax.bench._outcomes import Tables, from_start
from dbojax.data import _cells, _spellings, table_files
from dbojax.data._arrow import pa

Row = dict[str, Any]
STARTS = "untrained.csv"  # the rows of step 0, which results.csv lacks
MAXIMIZED = "maximized"  # in these: the scores of which more is better, between commas
NAMES = "experiment", "method", MAXIMIZED  # the columns that hold text
_NEEDED = *NAMES[:2], "seed", "step"
_INFINITE = re.compile("[+-]?inf(inity)?", re.IGNORECASE)


def run_of(row: Row) -> tuple:
    """Return what tells the run of a row from the others."""
    return row["experiment"], row["method"], row["seed"]


def starts_of(results: Tables) -> list[Row]:
    """Return a row like those of ``results.csv`` for the start of each run."""
    rows = []
    for each in results.comparisons:
        for outcome in each.outcomes:
            own = dataclasses.replace(each, outcomes=[from_start(each, outcome)])
            gains = ",".join(n for n in each.scores if statistics.sign(outcome, n) > 0)
            starts = (row for row in Tables([own], {}).rows() if not row["step"])
            rows += (row | {MAXIMIZED: gains} for row in starts)
    return rows


def rows_of(results: Tables | str | os.PathLike) -> tuple[list[Row], list[str]]:
    """Return the rows without empty cells, also any of step 0, and the swept names."""
    if isinstance(results, Tables):
        swept = (name for each in results.comparisons for name in each.swept)
        return [*results.rows(), *starts_of(results)], list(dict.fromkeys(swept))
    path = Path(results).expanduser()
    file = path if path.is_file() else path / "results.csv"
    _check.that(file.is_file(), f"{path} holds no results.csv of a finished benchmark.")
    record, starts = file.with_name("experiment.toml"), file.with_name(STARTS)
    swept = experiment_files.swept_in(record) if record.is_file() else []
    rows = _read(file, swept)
    # An old directory has no such file, or that of a user.
    if starts.is_file() and starts.read_bytes().count(f",{MAXIMIZED}".encode()):
        runs = set(map(run_of, rows))
        rows += (row for row in _read(starts, swept) if run_of(row) in runs)
    return rows, swept


def _read(file: Path, swept: list[str]) -> list[Row]:
    table = table_files.read(file, "method")
    names = [n if n.lower() not in _NEEDED else n.lower() for n in table.columns]
    for name in _NEEDED:
        _check.that(name in names, f"{file} has no column {name!r}.")

    texts = dict(zip(names, table.columns.values(), strict=True))
    # A row of totals lacks one of these.
    kept = [k for k in range(len(table.lines)) if all(texts[n][k] for n in _NEEDED)]
    settled = table_files.marks_of(table)  # these columns have been read as floats
    numeric = {
        spelled: pa.chunked_array(
            [[_INFINITE.sub("", texts[name][k]) for k in kept]], pa.string()
        )
        for name, spelled in zip(names, table.columns, strict=True)
        if name not in (*NAMES, *swept) and spelled not in settled
    }
    # A column such as 1,000 takes the decimal mark of the others.
    finite = table._replace(columns=table_files.Columns(numeric, {}))
    marks = _spellings.of_training(finite, numeric, [])
    usual = "," if "," in (marks | settled).values() else "."
    marks |= dict.fromkeys(settled, ".")
    rows: list[Row] = [{} for _ in kept]
    for name, spelled in zip(names, table.columns, strict=True):
        cells = [texts[name][k] for k in kept]
        if name in NAMES or name in swept:
            values = cells if name in NAMES else map(_names.value_of, cells)
        elif (values := _numbers(cells, marks.get(spelled, usual))) is None:
            own = ((k, [texts[name][k]]) for k in kept)
            words = (k for k, c in own if not (_numbers(c, ".") or _numbers(c, ",")))
            raise ValueError(
                f"{table.cell(spelled, next(words, kept[0]))}, which is no number. If "
                "that name was swept, keep experiment.toml beside the file."
            )
        for row, cell, value in zip(rows, cells, values, strict=True):
            row |= {name: value} if cell else {}
    return rows


def _numbers(cells: list[str], mark: str) -> list[float] | None:
    """Read a column, also the infinities of a run that diverged; None if it is text."""
    infinite = {k: float(c) for k, c in enumerate(cells) if _INFINITE.fullmatch(c)}
    finite = ["" if k in infinite else cell for k, cell in enumerate(cells)]
    found = _cells.with_mark(pa.array([*finite, "0"]), mark)  # it needs one number
    return found and [infinite.get(k, float(v)) for k, v in enumerate(found[0][:-1])]
