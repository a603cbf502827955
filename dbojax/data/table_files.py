"""Read the cells of a table from CSV, TSV or Parquet, as people save it."""

import contextlib
import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from dbojax._helpers import _check
from dbojax.data import _cells, _delimited, formats
from dbojax.data._arrow import pa, pq
from dbojax.data._cells import Cells, clean
from dbojax.data._decoding import decoded
from dbojax.data._delimited import Layout, Row

MOST_BYTES = 2**28
CLIENT = "(directory)"  # the column that `joined` adds
_FRAME = Path("DataFrame")  # stands for the file in messages
_DELIMITERS = ",;\t| "
_TITLE_LINES = 50  # rows above the header that are searched
_POSITION = re.compile(r"-?\d+")
_NUMERIC = re.compile(r"[\W_]*\d[\W\d_eT]*")  # also dates and decimal commas


class Columns(Mapping):
    """Columns in the memory of pyarrow, which become strings on demand."""

    def __init__(self, arrays: dict[str, Cells], marks: Mapping[str, str]):
        self.arrays, self.marks = arrays, dict(marks)

    def __getitem__(self, name: str) -> tuple[str, ...]:
        return tuple(_cells.cleaned(self.arrays[name]))

    def __contains__(self, name: object) -> bool:
        return name in self.arrays

    def __iter__(self) -> Iterator[str]:
        return iter(self.arrays)

    def __len__(self) -> int:
        return len(self.arrays)


class Table(NamedTuple):
    """The cells of a table as text."""

    path: Path
    # By name. Without a header, the names are the positions "1", "2", ...
    columns: Columns
    lines: Any  # of each row in the file, counted from 1
    notes: tuple[str, ...] = ()  # on how the file was read
    files: Any = None  # of each row, in a table that joins several
    durations: Sequence[str] = ()  # the columns that were converted to days

    def name_of(self, column: str) -> str:
        """Return the name of a column as the file spells it; also of a position."""
        if (column := str(column)) in self.columns:
            return column
        names = {name.casefold(): name for name in self.columns}
        if _key(column) in names:
            return names[_key(column)]
        own = [name for name in self.columns if name != CLIENT]
        if _POSITION.fullmatch(column) and 0 < abs(int(column)) <= len(own):
            return own[int(column) - (int(column) > 0)]
        raise ValueError(_no_column(self.path, column, list(self.columns)))

    def has_durations(self, column: str) -> bool:
        """Return whether a column holds durations, by its type or as text."""
        texts = _cells.distinct(cells_of(self, own := self.name_of(column)))[0]
        return own in self.durations or _cells.durations(texts) is not None

    def cell(self, column: str, row: int) -> str:
        """Describe a cell for a message."""
        path = self.path if self.files is None else self.files[row]
        line = f"position {row}" if path is _FRAME else f"line {self.lines[row]}"
        place = f"{path}, {line}: column {column!r}"
        cell = clean(_cells.strings(cells_of(self, column)[row : row + 1])[0].as_py())
        return f"{place} holds {cell[:40]!r}" if cell else f"{place} is empty"


def cells_of(table: Table, name: str) -> Cells:
    """Return a column as an array of pyarrow."""
    return table.columns.arrays[name]


def marks_of(table: Table) -> dict[str, str]:
    """Return the decimal marks that the format or the parser has settled, by column."""
    return table.columns.marks


def rows_of(table: Table, kept: np.ndarray) -> Table:
    """Return the rows of a table for which ``kept`` is true."""
    columns = {name: cells_of(table, name).filter(kept) for name in table.columns}
    return table._replace(
        columns=Columns(columns, marks_of(table)),
        lines=np.asarray(table.lines)[kept],
        files=None if table.files is None else table.files[kept],
    )


def renamed(table: Table, names: Sequence[str]) -> Table:
    """Return a table whose columns have these names."""
    new = dict(zip(table.columns, names, strict=True))
    columns = {name: cells_of(table, old) for old, name in new.items()}
    marks = {new[old]: mark for old, mark in marks_of(table).items()}
    return table._replace(columns=Columns(columns, marks))


def with_column(table: Table, name: str, cells: Cells, mark: str) -> Table:
    """Return a table with other cells in a column, and their decimal mark, if any."""
    columns = {own: cells_of(table, own) for own in table.columns} | {name: cells}
    marks = marks_of(table) | ({name: mark} if mark else {})
    return table._replace(columns=Columns(columns, marks))


