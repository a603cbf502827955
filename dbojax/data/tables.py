"""Rows of data from pandas, SciPy and NumPy tables, with their column names.

Tables are recognized by their attributes, so that no library needs to be imported:
``to_numpy`` and ``columns`` (or ``name``) of pandas and polars, ``tocsr`` of SciPy's
sparse matrices.
"""

import math
import re
from collections.abc import Iterator, Sequence
from numbers import Number
from typing import Any, NamedTuple

import jax
import numpy as np

from dbojax._helpers import _check, _trees
from dbojax.base import Tree

_BLOCK = 2**24  # bytes of a memory-mapped array that are read at a time
_SCALED = 3.0  # largest root mean square of a column that needs no scaling


class Part(NamedTuple):
    """One array of a data set, with a row for each sample."""

    values: Any  # (n, ...), an array or a SciPy sparse matrix
    place: str  # where it is in the data, e.g. "data[0]"
    titles: Sequence[Any] | None = None  # names of its columns, if it has any
    row_labels: Any = None  # the index of a pandas table

    @property
    def width(self) -> int:
        """Number of entries in a row."""
        return math.prod(self.values.shape[1:])

    def rows(self, index: Any) -> np.ndarray:
        """Return rows as a dense array."""
        rows = self.values[index]
        return rows.toarray() if hasattr(rows, "toarray") else rows

    def blocks(self) -> Iterator[tuple[int, np.ndarray]]:
        """Yield the first row and the content (rows, width) of successive blocks."""
        count = max(1, _BLOCK // max(1, 8 * self.width))
        for start in range(0, self.values.shape[0], count):
            block = self.rows(slice(start, start + count))
            yield start, block.reshape(len(block), -1)

    def column(self, number: int) -> str:
        """Describe a column, e.g. "column 'age' of `data[0]`"."""
        if self.titles is not None:
            return f"column {str(self.titles[number])!r} of `{self.place}`"
        if self.values.ndim == 1:
            return f"`{self.place}`"
        if self.values.ndim == 2:
            return f"column {number} of `{self.place}`"
        entry = tuple(map(int, np.unravel_index(number, self.values.shape[1:])))
        return f"entry {entry} of `{self.place}`"


def read(data: Tree, name: str) -> tuple[list[Part], Any]:
    """Return the arrays of a data set, and the structure of its tree.

    A table of numbers becomes an array of numbers, with NaN for missing cells. A table
    with other cells becomes an array of these, which :func:`check_numbers` rejects.
    Memory-mapped arrays stay on disk, and sparse matrices stay sparse.

    Args:
        data: a tree of arrays, tables, columns, sparse matrices or lists of numbers.
        name: of the argument, for messages.

    Examples:
        >>> [part], _ = read({"a": [[1, None], [2.5, 4]]}, "data")
        >>> part.values.tolist(), part.column(1)
        ([[1.0, nan], [2.5, 4.0]], "column 1 of `data['a']`")
    """
    leaves, structure = jax.tree_util.tree_flatten_with_path(data, is_leaf=_is_whole)
    parts = []
    for path, leaf in leaves:
        place = name + jax.tree_util.keystr(path)
        parts.append(Part(_values(leaf, place), place, titles(leaf), _row_labels(leaf)))
    return parts, structure


def count_rows(parts: Sequence[Part]) -> int:
    """Return the number of samples, after checking that rows belong together.

    Every function that takes samples with their labels, groups or weights calls this.
    Rows are matched by position. pandas tables that hold the same rows in different
    orders are rejected.
    """
    sizes = {part.values.shape[:1] for part in parts}
    by_size = {part.values.shape[:1]: part for part in reversed(parts)}.values()
    shapes = ", ".join(f"{p.values.shape} in `{p.place}`" for p in reversed(by_size))
    _check.that(
        len(sizes) == 1 and () not in sizes,
        f"All arrays need the same number of samples on axis 0; got shapes {shapes}.",
    )
    labeled = [part for part in parts if part.row_labels is not None]
    for part in labeled[1:]:
        _check_order(part, labeled[0])
    return sizes.pop()[0]


def _check_order(part: Part, first: Part) -> None:
    a, b = part.row_labels, first.row_labels
    _check.that(
        a.equals(b) or set(a) != set(b),  # other labels say nothing about the order
        f"The rows of `{part.place}` and `{first.place}` are in different "
        f"orders: {a[:3].tolist()}, ... and {b[:3].tolist()}, ... Align them with "
        "`.loc[table.index]`, or write `.to_numpy()` to match them by position.",
    )


def check_columns(part: Part, first: Part) -> None:
    """Check that a table has its columns in the order of the first one."""
    names, wanted = (list(map(str, p.titles or ())) for p in (part, first))
    _check.that(
        names == wanted or sorted(names) != sorted(wanted),
        f"`{part.place}` has the columns of `{first.place}` in another order. Write "
        f"`table[{wanted}]`.",
    )


def part_of(table: Any, name: str) -> Part:
    """Return the shape and the row labels of a table or array, for `count_rows`."""
    shape = jax.ShapeDtypeStruct(np.shape(table), np.float32)
    return Part(shape, name, row_labels=_row_labels(table))


def _row_labels(table: Any) -> Any:
    index = getattr(table, "index", None)
    return index if hasattr(index, "equals") else None


def array(table: Any, name: str) -> np.ndarray:
    """Return a single table or column as an array of numbers.

    Examples:
        >>> array((0, 1), "labels").tolist()
        [0, 1]
    """
    parts, _ = read(list(table) if isinstance(table, tuple) else table, name)
    if len(parts) != 1:  # e.g. a list of arrays, one for each row
        return np.asarray(table)
    check_numbers(parts)
    return parts[0].rows(slice(None))


def _is_whole(node: Any) -> bool:
    """Return whether a node is one array that JAX would take for a tree."""
    if isinstance(node, list):
        return bool(node) and all(np.ndim(a) == 0 for a in jax.tree.leaves(node))
    return hasattr(node, "todense")  # JAX's sparse arrays are trees


def _values(table: Any, place: str) -> Any:
    """Return the content of a table as an array, or as sparse rows."""
    if _trees.is_key(table):
        return table
    if hasattr(table, "tocsr"):
        return table.tocsr()
    if hasattr(table, "todense"):
        raise ValueError(
            f"`{place}` is a {type(table).__name__}, which is slow to index by row. "
            "Pass a SciPy sparse matrix, or call `.todense()`."
        )
    if hasattr(table, "to_numpy"):
        table = table.to_numpy()
    values = np.asarray(table)
    if isinstance(table, np.ma.MaskedArray) and np.any(table.mask):
        values = values.astype(object)
        values[table.mask] = None
    return _numbers(values) if values.dtype == object else values


def titles(table: Any) -> Sequence[Any] | None:
    """Return the names of a table's columns, if it has any."""
    if not hasattr(table, "to_numpy"):
        return None
    if (columns := getattr(table, "columns", None)) is not None:
        return list(columns)
    name = getattr(table, "name", None)
    return None if name is None else [name]


def _numbers(cells: np.ndarray) -> np.ndarray:
    """Return Python objects as floats, or unchanged if one of them is no number."""
    numbers = np.empty(cells.size)
    for place, cell in enumerate(cells.flat):
        if isinstance(cell, Number | np.bool_) and not isinstance(cell, complex):
            numbers[place] = float(cell)  # type: ignore[arg-type]
        elif _is_missing(cell):
            numbers[place] = np.nan
        else:
            return cells
    return numbers.reshape(cells.shape)


def _is_missing(cell: Any) -> bool:
    """Return whether a cell is None, NaN, or the missing value of pandas."""
    try:
        return cell is None or bool(cell != cell)  # NaN does not equal itself
    except TypeError:  # `pandas.NA` is neither equal to itself nor unequal
        return True
    except ValueError:  # an array in a cell
        return False


def check_numbers(parts: Sequence[Part]) -> None:
    """Check that JAX can compute with the data: no text, dates or other objects."""
    for part in parts:
        if _trees.is_key(part.values):
            continue
        dtype = part.values.dtype
        if dtype.names is not None:
            raise ValueError(
                f"`{part.place}` has named fields instead of columns. Write "
                "`np.stack([table[name] for name in table.dtype.names], 1)`."
            )
        if dtype.kind in "mM":  # dates and times
            raise ValueError(_of_dates(part, 0))
        if dtype.kind in "OSUT":  # objects and text
            columns = part.values.reshape(-1, part.width).T
            for number, cells in enumerate(columns):
                if message := _of_text(part, number, cells):
                    raise ValueError(message)


def _of_dates(part: Part, number: int) -> str:
    """Say that a column holds dates, and what to write instead."""
    advice = "`(dates - dates.min()) / np.timedelta64(1, 'D')`"
    return f"{sentence(part.column(number))} holds dates. Convert to days: {advice}."


def _of_text(part: Part, number: int, cells: np.ndarray) -> str | None:
    """Describe the first cell that is no number, and what to write instead.

    Return None if all cells are numbers or missing.
    """
    name = sentence(part.column(number))
    present = [(row, cell) for row, cell in enumerate(cells) if not _is_missing(cell)]
    wrong = [(row, cell) for row, cell in present if not _is_number(cell)]
    if not wrong:
        is_text = any(isinstance(cell, str | bytes) for _, cell in present)
        message = f"{name} holds numbers as text. Write `.astype(float)`."
        return message if is_text else None
    row, cell = wrong[0]
    if hasattr(cell, "year"):
        return _of_dates(part, number)
    text = cell.decode(errors="replace") if isinstance(cell, bytes) else str(cell)
    has_digits, has_letters = re.search(r"\d", text), re.search(r"[^\W\d_]", text)
    if has_digits and not has_letters:  # e.g. "1,5" or "2024-01-31"
        advice = (
            "For numbers, set `decimal` and `thousands` of `pandas.read_csv`; for "
            "dates, `parse_dates`."
        )
    elif len(wrong) < len(present):
        advice = (
            "Other rows hold numbers. If this text marks a missing value, add it to "
            "`na_values` of `pandas.read_csv`."
        )
    else:
        advice = (
            "For labels, write `names, labels = np.unique(column, return_inverse=True)`"
            "; for inputs, `pandas.get_dummies(column, dtype=float)`."
        )
    return f"{name} holds {text[:40]!r} in row {row}, which is not a number. {advice}"


def sentence(text: str) -> str:
    """Begin a text with a capital letter, and keep the others."""
    return text[:1].upper() + text[1:]


def _is_number(cell: Any) -> bool:
    """Return whether a cell is a number, or the text of a finite one."""
    if isinstance(cell, Number | np.bool_):
        return True
    try:
        return isinstance(cell, str | bytes) and math.isfinite(float(cell))
    except ValueError:
        return False


def largest(parts: Sequence[Part]) -> str | None:
    """Name the column with the largest values, and say how to scale it.

    Return None if no column needs to be scaled.
    """
    peaks = [(0.0, "")]  # root mean square and name of each part's largest column
    for part in parts:
        dtype = part.values.dtype
        if _trees.is_key(part.values):
            continue
        is_labels = part.values.ndim == 1 and dtype.kind != "f"
        # Long integers without names may be tokens; short ones are images.
        is_tokens = dtype.kind in "iu" and dtype.itemsize > 2 and part.titles is None
        if is_labels or is_tokens:
            continue
        squares = sum(np.square(b, dtype=float).sum(0) for _, b in part.blocks())
        sizes = np.sqrt(np.nan_to_num(squares) / part.values.shape[0])
        number = int(sizes.argmax())
        peaks.append((float(sizes[number]), part.column(number)))
    size, name = max(peaks)
    if size <= _SCALED:
        return None
    return (
        f"{sentence(name)} has values of about {size:.2g}. Standardize the columns: "
        "`(table - table.mean(0)) / table.std(0)`."
    )
