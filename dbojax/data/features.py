"""Turn the cells of a table into features and labels."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal

import numpy as np

from dbojax import _check
from dbojax.data import _cells, _columns, formats
from dbojax.data._cells import AmbiguityError, Cells
from dbojax.data._columns import Column
from dbojax.data._contents import Contents, coded, listed
from dbojax.data.formats import Labeled
from dbojax.data.table_files import Table, cells_of, rows_of

__all__ = ["labeled", "tfidf"]

_MOST_CATEGORIES = 100  # a column with more becomes sparse
_MOST_DENSE = 2**27  # entries; indicators that would fill more become sparse
_MOST_CLASSES = 20  # more distinct integers, some in a single row, are a real target

LabelType = Literal["class", "number"]


def labeled(
    table: Table,
    label: str,
    ignore: Sequence[str] = (),
    label_type: LabelType = "class",
) -> Labeled:
    """Return the features of all columns but ``label`` and ``ignore``, and the labels.

    Numbers stay numbers, categories become indicators, and text becomes tf-idf. The
    features are sparse if there is text, or a column with many categories. They are
    in the order of their columns' names, so the order in the file changes no result.
    """
    inputs, labels = contents([table], label, ignore, label_type).parts[0]
    if labels.dtype == object:
        labels = np.array([name.casefold() for name in labels], object)
    return Labeled(inputs, labels)


def tfidf(texts: Sequence[str], *others: Sequence[str]) -> list[Any]:
    """Return sparse rows of unit length; vocabulary and weights are from ``texts``."""
    vectorizer = _columns.vectorizer()
    return [vectorizer.fit_transform(texts), *map(vectorizer.transform, others)]


def contents(
    tables: Sequence[Table],
    label: str,
    ignore: Sequence[str] = (),
    label_type: LabelType | None = None,
    clients: str | None = None,
) -> Contents:
    """Encode a training table, and a test table in the same way; see `labeled`."""
    first, notes = tables[0], [note for table in tables for note in table.notes]
    label, clients = first.name_of(label), clients and first.name_of(clients)
    _check.that(label != clients, f"The column {label!r} cannot be label and client.")
    roles = dict.fromkeys(map(first.name_of, ignore), "ignored") | {label: "label"}
    roles |= {clients: "client"} if clients else {}
    names = sorted(first.columns.keys() - roles.keys(), key=_natural_order)
    for test in tables[1:]:
        _check_columns(test, first, [label, *names])
    train = _with_values(first, [label, clients], notes)
    tables = [train, *(_with_values(t, [t.name_of(label)], notes) for t in tables[1:])]

    def fit(name: str, cells: Cells) -> Any:
        if name == label:
            return _labels(cells, label_type)
        return _columns.fit(name, cells)

    columns = _each_column(train, [label, *names], fit, label)
    labels, label_type, notation = columns.pop(label)
    roles |= {name: column.role for name, column in columns.items()}
    unused = [f"{name!r} ({c.role})" for name, c in columns.items() if not c.encode]
    notes += [f"Left out the columns {listed(unused)}."] * bool(unused)
    columns = {name: column for name, column in columns.items() if column.encode}
    _check.that(
        columns,
        f"{train.path} has no column of numbers, dates, categories or text next to "
        f"the label. {' '.join(notes)} Add one, or save dates as 2024-01-31.",
    )
    if label_type == "class" and len(single := _single_rows(labels)):
        notes.append(f"Classes with a single row: {listed(labels[single])}.")
    parts = [Labeled(_features(train, columns, len(labels), notes), labels)]
    for test in tables[1:]:
        found = _each_column(
            test, [label], lambda _, c: _test_labels(c, notation), label
        )
        parts.append(
            Labeled(_features(test, columns, len(labels), notes), found[label])
        )
    sites = _clients(tables, clients) if clients else ()
    roles = {name: roles[name] for name in train.columns}
    return Contents(parts, notes, sites, roles, label_type)


def _natural_order(name: str) -> tuple[str, str]:
    """Return a key that sorts "pixel2" before "pixel10"."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(12), name.casefold()), name


