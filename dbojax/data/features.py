"""Turn the cells of a table into features and labels."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Any, Literal

import numpy as np

from dbojax import _check
from dbojax.data.formats import Labeled
from dbojax.data.table_files import Table

__all__ = ["labeled", "tfidf"]

_NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?")
_DECIMAL_COMMA = re.compile(r"[+-]?(\d+,?\d*|,\d+)([eE][+-]?\d+)?")
_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}[,.]\d{3}")
# Dates, times, percentages, amounts of money and numbers with units.
_NEARLY_NUMBER = re.compile(r"[\W_]*\d[\W\d_]*([^\W\d]{1,3}\W?)?|[A-Z]{3} [\d.,]+")
_MISSING = {"", "na", "n/a", "#n/a", "nan", "null", "?", "-", "–", "—"}
_WORDS_OF_TEXT = 3  # a column whose cells have more words on average is text
_MOST_CATEGORIES = 100  # a column with more becomes sparse
_MOST_CLASSES = 20  # more distinct integers, some in a single row, are a real target
_IGNORE = ", or exclude the column with `ignore`"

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
    label = table.name_of(label)
    unused = {label, *map(table.name_of, ignore)}
    labels = (_targets if label_type == "number" else _labels)(table, label)
    names = sorted(table.columns.keys() - unused, key=_natural_order)
    blocks = [_block(table, name) for name in names]
    _check.that(blocks, f"{table.path} has no column of features.")
    if all(isinstance(block, np.ndarray) for block in blocks):
        return Labeled(np.hstack(blocks), labels)
    sparse = _check.require("scipy.sparse", "Sparse rows")
    return Labeled(sparse.hstack(list(map(sparse.csr_array, blocks)), "csr"), labels)


def guess_label_type(table: Table, label: str) -> LabelType:
    """Return whether a column holds classes or a real-valued target."""
    numbers = _label_numbers(table, table.name_of(label))
    if numbers is None:
        return "class"
    _, counts = np.unique(numbers, return_counts=True)
    singles = np.sum(counts == 1)
    many = singles and (len(counts) > _MOST_CLASSES or singles > len(numbers) / 2)
    # A single fraction below a few classes is their mean, in a row of totals.
    return "number" if many or np.count_nonzero(numbers % 1) > 1 else "class"


def tfidf(texts: Sequence[str], *others: Sequence[str]) -> list[Any]:
    """Return sparse rows of unit length; vocabulary and weights are from ``texts``."""
    module = _check.require("sklearn.feature_extraction.text", "A column of text")
    vectorizer = module.TfidfVectorizer(sublinear_tf=True, dtype=np.float32)
    return [vectorizer.fit_transform(texts), *map(vectorizer.transform, others)]


def _natural_order(name: str) -> tuple[str, str]:
    """Return a key that sorts "pixel2" before "pixel10"."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(12), name.casefold()), name


def _label_numbers(table: Table, name: str) -> np.ndarray | None:
    """Return the labels as numbers; None if they are names."""
    _check_filled(table, name, remedy="")
    numbers = _numbers(table, name, remedy="")
    if numbers is not None and np.isinf(numbers).any():
        raise ValueError(
            f"{table.cell(name, int(np.isinf(numbers).argmax()))}, which overflows."
        )
    return numbers


def _targets(table: Table, name: str) -> np.ndarray:
    """Return a column of real-valued targets."""
    numbers = _label_numbers(table, name)
    if numbers is None:
        cells = table.columns[name]
        row = next((r for r, c in enumerate(cells) if not _NUMBER.fullmatch(c)), 0)
        raise ValueError(
            f"{table.cell(name, row)}, which is not a number. For classes, pass "
            '`label_type="class"`.'
        )
    for row in (0, len(numbers) - 1):
        value, others = numbers[row], np.delete(numbers, row)
        is_sum = len(others) > 3 and np.isclose(value, others.sum(), 1e-4, 0)
        if is_sum and value and value not in others:
            raise ValueError(
                f"{table.cell(name, row)}, the sum of all other rows. Delete the row "
                "of totals."
            )
    return numbers


