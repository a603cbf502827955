"""Turn the cells of a table into features and labels."""

import itertools
import re
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import numpy as np

from dbojax._helpers import _check
from dbojax.data import _cells, _columns, _spellings
from dbojax.data._cells import AmbiguityError, Cells
from dbojax.data._columns import Column
from dbojax.data._contents import Contents, coded, listed
from dbojax.data._encoder import Encoder, Origin, each_column
from dbojax.data.formats import Labeled
from dbojax.data.table_files import CLIENT, Table, cells_of, rows_of

_MOST_CATEGORIES = 100  # a column with more becomes sparse
_MOST_DENSE = 2**27  # entries; indicators that would fill more become sparse
_MOST_CLASSES = 20  # more distinct integers, some in a single row, are a real target

LabelType = Literal["class", "number"]


class _Labels(NamedTuple):
    """The column of labels."""

    values: np.ndarray  # floats, or the names of classes
    kind: LabelType
    notation: Any  # of the numbers, or the names by their `spelling`
    spellings: dict[float, str]  # of classes that are numbers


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
    """Encode a training table, and a test table in the same way.

    Numbers stay numbers, categories become indicators, and text becomes tf-idf. The
    features are sparse if there is text, or a column with many categories. They are
    in the order of their columns' names, so the order in the file changes no result.
    """
    first, notes = tables[0], [note for table in tables for note in table.notes]
    label, clients = first.name_of(label), clients and first.name_of(clients)
    _check.that(label != clients, f"The column {label!r} cannot be label and client.")
    roles = dict.fromkeys(map(first.name_of, ignore), "ignored") | {label: "label"}
    roles |= {clients: "client"} if clients else {}
    names = sorted(first.columns.keys() - roles.keys(), key=_natural_order)
    train = _with_values(first, [label, clients], notes)
    tables = [train, *(_with_values(t, [t.name_of(label)], notes) for t in tables[1:])]
    spelled = _spellings.of_training(train, [label, *names], notes)

    owners = _cells.distinct(cells_of(train, clients))[1] if clients else 0

    def fit(name: str, cells: Cells) -> Any:
        if name == label:
            return _labels(cells, label_type, spelled.get(name, ""), train.files)
        return _columns.fit(name, cells, spelled.get(name, ""), owners)

    columns = each_column(train, [label, *names], fit, [label])
    labels, label_type, notation, spellings = columns.pop(label)
    roles |= {name: column.role for name, column in columns.items()}
    unused = [f"{name!r} ({c.role})" for name, c in columns.items() if not c.width]
    notes += [f"Left out the columns {listed(unused)}."] * bool(unused)
    columns = {name: column for name, column in columns.items() if column.width}
    _check.that(
        columns,
        f"{train.path} has no column of numbers, dates, categories or text next to "
        f"the label. {' '.join(notes)} Add one, or save dates as 2024-01-31.",
    )
    if label_type == "class" and len(single := _single_rows(labels)):
        notes.append(f"Classes with a single row: {listed(labels[single])}.")
    header = [name for name in train.columns if name != CLIENT]
    is_sparse = _is_sparse(list(columns.values()), len(labels))
    encoder = Encoder(train.path.name, header, label, columns, is_sparse, spelled)
    parts = [Labeled(encoder.encode(train, spelled, notes), labels)]
    for test in tables[1:]:
        encoder.check(test, [label, *columns])
        needed = dict(columns)
        if not isinstance(notation, dict):
            needed[label] = Column("number", "", notation, float(np.median(labels)))
        own = _spellings.of_new_rows(test, needed, spelled, notes)

        def read(name: str, cells: Cells, own: dict[str, str] = own) -> np.ndarray:
            return _test_labels(cells, notation, own.get(name, ""))

        found = each_column(test, [label], read, [label])
        parts.append(Labeled(encoder.encode(test, own, notes), found[label]))
    sites = _clients(tables, clients) if clients else ()
    roles = {name: roles[name] for name in train.columns}
    origin = Origin(encoder, np.asarray(train.lines), train.files)
    files = [
        (str(file), len(list(rows)))
        for table in tables
        for file, rows in itertools.groupby(
            [table.path] * len(table.lines) if table.files is None else table.files
        )
    ]
    return Contents(parts, notes, sites, roles, label_type, spellings, origin, files)