def _check_columns(test: Table, train: Table, names: Sequence[str]) -> None:
    has = set(map(str.casefold, test.columns))
    lacking = [repr(name) for name in names if name.casefold() not in has]
    _check.that(
        not lacking, f"{test.path} lacks the columns {listed(lacking)} of {train.path}."
    )
    _check.that(
        len(test.columns) == len(train.columns) or not all(map(str.isdigit, has)),
        f"{test.path} has {len(test.columns)} columns, and {train.path} has "
        f"{len(train.columns)}. Without headers, they need the same.",
    )


def _with_values(table: Table, names: list[str | None], notes: list[str]) -> Table:
    """Leave out the rows that lack a value in these columns."""
    for name in filter(None, names):
        texts, codes = _cells.distinct(cells_of(table, name))
        gaps = _cells.missing(texts)[codes]
        _check.that(not gaps.all(), f"The column {name!r} of {table.path} is empty.")
        if gaps.any():
            notes.append(
                f"Left out {gaps.sum()} rows of {table.path.name} without a value in "
                f"{name!r}, the first in line {table.lines[gaps.argmax()]}."
            )
            table = rows_of(table, ~gaps)
    return table


def _each_column(
    table: Table,
    names: Iterable[str],
    function: Callable[[str, Cells], Any],
    needed: str = "",
) -> dict[str, Any]:
    """Call a function on some columns; one error names the faults of them all.

    The error offers to ignore any column but the ``needed`` one.
    """
    results, faults = {}, []
    for name in names:
        own = table.name_of(name)
        try:
            results[name] = function(name, cells_of(table, own))
        except AmbiguityError as error:
            row, reason = error.args
            other = ", or `ignore` the column" * (name != needed)
            faults.append(f"{table.cell(own, int(row))}, {reason}{other}.")
    _check.that(not faults, "\n".join(faults))
    return results


def _features(
    table: Table, columns: dict[str, Column], training_rows: int, notes: list[str]
) -> Any:
    """Return the rows of features: an array, or sparse rows if they would be large."""
    widths = [column.width for column in columns.values()]
    shape, dtypes = (len(table.lines), sum(widths)), [c.dtype for c in columns.values()]
    is_large = training_rows * shape[1] > _MOST_DENSE and shape[1] > 2 * len(widths)
    is_sparse = is_large or max(widths) > _MOST_CATEGORIES or any(not d for d in dtypes)
    if not is_sparse:
        formats.check_size(shape, table.path)
    dense = None if is_sparse else np.zeros(shape, np.result_type(*set(dtypes)))
    starts, gaps = dict(zip(columns, np.cumsum(widths) - widths, strict=True)), []

    def block(name: str, cells: Cells) -> Any:
        column: Any = columns[name]
        values, note = column.encode(cells)
        gaps.extend([f"{name!r} has {note}"] * bool(note))
        if dense is None:
            return _sparse(values, column.width)
        if values.dtype.kind == "f":
            dense[:, starts[name]] = values
        else:
            rows = np.flatnonzero(values >= 0)
            dense[rows, starts[name] + values[rows]] = 1
        return None

    blocks = list(_each_column(table, columns, block).values())
    notes += [f"In {table.path.name}, {'; '.join(gaps)}."] * bool(gaps)
    sparse = _check.require("scipy.sparse", "Sparse rows") if is_sparse else None
    return sparse.hstack(blocks, "csr") if sparse else dense


def _sparse(values: Any, width: int) -> Any:
    matrix = _check.require("scipy.sparse", "Sparse rows").csr_array
    if values.dtype.kind == "f":
        return matrix(values[:, None] if values.ndim == 1 else values)
    rows = np.flatnonzero(values >= 0).astype(np.int32)
    entries = np.ones(len(rows), np.float32), (rows, values[rows])
    return matrix(entries, (len(values), width))