def joined(
    path: Path, clients: Sequence[tuple[Table, str]], ignore: Sequence[str]
) -> Table:
    """Join the tables of clients, whose names, if any, make the column `CLIENT`.

    Columns that only some tables have must be in ``ignore``, and are dropped.
    """
    tables, values = zip(*clients, strict=True)
    first, sizes = tables[0], [len(table.lines) for table in tables]
    shared = set.intersection(*(set(map(_key, table.columns)) for table in tables))
    allowed = shared | set(map(_key, ignore))
    for table in tables:
        if extra := [name for name in table.columns if _key(name) not in allowed]:
            other = next(
                t for t in tables if _key(extra[0]) not in map(_key, t.columns)
            )
            raise ValueError(
                f"Not all tables have the columns {extra[:20]} of {table.path}: "
                f"{other.path} lacks {extra[0]!r}. Name them alike, or `ignore` them."
            )
    columns, marks = {}, {}
    for name in (name for name in first.columns if _key(name) in shared):
        columns[name] = _cells.joined(cells_of(t, t.name_of(name)) for t in tables)
        if len(own := {marks_of(t).get(t.name_of(name)) for t in tables} - {None}) == 1:
            marks[name] = own.pop()
    numbers = np.repeat(np.arange(len(tables)), sizes)
    if any(values):
        columns[CLIENT] = pa.chunked_array([values]).take(numbers)
    lines = np.concatenate([table.lines for table in tables])
    notes = tuple(note for table in tables for note in table.notes)
    paths = np.array([table.path for table in tables], object)[numbers]
    return Table(path, Columns(columns, marks), lines, notes, paths)


def read(
    path: Path,
    label: str,
    encoding: str | None = None,
    *,
    floats: bool = False,
    codes: Sequence[str] = (),
    empty: bool = False,
) -> Table:
    """Read a table that has the column ``label``.

    Titles above the header, empty rows, repeated headers, comments and the unnamed
    index of pandas are left out.

    Args:
        path: the file, which may be compressed.
        label: a name, which identifies the header and the delimiter. Or a position,
            from 1 or from -1 for the last; the table then needs no header.
        encoding: of the text; by default UTF-8.
        floats: store fractions as numbers, which loses their spelling and saves memory.
        codes: columns that keep their spelling in any case.
        empty: keep the rows whose cells are all empty.
    """
    if path.suffix.lower() in (".parquet", ".pq"):
        return _parquet(path)
    content = (
        decoded(formats.content_of(path, MOST_BYTES), str(path), encoding)
        .encode()
        .rstrip(b"\x1a")
    )
    layout, rows, notes = _layout(path, content, str(label))
    names = list(map(clean, layout.header))
    _check_row_names(path, names, rows)
    if not any(names):
        above = content.splitlines()[: layout.line - 1] if empty else []
        if above and not b"".join(above).strip(b'" ' + layout.delimiter.encode()):
            layout = layout._replace(line=1)
        width = max(place for _, row in rows for place, c in enumerate(row, 1) if c)
        names = [str(place) for place in range(1, width + 1)]
    width = max(place for place, name in enumerate(names, 1) if name)

    def keeps(line: int, cells: list[str]) -> bool:
        cells = list(map(clean, cells))
        is_data = any(cells) and not cells[0].startswith("#") and cells != names
        _check.that(
            not is_data or (len(cells) >= width and not any(cells[width:])),
            f"{path}, line {line} has {len(cells)} cells, and the table has {width}. "
            "Delete notes below the table, and quote cells that hold the delimiter.",
        )
        return is_data

    # The header may lack the delimiters that end the rows, or have more.
    usual = max(width, _usual_width(rows))
    layout = layout._replace(header=(layout.header + [""] * usual)[:usual])
    if floats:
        header = Table(path, Columns(dict.fromkeys(filter(None, names)), {}), ())
        spelled = {names.index(header.name_of(column)) for column in codes}
        layout = _with_floats(layout, rows, spelled)
    columns, lines = _delimited.parse(path, content, layout, keeps, empty=empty)
    names = (names + [""] * usual)[:usual]
    marks = {names[place]: layout.decimal for place in layout.floats}
    return _table(path, names, columns, lines, notes, marks)


def new_rows(source: Any, column: str | None, encoding: str | None = None) -> Table:
    """Read all rows of a file or a data frame, including the empty ones.

    ``column`` is a name in the header; None if columns are known by their positions.
    """
    if isinstance(source, str | os.PathLike):
        return read(Path(source).expanduser(), column or "1", encoding, empty=True)
    _check.that(
        hasattr(source, "columns") and hasattr(source, "to_numpy"),
        f"`path` must be a path or a data frame, got {type(source).__name__}.",
    )
    names, columns = [clean(str(name)) for name in source.columns], []
    if column is None:
        names = [str(place + 1) for place in range(len(names))]
    _check_names(_FRAME, [str(name) for name in source.columns])
    for name in source.columns:
        cells = None
        with contextlib.suppress(pa.ArrowException, OverflowError):  # numbers and text
            cells = pa.array(source[name], from_pandas=True)
        if cells is None or "pandas.interval" in str(cells.type):  # as CSV has them
            cells = pa.array(["" if c is None else str(c) for c in source[name]])
        columns.append(pa.table([cells], ["cells"])[0])
    return _typed(_FRAME, names, columns, len(source))