def _labels(table: Table, name: str) -> np.ndarray:
    numbers = _label_numbers(table, name)
    labels = _categories(table, name) if numbers is None else numbers
    _, rows, counts = np.unique(labels, return_index=True, return_counts=True)
    if counts.min() == 1:
        raise ValueError(
            f"{table.cell(name, rows[counts.argmin()])}, the only row of this class. "
            "Labels must be classes of several rows; delete any row of totals. "
            'For a real-valued target, pass `label_type="number"`.'
        )
    return labels


def _block(table: Table, name: str) -> Any:
    """Return the features of one column."""
    cells = table.columns[name]
    filled = [cell for cell in cells if cell]
    words = sum(cell.count(" ") + 1 for cell in filled)
    if words > _WORDS_OF_TEXT * len(filled):
        return tfidf(cells)[0]
    _check_filled(table, name)
    if (numbers := _numbers(table, name)) is not None:
        return numbers[:, None]
    categories, codes = np.unique(_categories(table, name), return_inverse=True)
    if len(categories) > len(cells) / 2:
        raise ValueError(
            f"{table.cell(name, 0)}, and most of its rows differ, so it holds neither "
            "numbers nor categories. Exclude it with `ignore`."
        )
    if len(categories) <= _MOST_CATEGORIES:
        return np.eye(len(categories), dtype=np.float32)[codes]
    entries = np.ones(len(codes), np.float32), (np.arange(len(codes)), codes)
    return _check.require("scipy.sparse", "Sparse rows").csr_array(entries)


def _check_filled(table: Table, name: str, remedy: str = _IGNORE) -> None:
    cells = table.columns[name]
    missing = [cell for cell in set(cells) if cell.casefold() in _MISSING]
    if missing:
        raise ValueError(
            f"{table.cell(name, min(map(cells.index, missing)))}, which is a missing "
            f"value. Fill it or delete the row{remedy}."
        )


def _numbers(table: Table, name: str, remedy: str = _IGNORE) -> np.ndarray | None:
    """Return a column of numbers; None if it holds names."""
    cells = [cell.replace("\u2212", "-") for cell in table.columns[name]]
    for form, mark in ((_NUMBER, "."), (_DECIMAL_COMMA, ",")):
        if all(map(form.fullmatch, cells)):
            marked = [cell for cell in cells if mark in cell]
            # 2.051 is a usual fraction, but not between 747 and 85.
            doubt = mark == "," or any(
                cell.isdigit() and len(cell) > 1 for cell in cells
            )
            if marked and doubt and all(map(_THOUSANDS.fullmatch, marked)):
                raise ValueError(
                    f"{table.cell(name, cells.index(marked[0]))}, whose {mark!r} may "
                    "mark decimals or thousands. Save numbers as 1234 or 1.2340."
                )
            return np.array([cell.replace(",", ".") for cell in cells], float)
    nearly = sum(
        bool(_NEARLY_NUMBER.fullmatch(cell) or _NUMBER.fullmatch(cell))
        for cell in cells
    )
    if nearly <= len(cells) / 2:
        return None
    wrong = [row for row, cell in enumerate(cells) if not _NUMBER.fullmatch(cell)]
    row = next((r for r in wrong if not _DECIMAL_COMMA.fullmatch(cells[r])), wrong[0])
    raise ValueError(
        f"{table.cell(name, row)}, which is not a number. Save numbers as 1234.5, "
        f"without units or separators{remedy}."
    )


def _categories(table: Table, name: str) -> np.ndarray:
    """Return names in lower case; where spellings are mixed, say so."""
    cells = table.columns[name]
    spellings: dict[str, str] = {}
    for cell, _ in Counter(cells).most_common():
        usual = spellings.setdefault(cell.casefold().rstrip("."), cell)
        if usual != cell:
            raise ValueError(
                f"{table.cell(name, cells.index(cell))}, and other rows hold "
                f"{usual!r}. Spell each category in one way."
            )
    return np.array([cell.casefold() for cell in cells], object)
