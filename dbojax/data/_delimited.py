"""Split delimited text into columns of cells, for tables of features and of texts.

pyarrow parses the rows. Python's parser only looks at the first ones, to find the
header and the delimiter, and at those whose number of cells is unusual.
"""

import contextlib
import csv
import io
import itertools
import re
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from dbojax.data import _cells
from dbojax.data._arrow import pa, pcsv
from dbojax.data._cells import pc

NO_DELIMITER = "\x1f"  # parses a table of one column, whose commas need no quotes
_QUOTED = rb'"(?:[^"]++|"")*+"'
_SPACES = " \t\r\n\xa0\u3000\u200b\ufeff"
_BLOCK = 2**20  # bytes that are parsed at a time

Row = tuple[int, list[str]]  # first line and cells
type _Columns = list[pa.ChunkedArray]  # a NamedTuple would import pyarrow to read this


class Layout(NamedTuple):
    """The place and the form of a table in a file."""

    delimiter: str  # a space stands for any run of spaces and tabs
    line: int  # the first one below the header and any titles, counted from 1
    header: list[str]  # all blank if there is none
    # The places of columns that probably hold numbers with this decimal mark. If they
    # all do, they are parsed as such, which saves time and memory.
    floats: Collection[int] = ()
    decimal: str = "."


def below(header: Row, delimiter: str) -> Layout:
    """Return the layout of the table that has this header."""
    line, cells = header
    return Layout(delimiter, line + 1 + "".join(cells).count("\n"), cells)


def top(content: bytes, delimiter: str, count: int, padded: bool) -> list[Row]:
    """Return the first rows that are not blank; spaces before cells may be padding."""
    lines: Any = io.TextIOWrapper(io.BytesIO(content), "utf-8", newline="")
    if delimiter == " ":
        lines = (" ".join(line.split()) for line in lines)
    return _rows(lines, delimiter, count, skipinitialspace=padded)


def _rows(lines: Any, delimiter: str, count: int, **dialect: Any) -> list[Row]:
    reader, line, rows = csv.reader(lines, delimiter=delimiter, **dialect), 1, []
    before = csv.field_size_limit(2**31 - 1)  # a document may be one cell
    try:
        for cells in reader:
            if any(map(str.strip, cells)):
                rows.append((line, cells))
            if len(rows) == count:
                break
            line = reader.line_num + 1
    finally:
        csv.field_size_limit(before)
    return rows


def parse(
    path: Path,
    content: bytes,
    layout: Layout,
    keeps: Callable[[int, list[str]], bool],
    *,
    verbatim: bool = False,
    empty: bool = False,
) -> tuple[list[pa.ChunkedArray], np.ndarray]:
    """Return the columns of a table, and the line of each row.

    Blank rows are left out, and so are repeated headers, as in joined files.

    Args:
        path: for messages.
        content: the file in UTF-8.
        layout: of the table.
        keeps: gets the line and the cells of a row that is not as wide as the header.
            It raises an error, or returns whether the row is data.
        verbatim: the cells are texts, of which no quote may be lost.
        empty: keep the rows whose cells are all empty.
    """
    delimiter, width = layout.delimiter, len(layout.header)
    ends = (match.end() for match in re.finditer(rb"\r\n?|\n|\Z", content))
    start = max(itertools.islice(ends, layout.line - 1), default=0)
    # Titles above the header need not be valid CSV.
    body = _without_padding(memoryview(content)[start:], delimiter, verbatim)
    quoted = b'"' in content

    def split(quoted: bool) -> _Split:
        as_text = layout._replace(floats=())  # if there is a word among the numbers
        for each in layout, as_text:
            with contextlib.suppress(pa.ArrowInvalid):
                return _split(body, each, quoted, _BLOCK + 2**10 * width)
        return _split(body, as_text, quoted, len(body) + 1)  # a row exceeds a block

    found = (
        _with_quotes(path, body, layout, split, verbatim) if quoted else split(False)
    )
    columns, lines, odd, blank = found
    odd = [(line, cells) for line, cells in odd if keeps(line, cells)]
    if odd and layout.floats:  # all cells of a column need one decimal mark
        return parse(
            path, content, layout._replace(floats=()), keeps, verbatim=verbatim
        )
    odd += [(line, []) for line in blank if empty]
    if odd:
        columns, lines = _merged(columns, lines, odd)
    is_blank = rows_like(columns, [""] * width)
    dropped = is_blank | rows_like(columns, layout.header)
    if empty and is_blank.any():
        # A blank line has no cells, except between the rows of a single column.
        texts = content.splitlines()
        filled = [n for n, text in enumerate(texts, 1) if text.strip(b" ")]
        is_row = lines <= max(filled) if width == 1 else np.isin(lines, filled)
        dropped &= ~(is_blank & is_row)
    if dropped.any():
        for place, column in enumerate(columns):
            columns[place] = column.filter(~dropped)
    return columns, lines[~dropped]


class _Split(NamedTuple):
    columns: _Columns
    lines: np.ndarray
    odd: list[Row]  # rows of another width
    blank: list[int]  # the lines of those without a value


def _without_padding(body: Any, delimiter: str, verbatim: bool) -> Any:
    """Remove the spaces before cells, which would hide their quotes from pyarrow."""
    if delimiter == " ":
        rows = bytes(body).splitlines()
        return b"\n".join(b" ".join(row.split()) for row in rows)
    if not verbatim and not re.search(rb' "', body):
        return body
    start = rb"(?<![^%b\r\n])" % re.escape(delimiter.encode())
    return re.sub(start + rb"(?: *+(%b)| +)" % _QUOTED, rb"\1", bytes(body))