def _check_row_names(path: Path, names: Sequence[str], rows: Sequence[Row]) -> None:
    """Reject a header that lacks a cell for the first column."""
    are_longer = _usual_width(rows) == len(names) + 1 and all(names)
    if are_longer and all(clean(cells[-1]) for _, cells in rows):
        _check.that(
            len({cells[0] for _, cells in rows}) < len(rows),
            f"A column of {path} needs a name: line {rows[0][0]} has more cells than "
            "the header. If the first holds row names, save the table without them; in "
            "R, with `row.names = FALSE`. Quote cells that hold the delimiter.",
        )


def _no_column(path: Path, column: str, names: list[str]) -> str:
    return (
        f"{path} has no column {column!r}; its first row seems to be {names[:20]}. "
        "Name a column by its header, or by its position: 1 is the first, -1 the last."
    )


def _key(name: str) -> str:
    return clean(name).casefold()


def _layout(
    path: Path, content: bytes, label: str
) -> tuple[Layout, list[Row], list[str]]:
    """Find the table; also return its first rows of data, and notes on guesses."""
    tops, is_position = {}, _POSITION.fullmatch(label)
    for delimiter in _DELIMITERS:
        rows = _delimited.top(content, delimiter, 2 * _TITLE_LINES, padded=True)
        tops[delimiter] = rows
        number = None if is_position else _row_with(label, rows)
        if number is not None and (delimiter != " " or _fit(rows[number:])):
            return _delimited.below(rows[number], delimiter), rows[number + 1 :], []
        if number is not None:
            _check_row_names(path, rows[number][1], rows[number + 1 :])
    if not is_position and (rows := tops["\t"]) and _is_alone(label, rows[0]):
        return _delimited.below(rows[0], "\t"), rows[1:], []  # a single column
    # Commas also mark decimals, so they come after the rarer delimiters.
    starts = {d: _start(tops[d]) for d in "\t;|, "}
    delimiter = next((d for d, rows in starts.items() if rows and _fit(rows)), None)
    if delimiter is None:
        message = f"{path} is no table: its rows differ in their numbers of cells."
        _check.that(not is_position, message)
        rows = (cells for d in _DELIMITERS[:-1] for _, cells in tops[d])
        raise ValueError(_no_column(path, label, max(rows, key=len, default=[])))
    (line, cells), *body = rows = starts[delimiter]
    _check.that(is_position, _no_column(path, label, cells))
    is_below = line > tops[delimiter][0][0]
    notes = [f"The table in {path.name} begins in line {line}."] * is_below
    if _is_header(cells, body, label):
        return _delimited.below(rows[0], delimiter), body, notes
    return Layout(delimiter, line, [""] * len(cells)), rows, notes


def _is_alone(label: str, row: Row) -> bool:
    return list(map(_key, row[1])) == [_key(label)]


def _row_with(label: str, rows: Sequence[Row]) -> int | None:
    """Return the number of the first row that has this name, and holds no data."""
    for number, (_, cells) in enumerate(rows[:_TITLE_LINES]):
        if len(cells) > 1 and _key(label) in (keys := list(map(_key, cells))):
            place = keys.index(_key(label))
            others = (row for _, row in rows if row != cells and len(row) > place)
            recurs = any(row[place] == cells[place] for row in others)
            if not (recurs and any(map(_NUMERIC.fullmatch, cells))):
                return number
    return None


def _usual_width(rows: Sequence[Row]) -> int:
    widths = Counter(len(cells) for _, cells in rows)
    return max(widths, key=lambda width: (widths[width], width), default=0)


def _fit(rows: Sequence[Row]) -> bool:
    """Return whether nearly all rows have the several cells of the first."""
    widths = [len(cells) for _, cells in rows]
    return widths[0] > 1 and widths.count(widths[0]) >= max(2, 0.75 * len(widths))


def _start(rows: Sequence[Row]) -> list[Row]:
    """Return the rows from the first that is no title."""
    width = _usual_width(rows)
    for number, (_, cells) in enumerate(rows):
        is_title = width > 2 and not any(cells[1:])  # padded by a spreadsheet
        if len(cells) == width and not is_title and not cells[0].startswith("sep="):
            return list(rows[number:])
    return []


