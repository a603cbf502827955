"""The rows of results, from memory or from the files of a benchmark."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np

from dbojax._helpers import _check
from dbojax.bench import _names, experiment_files
from dbojax.bench._outcomes import Tables
from dbojax.data import _cells, table_files

Row = dict[str, Any]
NAMES = "experiment", "method"  # the columns that hold text


def rows_of(results: Tables | str | os.PathLike) -> tuple[list[Row], list[str]]:
    """Return the rows of ``results.csv`` without empty cells, and the swept names."""
    if isinstance(results, Tables):
        swept = (name for each in results.comparisons for name in each.swept)
        return list(results.rows()), list(dict.fromkeys(swept))
    path = Path(results).expanduser()
    file = path if path.is_file() else path / "results.csv"
    _check.that(file.is_file(), f"{path} holds no results.csv of a finished benchmark.")
    table, record = table_files.read(file, "method"), file.with_name("experiment.toml")
    for name in (*NAMES, "seed", "step"):
        _check.that(name in table.columns, f"{file} has no column {name!r}.")
    swept = experiment_files.swept_in(record) if record.is_file() else []
    columns = {name: _column(table, name, name in swept) for name in table.columns}
    columns = {name: cells for name, cells in columns.items() if cells}
    return [
        {name: cell for name, cell in zip(columns, row, strict=True) if cell != ""}
        for row in zip(*columns.values(), strict=True)
    ], swept


def _column(table: table_files.Table, name: str, is_swept: bool) -> list[Any]:
    """Return the cells of a column; none of one that cannot be drawn."""
    texts = table.columns[name]
    if name in NAMES:
        return list(texts)
    if is_swept:
        return [text and _names.value_of(text) for text in texts]
    mark = "," if any("," in text for text in texts) else "."
    found = _cells.numbers(table_files.cells_of(table, name), mark=mark)
    numbers = np.zeros(0) if found is None else found.values
    return [text and a for text, a in zip(texts, numbers.tolist(), strict=False)]