def _with_quotes(
    path: Path,
    body: Any,
    layout: Layout,
    split: Callable[[bool], _Split],
    verbatim: bool,
) -> _Split:
    """Split a table with quotes. In TSV and in one column, they may be part of a text.

    pyarrow lets a quote that is never closed swallow the rows after it.
    """
    stray = _stray_quote(body, layout.delimiter, verbatim)
    is_column = len(layout.header) == 1
    found = split(True) if stray is None else None
    if layout.delimiter in ("\t", NO_DELIMITER) and not (found and is_column):
        plain = split(False)
        is_quoted = is_column and re.search(rb'(?m)^".*"\r?$', body)
        # Two stray quotes would join complete rows.
        has_more = not found or len(plain.lines) > len(found.lines) + len(found.odd)
        if has_more and not plain.odd and not is_quoted:
            return plain
    if found is None:
        line = layout.line + bytes(body[:stray]).count(b"\n")
        raise ValueError(
            f"{path} has a stray quote in line {line}. Put quotes around the text, and "
            "double those inside it."
        )
    return found


def _stray_quote(body: Any, delimiter: str, verbatim: bool) -> int | None:
    """Return the offset of the first cell whose quotes are not closed at its end."""
    ends = rf"\x{ord(delimiter):02x}\r\n"
    bare = f'[^"{ends}][^{ends}]*'
    cell = f'"(?:[^"]|"")*" *|{bare}|'
    if not verbatim:  # as in `"Red" is nice`
        cell += rf'|"(?:[^"\r\n]|"")*"{bare}'
    buffers = [None, pa.py_buffer(np.array([0, len(body)])), pa.py_buffer(body)]
    whole = pa.Array.from_buffers(pa.large_binary(), 1, buffers)
    if _cells.matches(whole, f"(?:{cell})(?:[{ends}](?:{cell}))*")[0]:
        return None
    # Python's regular expressions are slower, but tell how far they got.
    cells = f"(?:(?:{cell.replace(')*', ')*+')})[{ends}])*+"
    return re.match(cells.encode(), body).end()  # type: ignore[union-attr]


def _split(body: Any, layout: Layout, quoted: bool, block: int) -> _Split:
    """Parse the rows that are as wide as the header, and list the others."""
    names, texts = list(map(str, range(len(layout.header)))), {}

    def set_aside(row: Any) -> str:
        texts[row.number - 1] = row.text
        return "skip"

    types = {n: pa.float64() if int(n) in layout.floats else pa.string() for n in names}
    columns = pcsv.read_csv(
        pa.BufferReader(pa.py_buffer(body if len(body) else b"\n")),
        # Rows are only numbered without threads.
        pcsv.ReadOptions(column_names=names, use_threads=False, block_size=block),
        pcsv.ParseOptions(
            delimiter=layout.delimiter,
            quote_char='"' if quoted else False,
            newlines_in_values=quoted,
            ignore_empty_lines=False,
            invalid_row_handler=set_aside,
        ),
        pcsv.ConvertOptions(
            column_types=types,
            null_values=["", "?", "NA"],
            decimal_point=layout.decimal,
        ),
    ).columns
    is_even = np.ones(len(columns[0]) + len(texts), bool)
    is_even[list(texts)] = False
    heights = np.ones(len(is_even), np.int32)  # in lines
    heights[list(texts)] = [1 + text.count("\n") for text in texts.values()]
    for column in columns:
        if quoted and column.type == pa.string():
            heights[is_even] += pc.count_substring(column, "\n").to_numpy()
    lines = layout.line + np.cumsum(heights, dtype=np.int32) - heights
    quoting = csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE
    odd = [
        (int(lines[row]), cells)
        for row, text in texts.items()
        for _, cells in _rows([text], layout.delimiter, 1, quoting=quoting)
    ]
    blank = set(lines[~is_even].tolist()) - {line for line, _ in odd}
    return _Split(columns, lines[is_even], odd, sorted(blank))


def _merged(
    columns: list[pa.ChunkedArray], lines: np.ndarray, rows: Sequence[Row]
) -> tuple[list[pa.ChunkedArray], np.ndarray]:
    """Insert rows of other widths at their lines; their last cells are blank."""
    lines = np.append(lines, [line for line, _ in rows])
    order, merged = np.argsort(lines), []
    for place, column in enumerate(columns):
        more = [cells[place] if place < len(cells) else "" for _, cells in rows]
        chunks = [*column.chunks, pa.array(more, pa.string())]
        merged.append(pa.chunked_array(chunks).take(order))
    return merged, lines[order]


def rows_like(columns: list[pa.ChunkedArray], cells: Sequence[str]) -> np.ndarray:
    """Return which rows hold these cells, but for the spaces around them."""
    same = np.ones(len(columns[0]), bool)
    for column, cell in zip(columns, cells, strict=True):
        if column.type != pa.string():
            same &= column.is_null().to_numpy() & (not cell)
        else:
            trimmed = pc.utf8_trim(column, _SPACES)
            same &= pc.equal(trimmed, cell.strip(_SPACES)).to_numpy()
        if not same.any():
            break
    return same
