"""Decide how to read ambiguous cells, such as 1.073 or 02/03/2024.

A *spelling* is a decimal mark, or the order of day and month with their separator. A
column *shows* one if its cells allow no other, and is *ambiguous* if they allow both.
"""

import contextlib
import itertools
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from dbojax.data import _cells
from dbojax.data._arrow import pa
from dbojax.data._cells import Cells, matches, pc
from dbojax.data._columns import SHORT_YEARS, Column
from dbojax.data._encoder import each_column
from dbojax.data.table_files import Table, cells_of, marks_of, with_column

_MARKS = {".", ","}
_FIRST_ROWS = 64  # usually enough to show a spelling
_DAY = r"\d\d?[/-]\d\d?[/-]\d\d(\d\d)?( .*)?"

_Place = tuple[int, str]  # the number of a table, and a column's name in it


class _Allowed(NamedTuple):
    """The spellings in which a column can be read; none if they do not matter."""

    spellings: frozenset[str] = frozenset()
    row: int = 0  # the first one in which they differ


def of_training(table: Table, names: Iterable[str], notes: list[str]) -> dict[str, str]:
    """Return the spelling of each column that has one; ``names`` are those in use."""
    allowed = {name: _allowed(cells_of(table, name)) for name in table.columns}
    found = _shown(allowed) | marks_of(table)
    if {found.get(name) for name in names} & _MARKS == {","}:
        for name in (name for name in names if name not in found):
            own = allowed[name]
            if own.spellings == _MARKS and "." in _text(table, name, own.row):
                found[name] = ","
                notes.append(_note(table, name, own.row, ","))
    return found


def of_new_rows(
    table: Table,
    columns: Mapping[str, Column],
    trained: Mapping[str, str] | None,
    notes: list[str],
) -> dict[str, str]:
    """Return the spelling of ambiguous columns, and add a note on each doubtful one.

    They follow the training table, unless other columns have changed their spelling.

    Args:
        table: the new rows.
        columns: those that are needed, by their names in the training table.
        trained: from `of_training`; None if a stored model lacks it.
        notes: for the user.
    """
    is_recorded = trained is not None
    if trained is None:
        # The plain notation also stands for integers, and for parsed decimal commas.
        telling = (n for n, c in columns.items() if c.notation != [_cells.NUMBER, "."])
        trained = {name: _of_notation(columns[name]) for name in telling}
    # Names are those of the training table, which may differ in their case.
    known = {name.casefold(): name for name in (*trained, *columns)}
    names = {
        n: n if n in columns else known.get(n.casefold(), n) for n in table.columns
    }
    found = {names[name]: mark for name, mark in marks_of(table).items()}
    allowed = {
        name: _allowed(cells_of(table, own))
        for own, name in names.items()
        if name not in found and (name not in columns or columns[name].notation)
    }
    shown = _shown(allowed)
    for name, column in columns.items():
        both, row = allowed.get(name, _Allowed())
        if len(both) < 2:
            continue
        spelling, is_sure = _choice(name, both, trained, shown, known.values())
        own = table.name_of(name)
        text = _text(table, own, row)
        if not spelling:
            if not (spelling := _by_notation(column, both, text)):
                continue  # `Column.encode` refuses the cell
            is_sure = not is_recorded and both & {*shown.values()} <= {spelling}
        is_inferred = both == _MARKS and not (is_recorded and name in trained)
        if is_inferred and not _is_plausible(text, spelling, column.median):
            is_sure = False
            if not is_recorded:  # its training may have read such cells in that way
                spelling = _by_notation(column, both, text) or spelling
        found[name] = spelling
        notes += [_note(table, own, row, spelling)] * (not is_sure)
    return found


def _choice(
    name: str,
    both: frozenset[str],
    trained: Mapping[str, str],
    shown: Mapping[str, str],
    known: Collection[str],
) -> tuple[str, bool]:
    """Return the spelling that both files suggest, if any, and whether it is sure."""
    before = both & ({trained[name]} if name in trained else {*trained.values()})
    now = both & {*shown.values()}
    changed = {n: s for n, s in shown.items() if s in both and s != trained.get(n)}
    # A column that training did not have may hold anything, e.g. lists as 1,2.
    if len(now) == 1 and not changed.keys().isdisjoint(known):
        return min(now), True
    if len(before) == 1:
        return min(before), {*changed.values()} <= before
    return "", False


def _by_notation(column: Column, both: frozenset[str], text: str) -> str:
    """Return the spelling that a column's notation alone gives to a cell, if any."""
    usual = _of_notation(column)
    if both != _MARKS:
        return usual * (usual in both)
    return usual if re.fullmatch(column.notation[0], text) else "." * ("." in text)


def _of_notation(column: Column) -> str:
    if column.kind == "date":
        return column.notation[: len("%d/%m")]
    return column.notation[1] if column.notation else ""


def _is_plausible(text: str, mark: str, median: float) -> bool:
    """Return whether a reading is nearer to the median than the other one, by ratio."""
    between = abs(float(text.replace(",", "."))) * 1000**0.5
    return (abs(median) < between) == (mark in text)


def _shown(allowed: Mapping[str, _Allowed]) -> dict[str, str]:
    return {name: min(own) for name, (own, _) in allowed.items() if len(own) == 1}


