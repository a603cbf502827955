"""The rows of results, from memory or from the files of a benchmark."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from dbojax._helpers import _check
from dbojax.bench import _names, experiment_files
from dbojax.bench._outcomes import Tables
from dbojax.data import table_files

Row = dict[str, Any]
NAMES = "experiment", "method"  # the columns that hold text
_NEEDED = *NAMES, "seed", "step"


def rows_of(results: Tables | str | os.PathLike) -> tuple[list[Row], list[str]]:
    """Return the rows of ``results.csv`` without empty cells, and the swept names."""
    if isinstance(results, Tables):
        swept = (name for each in results.comparisons for name in each.swept)
        return list(results.rows()), list(dict.fromkeys(swept))
    path = Path(results).expanduser()
    file = path if path.is_file() else path / "results.csv"
    _check.that(file.is_file(), f"{path} holds no results.csv of a finished benchmark.")
    table, record = table_files.read(file, "method"), file.with_name("experiment.toml")
    swept = experiment_files.swept_in(record) if record.is_file() else []
    names = [n if n.lower() not in _NEEDED else n.lower() for n in table.columns]
    for name in _NEEDED:
        _check.that(name in names, f"{file} has no column {name!r}.")

    def value(name: str, text: str, line: int) -> Any:
        if name in NAMES or name in swept:
            return text if name in NAMES else _names.value_of(text)
        try:  # also the infinities of a run that diverged
            return float(text.replace(",", "."))
        except ValueError:
            where = f"{file}, line {line}: column {name!r}"
            raise ValueError(
                f"{where} holds {text[:40]!r}, which is no number. If that name "
                f"was swept, keep {record.name} beside the file."
            ) from None

    rows = []
    for line, *texts in zip(table.lines, *table.columns.values(), strict=True):
        cells = {name: text for name, text in zip(names, texts, strict=True) if text}
        if cells.keys() >= set(_NEEDED):  # and not a row of totals
            rows.append({n: value(n, text, line) for n, text in cells.items()})
    return rows, swept