def _labels(cells: Cells, kind: LabelType | None) -> tuple[np.ndarray, LabelType, Any]:
    """Return the labels, their type, and their notation or their names."""
    if found := _cells.numbers(cells):
        labels, notation = found
        if (gaps := np.isnan(labels)).any():
            raise AmbiguityError(gaps.argmax(), "among numbers. Leave the cell empty")
        kind = kind or _guessed_type(labels)
    else:
        texts, codes = _cells.distinct(cells)
        if kind == "number":
            raise AmbiguityError(
                _cells.matches(texts, _cells.NUMBER)[codes].argmin(),
                'which is not a number. For classes, pass `label_type="class"`',
            )
        if kind is None:
            _columns.check_names(texts, codes)
        notation, kind = _columns.names(texts, codes), "class"
        labels = np.array(texts.to_pylist(), object)[codes]
    (_check_targets if kind == "number" else _check_classes)(labels)
    return labels, kind, notation


def _guessed_type(numbers: np.ndarray) -> LabelType:
    _, counts = np.unique(numbers, return_counts=True)
    singles = np.sum(counts == 1)
    many = singles and (len(counts) > _MOST_CLASSES or singles > len(numbers) / 2)
    # A single fraction below a few classes is their mean, in a row of totals.
    return "number" if many or (numbers[:-1] % 1).any() else "class"


def _check_targets(numbers: np.ndarray) -> None:
    for row in (0, len(numbers) - 1):
        value, others = numbers[row], np.delete(numbers, row)
        is_sum = len(others) > 3 and np.isclose(value, others.sum(), 1e-4, 0)
        if is_sum and value and value not in others:
            reason = "the sum of all other rows. Delete the row of totals"
            raise AmbiguityError(row, reason)


def _single_rows(labels: np.ndarray) -> np.ndarray:
    """Return the rows that are the only ones of their classes."""
    codes = coded(labels)[1]
    return np.flatnonzero(np.bincount(codes)[codes] == 1)


def _check_classes(labels: np.ndarray) -> None:
    rows = _single_rows(labels)
    at_ends = np.intersect1d(rows, [0, len(labels) - 1])  # where totals stand
    suspects = rows if len(rows) > len(labels) / 4 else at_ends
    if len(suspects):
        raise AmbiguityError(
            suspects[-1],
            "the only row of this class. Labels must be classes of several rows; "
            "delete any row of totals. For a real-valued target, pass "
            '`label_type="number"`',
        )


def _test_labels(cells: Cells, notation: Any) -> np.ndarray:
    """Return the labels of a test table, spelled like those of the training table."""
    if isinstance(notation, dict):
        numbers = _columns.numbered(cells, notation)
        if (numbers < 0).any():
            reason = (
                f"which is none of the training classes, {listed(notation.values())}"
            )
            raise AmbiguityError(numbers.argmin(), reason)
        return np.array(list(notation.values()), object)[numbers]
    if found := _cells.numbers(cells, notation):
        return found.values
    texts, codes = _cells.distinct(cells)
    row = _cells.matches(texts, _cells.NUMBER)[codes].argmin()
    raise AmbiguityError(row, "and the training labels are numbers")


def _clients(tables: Sequence[Table], name: str) -> list[np.ndarray]:
    """Return the client of each row, for the tables that have the column."""

    def spellings(_: str, cells: Cells) -> dict[str, str]:
        return _columns.names(*_cells.distinct(cells))

    known, found = _each_column(tables[0], [name], spellings, name)[name], []
    for table in tables:
        if name.casefold() in map(str.casefold, table.columns):
            numbers = _columns.numbered(cells_of(table, table.name_of(name)), known)
            found.append(np.array([*known.values(), ""], object)[numbers])
    return found