def _allowed(cells: Cells) -> _Allowed:
    if cells.type != pa.string() or pc.all(pc.ascii_is_decimal(cells)).as_py():
        return _Allowed()
    if len(cells) > _FIRST_ROWS:
        first = _allowed(cells[:_FIRST_ROWS])
        if len(first.spellings) == 1:
            return first
    texts, codes = _cells.distinct(cells)
    readings = {}
    if matches(texts, _DAY).any():
        forms = _cells.date_readings(texts)
        readings = {form[: len("%d/%m")]: days for form, days in forms.items()}
    elif matches(texts, r"[^a-df-zA-DF-Z]*[.,]\d.*").any():
        for mark in _MARKS:
            if (found := _cells.with_mark(texts, mark)) is not None:
                readings[mark] = found.values
    if len(readings) < 2:
        return _Allowed(frozenset(readings))
    first, second = map(np.nan_to_num, readings.values())
    rows = np.flatnonzero((first != second)[codes])
    return _Allowed(frozenset(readings), int(rows[0])) if len(rows) else _Allowed()


def _text(table: Table, name: str, row: int) -> str:
    return _cells.clean(cells_of(table, name)[row].as_py()).replace("\u2212", "-")


def _note(table: Table, name: str, row: int, spelling: str) -> str:
    if spelling in _MARKS:
        how = f"{spelling!r} as the decimal mark. Save numbers as 1234 or 1.2340"
    else:
        first = "day" if spelling.startswith("%d") else "month"
        how = f"the {first} first. Save dates as 2024-01-31"
    return f"{table.cell(name, row)}, which is ambiguous and was read with {how}."


def of_clients(
    tables: Sequence[Table], ignore: Collection[str], notes: list[str]
) -> list[Table]:
    """Return tables that spell each column alike, so that their cells can be joined.

    An ambiguous column follows its table's other columns, or else the other tables.
    """
    tables, columns = list(tables), _irregular(tables, ignore)
    allowed: list[dict[str, _Allowed]] = [{} for _ in tables]
    for i, name in itertools.chain(*columns):
        allowed[i][name] = _allowed(cells_of(tables[i], name))
    shown = [_shown(own) | marks_of(t) for own, t in zip(allowed, tables, strict=True)]
    for column in columns:
        spelled = {(i, name): shown[i].get(name, "") for i, name in column}
        usual = {*spelled.values()}
        for i, name in column:
            both, row = allowed[i][name]
            choices = both & {*shown[i].values()}, both & usual
            choice = next((min(each) for each in choices if len(each) == 1), "")
            if choice and not spelled[i, name]:
                spelled[i, name] = choice
                if not (choice == "." and "." in _text(tables[i], name, row)):
                    notes.append(_note(tables[i], name, row, choice))
        _respell(tables, spelled, notes)
    return tables


def _irregular(tables: Sequence[Table], ignore: Collection[str]) -> list[list[_Place]]:
    """Return the columns that may hold numbers or dates in several notations.

    Only these are parsed table by table, which is ten times slower for small tables.
    """
    columns = defaultdict(dict)
    for i, table in enumerate(tables):
        names = dict.fromkeys(table.columns)
        for name in ignore:
            with contextlib.suppress(ValueError):  # a test table may lack it
                names.pop(table.name_of(name), None)
        for name, cells in each_column(table, names, lambda _, cells: cells).items():
            columns[name.casefold()][i, name] = cells
    wordless, marks = [], set()
    for column in columns.values():
        texts = _cells.distinct(_cells.joined(column.values()))[0]
        is_word = matches(texts, r"\D*")
        if all(map(_cells.is_missing, texts.filter(is_word).to_pylist())):
            wordless.append((list(column), texts.filter(~is_word)))
            marks |= {m for m in _MARKS if matches(texts, rf"[^{m}]*[{m}]\d+").any()}
    plain = _cells.NUMBER.replace(r"\.", f"[{min(marks, default='.')}]")
    if len(marks) > 1:
        plain = r"-?\d+"
    return [places for places, texts in wordless if not matches(texts, plain).all()]


def _respell(
    tables: list[Table], spelled: Mapping[_Place, str], notes: list[str]
) -> None:
    """Read a column in each table, and replace it if the tables' notations differ."""
    found = {(i, n): _values(tables[i], n, own) for (i, n), own in spelled.items()}
    found = {place: values for place, values in found.items() if values}
    whole = _cells.joined(cells_of(tables[i], name) for i, name in found)
    spellings = {*spelled.values()} - {""}
    texts, mark = _cells.distinct(whole)[0], min(spellings & _MARKS, default="")
    fits = _cells.with_mark(texts, mark or ".") or _cells.date_readings(texts)
    for (i, name), values in found.items():
        if fits and len(spellings) < 2:
            new = cells_of(tables[i], name), mark
        elif isinstance(values.notation, str):
            new = _cells.in_iso(values), ""
            if "%y" in values.notation:
                notes.append(f"In {tables[i].path.name}, {name!r} has {SHORT_YEARS}.")
        else:
            new = pa.chunked_array([pa.array(values.values, from_pandas=True)]), "."
        tables[i] = with_column(tables[i], name, *new)


def _values(table: Table, name: str, spelling: str) -> _cells.Values | None:
    """Return a column of numbers or dates; an error names an ambiguous cell."""

    def read(_: str, cells: Cells) -> _cells.Values | None:
        numbers = _cells.numbers(cells, mark=spelling)
        return numbers or _cells.dates(*_cells.distinct(cells), order=spelling)

    return each_column(table, [name], read)[name]