def _natural_order(name: str) -> tuple[str, str]:
    """Return a key that sorts "pixel2" before "pixel10"."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(12), name.casefold()), name


def _is_sparse(columns: Sequence[Column], rows: int) -> bool:
    """Return whether the features would be large as an array."""
    widths = [column.width for column in columns]
    is_large = rows * sum(widths) > _MOST_DENSE and sum(widths) > 2 * len(widths)
    has_text = any(column.kind == "text" for column in columns)
    return is_large or has_text or max(widths) > _MOST_CATEGORIES


def _with_values(table: Table, names: list[str | None], notes: list[str]) -> Table:
    """Leave out the rows that lack a value in these columns."""
    for name in filter(None, names):
        texts, codes = _cells.distinct(cells_of(table, name))
        is_gap = _cells.missing(texts)
        gaps = is_gap[codes]
        _check.that(not gaps.all(), f"The column {name!r} of {table.path} is empty.")
        if (_cells.matches(texts, "NA") & ~is_gap).any():
            notes.append(f"NA in {name!r} is read as a code, not as a missing value.")
        if gaps.any():
            marks = listed(filter(None, texts.filter(is_gap).to_pylist()))
            notes.append(
                f"Left out {gaps.sum()} rows of {table.path.name} without a value in "
                f"{name!r}, the first in line {table.lines[gaps.argmax()]}."
                + f" Read as missing: {marks}."
                * bool(marks)
            )
            table = rows_of(table, ~gaps)
    return table


def _labels(cells: Cells, kind: LabelType | None, mark: str, files: Any) -> _Labels:
    """Read the labels as numbers, unless they are names or that would merge codes."""
    if found := _cells.numbers(cells, mark=mark):
        labels, notation = found
        if (gaps := np.isnan(labels)).any():
            raise AmbiguityError(gaps.argmax(), "among numbers. Leave the cell empty")
        kind = kind or _guessed_type(labels)
        if kind == "number":
            _check_totals(labels, files)
            return _Labels(labels, kind, notation, {})
        if spellings := _class_names(cells, labels):
            _check_classes(labels)
            _check_totals(labels, files)
            return _Labels(labels, kind, notation, spellings)
    texts, codes = _cells.distinct(cells)
    if kind == "number":
        raise AmbiguityError(
            _cells.matches(texts, _cells.NUMBER)[codes].argmin(),
            'which is not a number. For classes, pass `label_type="class"`',
        )
    if kind is None:
        _columns.check_names(texts, codes)
    names = _columns.names(texts, codes)
    labels = np.array(texts.to_pylist(), object)[codes]
    _check_classes(labels)
    return _Labels(labels, "class", names, {})


def _class_names(cells: Cells, numbers: np.ndarray) -> dict[float, str] | None:
    """Return the spelling of each number; None if two codes are one number.

    3.1 and 3.10 are two codes, and so are 01 and 1. But 1, +1 and 1.0 are one class.
    """
    texts, codes = _cells.distinct(cells)
    values = numbers[np.unique(codes, return_index=True)[1]].tolist()
    plain = _cells.pc.replace_substring_regex(texts, r"^\+|[.,]0*$", "")
    if len(plain.unique()) > len(set(values)):
        return None
    return dict(zip(values[::-1], texts.to_pylist()[::-1], strict=True))  # the first


def _guessed_type(numbers: np.ndarray) -> LabelType:
    _, counts = np.unique(numbers, return_counts=True)
    singles = np.sum(counts == 1)
    many = singles and (len(counts) > _MOST_CLASSES or singles > len(numbers) / 2)
    # A single fraction below a few classes is their mean, in a row of totals.
    return "number" if many or (numbers[:-1] % 1).any() else "class"


def _check_totals(numbers: np.ndarray, files: Any) -> None:
    """Reject a file's first or last label if it is the sum of the others."""
    starts = [] if files is None else np.flatnonzero(files[1:] != files[:-1]) + 1
    tables = np.split(np.arange(len(numbers)), starts)
    usual = np.concatenate([numbers[rows[1:-1]] for rows in tables])
    for rows, end in itertools.product(tables, (0, -1)):
        value, others = numbers[rows[end]], np.delete(numbers[rows], end)
        is_sum = len(others) > 3 and np.isclose(value, others.sum(), 1e-4, 0)
        if is_sum and value and value not in others and value not in usual:
            reason = "the sum of all other rows. Delete the row of totals"
            raise AmbiguityError(rows[end], reason)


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


def _test_labels(cells: Cells, notation: Any, mark: str) -> np.ndarray:
    """Return the labels of a test table, spelled like those of the training table."""
    if isinstance(notation, dict):
        numbers = _columns.numbered(cells, notation)
        if (numbers < 0).any():
            reason = (
                f"which is none of the training classes, {listed(notation.values())}"
            )
            raise AmbiguityError(numbers.argmin(), reason)
        return np.array(list(notation.values()), object)[numbers]
    if found := _cells.numbers(cells, notation, mark):
        return found.values
    texts, codes = _cells.distinct(cells)
    row = _cells.matches(texts, _cells.NUMBER)[codes].argmin()
    raise AmbiguityError(row, "and the training labels are numbers")


def _clients(tables: Sequence[Table], name: str) -> list[np.ndarray]:
    """Return the client of each row, for the tables that have the column."""

    def spellings(_: str, cells: Cells) -> dict[str, str]:
        return _columns.names(*_cells.distinct(cells))

    known, found = each_column(tables[0], [name], spellings, [name])[name], []
    for table in tables:
        if name.casefold() in map(str.casefold, table.columns):
            numbers = _columns.numbered(cells_of(table, table.name_of(name)), known)
            if name != CLIENT or (numbers >= 0).any():  # else all share the test rows
                found.append(np.array([*known.values(), ""], object)[numbers])
    return found
