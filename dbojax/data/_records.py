"""The records of a file of texts: JSON, JSON Lines, CSV, TSV, Parquet or plain lines.

Cells such as ``NA`` or ``007`` stay text, unlike in data frames.
"""

import itertools
import json
import re
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeGuard

from dbojax._helpers import _check
from dbojax.data import _delimited, formats
from dbojax.data._arrow import pa, pq
from dbojax.data._decoding import decoded
from dbojax.data._delimited import NO_DELIMITER, Layout, Row

MOST_BYTES = 2**26  # of a file, and of the content of a Parquet file
MOST_RECORDS = 1_000_000  # and lines of a table or of plain text
MOST_COLUMNS = 1000
MOST_CELLS = 4_000_000  # counted by delimiters and brackets; 100 bytes of memory each

_TITLE_ROWS = 20  # a header is looked for in this many rows
# Chinese, Japanese and Thai have no spaces, so their words are counted by characters.
_SENTENCE = re.compile(r"[.!?]$|[。！？，]|[\u0e00-\u0e7f]{12}|[\u3040-\u9fff]{5}")
_NONBLANK = re.compile(r"\S")


class Records(NamedTuple):
    """The content of a file. A bare value is a record with the column ``""``."""

    format: str
    columns: list[str]
    rows: list[tuple[int, dict[str, Any]]]  # number in the file, and cells by column
    unit: str  # what the numbers count: "line" or "record"


def read(file: Path, known: Collection[str], encoding: str | None) -> Records:
    """Return the records of a file.

    Args:
        file: its suffix names the format; Parquet and JSON are also found by content.
        known: usual names of columns, in lower case; they identify a header.
        encoding: see :func:`decoded`.
    """
    raw = formats.content_of(file, MOST_BYTES)
    suffix = Path(file.stem if file.suffix in formats.PACKED else file).suffix.lower()
    if raw.startswith(b"version https://git-lfs"):
        raise ValueError(f"{file} is a Git LFS pointer. Run `git lfs pull`.")
    if suffix == ".parquet" or raw[:4] == raw[-4:] == b"PAR1":
        return _parquet(file, raw)
    content = decoded(raw, str(file), encoding)
    content = content.replace("\r\n", "\n").replace("\r", "\n")
    is_table = suffix in (".csv", ".tsv", ".tab")
    looks_like_json = re.match(r'\s*(\[\s*)?\{\s*"', content)
    if suffix in (".json", ".jsonl", ".ndjson") or looks_like_json:
        return _json(file, content, known)
    _at_most(file, content.count("\n"), MOST_RECORDS, "lines")
    cells = content.partition("\n")[0].lower().split("\t", MOST_COLUMNS)
    if is_table or (len(cells) > 1 and any(cell in known for cell in cells)):
        return _table(file, content, known, ",;\t" if suffix == ".csv" else "\t,;")
    lines = enumerate(content.split("\n"), 1)
    rows = [(number, {"": line}) for number, line in lines if line.strip()]
    return Records("plain text", [""], rows, "line")


def _at_most(file: Path, count: int, most: int, what: str) -> None:
    if count > most:
        raise ValueError(f"{file} has more than {most:,} {what}, which is the limit.")