def _is_header(cells: Sequence[str], body: Sequence[Row], label: str) -> bool:
    """Return whether a row holds names, judging by the rows below it."""
    names = list(map(clean, cells))
    numbers = [name for name in names if _NUMERIC.fullmatch(name)]
    rows = [row for _, row in body if len(row) == len(cells) and row != cells]
    above_numbers = False
    for name, *column in zip(names, *rows, strict=True):
        if not (_NUMERIC.fullmatch(name) or _cells.is_missing(name)):
            column = [c for c in map(clean, column) if not _cells.is_missing(c)]
            if name in column:
                return False
            numeric = sum(bool(_NUMERIC.fullmatch(cell)) for cell in column)
            above_numbers |= numeric > len(column) / 2
    if not numbers or not all(map(str.isdecimal, numbers)):
        return not numbers
    # Integers are names if they count columns or years, or if `label` can only be one.
    steps = np.diff(list(map(float, numbers)))
    are_positions = len(steps) > 1 and int(numbers[0]) < 2
    are_years = len(steps) > 0 and 1800 < int(numbers[0]) < 2100
    return bool(
        ((are_positions or are_years) and (steps == 1).all())
        or (above_numbers and (steps > 0).all())
        or (label in numbers and int(label) > len(names))
    )


def _with_floats(layout: Layout, rows: Sequence[Row], spelled: set[int]) -> Layout:
    """Mark the columns that begin with fractions whose mark is a decimal one."""
    even = (cells for _, cells in rows[:10] if len(cells) == len(layout.header))
    columns, found = list(zip(*even, strict=True)), {}
    for mark in ".,":
        digits = _cells.NUMBER.replace(r"\.", f"[{mark}]")
        number = re.compile(rf"{digits}|\?|NA|").fullmatch
        fraction = re.compile(rf"(?!{_cells.THOUSANDS}$).*[{mark}]").match
        found[mark] = {
            place
            for place, cells in enumerate(columns)
            if any(map(fraction, cells)) and all(map(number, cells))
        }
    mark = max(found, key=lambda mark: len(found[mark]))
    return layout._replace(floats=found[mark] - spelled, decimal=mark)


def _parquet(path: Path) -> Table:
    try:
        file = pq.ParquetFile(path)
        facts = file.metadata
        formats.check_size((facts.num_rows, 8 * facts.num_columns), path)
        names = [
            n for n in file.schema_arrow.names if not n.startswith("__index_level_")
        ]
        columns = file.read(names).columns
    except (pa.ArrowException, OSError) as error:
        raise ValueError(f"{path} is not a valid Parquet file: {error}") from None
    return _typed(path, list(map(clean, names)), columns, facts.num_rows)


def _typed(path: Path, names: list[str], columns: list, rows: int) -> Table:
    """Return the table of Arrow columns, whose numbers are never ambiguous."""
    marks, durations = {}, []
    for place, column in enumerate(columns):
        if pa.types.is_dictionary(column.type):
            chunks = [chunk.dictionary_decode() for chunk in column.chunks]
            column = pa.chunked_array(chunks, column.type.value_type)
        if pa.types.is_duration(column.type):  # in days, like dates
            days = column.to_numpy() / np.timedelta64(1, "D")
            column = pa.chunked_array([pa.array(days, from_pandas=True)])
            durations.append(names[place])
        if pa.types.is_floating(column.type) or pa.types.is_decimal(column.type):
            marks[names[place]] = "."
        if pa.types.is_time(column.type):  # no notation has fractions of a second
            column = column.cast(pa.time32("s"), safe=False)
        if pa.types.is_floating(column.type):
            column = column.cast("float64")
        elif not _cells.is_opaque(column):  # those are refused unless they are ignored
            column = _cells.strings(column)
        columns[place] = column
    return _table(path, names, columns, np.arange(1, rows + 1), [], marks)._replace(
        durations=durations
    )


def _check_names(path: Path, names: Sequence[str]) -> None:
    twice = [name for name, count in Counter(names).items() if name and count > 1]
    _check.that(
        not twice,
        f"{path} has several columns named {twice[:20]}. Give each its own name, in "
        "one row of headers.",
    )


def _table(
    path: Path,
    names: list[str],
    columns: list,
    lines: np.ndarray,
    notes: list[str],
    marks: Mapping[str, str],
) -> Table:
    _check_names(path, names)
    _check.that(len(lines), f"{path} has no rows below its header.")
    for place in (place for place, name in enumerate(names) if not name):
        texts, codes = _cells.distinct(columns[place])
        filled = _cells.matches(texts, ".+")[codes]
        is_index = place == 0 and len(texts) == len(lines)
        if place == 0 and not is_index:  # empty rows have no index
            has_cells = ~_delimited.rows_like(columns, [""] * len(columns))
            is_index = len(np.unique(codes[has_cells])) == has_cells.sum()
        if not is_index and filled.any():
            raise ValueError(
                f"Column {place + 1} of {path} needs a name; it has a value in line "
                f"{lines[filled.argmax()]}. Quote cells that hold the delimiter."
            )
    named = {name: cells for name, cells in zip(names, columns, strict=True) if name}
    marks = {name: mark for name, mark in marks.items() if name}
    return Table(path, Columns(named, marks), lines, tuple(notes))