def _parquet(file: Path, raw: bytes) -> Records:
    try:
        table = pq.ParquetFile(pa.BufferReader(raw))
        facts, rows, size = table.metadata, [], 0
        _at_most(file, facts.num_rows, MOST_RECORDS, "records")
        _at_most(file, facts.num_columns, MOST_COLUMNS, "columns")
        _at_most(file, facts.num_rows * facts.num_columns, MOST_CELLS, "cells")
        sizes = [
            facts.row_group(i).total_byte_size for i in range(facts.num_row_groups)
        ]
        _at_most(file, sum(sizes), MOST_BYTES, "bytes of content")
        # A repeated value is stored once, so each row may be as large as its group.
        count = min(1024, 2 * MOST_BYTES // max([1, *sizes]))
        for batch in table.iter_batches(count):
            new = batch.to_pylist()
            size += len(str(new))
            _at_most(file, size, MOST_BYTES, "bytes of content")
            rows += new
    except (pa.ArrowException, OSError) as error:
        raise ValueError(f"{file} is not a valid Parquet file: {error}") from None
    columns = table.schema_arrow.names
    return Records("Parquet", columns, list(enumerate(rows, 1)), "record")


def _json(file: Path, content: str, known: Collection[str]) -> Records:
    """Read one JSON document, or several in a row as in JSON Lines."""
    _at_most(file, sum(map(content.count, "[{,")), MOST_CELLS, "brackets and commas")
    decoder, values = json.JSONDecoder(), []
    start, end, line = 0, 0, 1
    try:
        while following := _NONBLANK.search(content, end):
            line += content.count("\n", start, following.start())
            start = following.start()
            value, end = decoder.raw_decode(content, start)
            values.append((line, value))
            _at_most(file, len(values), MOST_RECORDS, "records")
    except json.JSONDecodeError as error:
        raise ValueError(f"{file} is neither JSON nor JSON Lines: {error}.") from None
    except RecursionError:
        raise ValueError(f"{file} has too many levels of nesting.") from None
    kind, unit = "JSON Lines", "line"
    if len(values) == 1:
        kind, unit = "JSON", "record"
        listed = itertools.islice(
            _unpacked(file, values[0][1], known), MOST_RECORDS + 1
        )
        values = list(enumerate(listed, 1))
        _at_most(file, len(values), MOST_RECORDS, "records")
    rows = [(n, v if isinstance(v, dict) else {"": v}) for n, v in values]
    columns = list(dict.fromkeys(name for _, row in rows for name in row))
    _at_most(file, len(columns), MOST_COLUMNS, "columns")
    return Records(kind, columns, rows, unit)


def is_conversation(value: Any) -> TypeGuard[list]:
    """Return whether a value is a list of chat messages."""
    first = value[0] if isinstance(value, list) and value else None
    return isinstance(first, dict) and bool(first.keys() & {"role", "from"})


def _unpacked(file: Path, document: Any, known: Collection[str]) -> Iterable[Any]:
    """Return the records of a JSON document, in any layout of ``DataFrame.to_json``."""
    if isinstance(document, list) and not is_conversation(document):
        return document
    if not isinstance(document, dict) or any(
        name.lower() in known and (isinstance(cell, str) or is_conversation(cell))
        for name, cell in document.items()
    ):
        return [document]
    values = list(document.values())
    if values and all(isinstance(value, dict) for value in values):
        by_column = all(label.isdecimal() for label in values[0])
        return _transposed(document) if by_column else values
    if all(isinstance(document.get(key), list) for key in ("columns", "data")):
        names, rows = list(map(str, document["columns"])), document["data"]
        good = all(isinstance(row, list) and len(row) == len(names) for row in rows)
        _check.that(good, f"The rows of {file} do not fit its columns.")
        return (dict(zip(names, row, strict=True)) for row in rows)
    lists = [value for value in values if isinstance(value, list)]
    tables = [rows for rows in lists if rows and isinstance(rows[0], dict)]
    if not tables and len(lists) == len(values):
        same = len(set(map(len, lists))) < 2
        _check.that(same, f"The columns of {file} differ in length.")
        rows = zip(*lists, strict=True)
        return (dict(zip(document, row, strict=True)) for row in rows)
    tables = tables or lists or [[document]]  # {"data": [...], "version": 2}
    _check.that(len(tables) == 1, f"{file} holds several lists. Save one of them.")
    return tables[0]


def _transposed(columns: dict[str, dict[str, Any]]) -> Iterable[dict[str, Any]]:
    rows: dict[str, dict[str, Any]] = {}
    for name, cells in columns.items():
        for label, cell in cells.items():
            rows.setdefault(label, {})[name] = cell
    return rows.values()


def _table(file: Path, text: str, known: Collection[str], delimiters: str) -> Records:
    _at_most(file, sum(map(text.count, ",;\t|")), MOST_CELLS, "delimiters")
    _check.that(not text.startswith("```"), f"{file} begins with a code fence.")
    if declared := re.match(r'"?sep=(.)"?\n', text, re.I):  # by spreadsheets
        delimiters, text = declared[1], text[declared.end() - 1 :]
    content = text.encode()
    layout = _layout(content, known, delimiters)
    names = [name.strip() for name in layout.header]
    _at_most(file, len(names), MOST_COLUMNS, "columns")
    twice = [name for name in known if [n.lower() for n in names].count(name) > 1]
    _check.that(not twice, f"{file} has several columns named {twice}.")
    kind = "TSV" if layout.delimiter == "\t" else "CSV"
    kind += " without a header" * (not any(names))
    if len(names) > 1:
        names = [
            name if name and name not in names[:i] else f"column {i + 1}"
            for i, name in enumerate(names)
        ]

    def keeps(line: int, cells: list[str]) -> bool:
        _check.that(
            len(cells) > 1 and not any(map(str.strip, cells[len(names) :])),
            f"Line {line} of {file} has {len(cells)} cells, but the table has "
            f"{len(names)} columns. Put quotes around texts with a "
            f"{layout.delimiter!r} or a line break, and remove comments.",
        )
        return True

    columns, lines = _delimited.parse(file, content, layout, keeps, verbatim=True)
    records = pa.table(columns, names).to_pylist()
    return Records(kind, names, list(zip(lines.tolist(), records, strict=True)), "line")


def _layout(content: bytes, known: Collection[str], delimiters: str) -> Layout:
    """Find the header and the delimiter.

    The header is the first row with a known name. A pipe is a delimiter only there.
    Without such a row, the delimiter is the one that gives the first rows equal widths.
    """
    tops = {
        delimiter: _delimited.top(content, delimiter, _TITLE_ROWS, padded=False)
        for delimiter in delimiters + "|" + NO_DELIMITER
    }
    headers = [
        (line, -len(cells), delimiter, cells)
        for delimiter, rows in tops.items()
        for i, (line, cells) in enumerate(rows)
        if any(cell.strip().lower() in known for cell in cells[:MOST_COLUMNS])
        and all(len(cell.split()) <= 3 or i == 0 for cell in cells)
        and all(_filled(above) < 2 or len(cells) == 1 for _, above in rows[:i])
        and delimiter != NO_DELIMITER
    ]
    if headers:
        line, _, delimiter, names = min(headers)
        delimiter = delimiter if len(names) > 1 else NO_DELIMITER
        return _delimited.below((line, names), delimiter)
    delimiter = max(delimiters, key=lambda d: _width(tops[d]))
    if (width := _width(tops[delimiter])) == 1:
        delimiter = NO_DELIMITER
    rows = [row for row in tops[delimiter] if len(row[1]) == width] or [(1, [""])]
    # Spreadsheets pad titles with empty cells. An index has no name.
    full = max(_filled(cells[1:]) for _, cells in rows)
    line, cells = next(
        (line, cells)
        for line, cells in rows
        if _filled(cells[1:]) == full or not _are_names(cells)
    )
    if _are_names(cells):
        return _delimited.below((line, cells), delimiter)
    return Layout(delimiter, line, [""] * width)


def _filled(cells: Sequence[str]) -> int:
    return sum(bool(cell.strip()) for cell in cells)


def _width(rows: Sequence[Row]) -> int:
    """Return the number of cells that all rows have, but for up to three titles."""
    body = list(itertools.dropwhile(lambda row: len(row[1]) == 1, rows))
    widths = {len(cells) for _, cells in body}
    titles = len(rows) - len(body)
    # In prose, a space follows each comma or semicolon.
    prose = all(cell[:1] == " " for _, cells in body for cell in cells[1:])
    is_table = len(widths) == 1 and titles <= min(3, len(body) - 1) and not prose
    return max(widths) if is_table else 1


def _are_names(cells: Sequence[str]) -> bool:
    """Return whether a row has only short cells that are no sentences."""
    return any(cells) and not any(
        len(cell.split()) > 3 or _SENTENCE.search(cell.strip()) for cell in cells
    )
