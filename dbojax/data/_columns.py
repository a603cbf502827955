"""Decide what each column of a table is, and encode it as features."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from dbojax import _check
from dbojax.data import _cells
from dbojax.data._cells import AmbiguityError, Cells, matches, pc

_WORDS_OF_TEXT = 3  # a column whose cells have more words on average is text
_FEW = 12  # so many numbers or amounts may be names of categories, as in 1, 2, "3+"
# Numbers with units, currencies or separators, and dates in no known form.
_AMOUNT = (
    r"[^\pL\d']*\d[\d.,'’ ]*(\PL?\pL{1,3}\d?)?[^\pL\d']*|[A-Z]{3} [\d.,]+"
    r"|\d+[./-]\w+[./-]\d+( .*)?"
)
_IDENTIFIER = re.compile(r"(?i:(.*[\W_])?(id|no|nr|index)\.?)|.*[a-z]I[dD]")


class Encoded(NamedTuple):
    """The features of one column."""

    # Floats (m,); or integers (m,), the feature that is 1, or -1; or sparse rows.
    values: Any
    note: str = ""  # on what was filled in


class Column(NamedTuple):
    """The treatment of a column, which depends on nothing but its training cells."""

    role: str
    width: int = 0  # number of features
    encode: Callable[[Cells], Encoded] | None = None  # None: it is left out
    dtype: Any = np.float32  # None for sparse rows


def fit(name: str, cells: Cells) -> Column:
    """Return the treatment of a column, or raise an `AmbiguityError`."""
    if found := _cells.numbers(cells):
        values = found.values
        is_id = _IDENTIFIER.fullmatch(name) and len(np.unique(values)) == len(values)
        role = "number (an identifier? Then `ignore` it)" if is_id else "number"
        return _numeric(role, cells, found, _cells.numbers)
    texts, codes = _cells.distinct(cells)
    known = ~_cells.missing(texts)
    if not known.any():
        return Column("empty")
    if found := _cells.dates(texts, codes):
        return _numeric("date, in days", cells, found, _dates)
    check_names(texts, codes)
    counts = np.bincount(codes)
    kinds = pc.count_distinct(pc.utf8_lower(texts.filter(known))).as_py()
    repeat = kinds <= len(codes) / 2
    words = pc.count_substring(texts, " ").to_numpy() + 1 - _WORDS_OF_TEXT
    is_long = (counts * words)[matches(texts, ".+")].sum() > 0
    if is_long and _differ_in_words(texts.filter(known), repeat):
        return _text(cells)
    if not repeat:
        return Column("identifier")
    return _categories(names(texts, codes))


def _dates(cells: Cells, notation: Any = None) -> _cells.Values | None:
    return _cells.dates(*_cells.distinct(cells), notation)


def _numeric(
    role: str, training: Cells, found: _cells.Values, read: Callable
) -> Column:
    """Fill the gaps of numbers or dates with the median of the training cells."""
    if np.isnan(found.values).all():
        return Column("empty")
    notation = found.notation  # the values of all columns would double the memory

    def encode(cells: Cells) -> Encoded:
        values, _ = read(cells, notation) or (_only_gaps(cells), None)
        if not (gaps := np.isnan(values)).any():
            return Encoded(values)
        median = np.nanmedian(values if cells is training else read(training)[0])
        note = f"{gaps.sum()} missing, filled with the median {median:g}"
        return Encoded(np.where(gaps, median, values), note)

    return Column(role, 1, encode, np.float64)


def _only_gaps(cells: Cells) -> np.ndarray:
    texts, codes = _cells.distinct(cells)
    if (known := ~_cells.missing(texts)[codes]).any():
        words = known & ~matches(texts, _cells.NUMBER)[codes]
        row = (words if words.any() else known).argmax()
        raise AmbiguityError(row, "unlike the training file. Save both in one way")
    return np.full(len(codes), np.nan)


def check_names(texts: Cells, codes: np.ndarray) -> None:
    """Reject a column that is meant to hold numbers, but has other cells."""
    counts = np.bincount(codes) * ~_cells.missing(texts)
    numbers = matches(texts, _cells.NUMBER.replace(r"\.", "[.,]"))
    amounts = numbers | matches(texts, _AMOUNT)
    words = ~numbers & (counts > 0)
    if counts[amounts].sum() <= counts.sum() / 2:
        return
    are_few = np.count_nonzero(counts[amounts]) <= min(_FEW, counts.sum() / 2)
    is_stray = counts[words].sum() == 1 or matches(texts, r"[+-]?\d*[.,]\d+").any()
    if not are_few or is_stray:
        words = words if words.any() else matches(texts, ".*,.*")
        raise AmbiguityError(
            words[codes].argmax(),
            "which is not a number or a date like the others. Save them as 1234.5 or "
            "2024-01-31, without units, and leave unknown ones empty",
        )


def spelling(name: str) -> str:
    """Return what the spellings of a category have in common."""
    return name.casefold().rstrip(".")


def names(texts: Cells, codes: np.ndarray) -> dict[str, str]:
    """Return the sorted categories by their `spelling`; each must have only one."""
    cells, known, usual = texts.to_pylist(), ~_cells.missing(texts), {}
    for code in np.argsort(-np.bincount(codes), kind="stable"):
        cell = cells[code]
        if known[code] and (other := usual.setdefault(spelling(cell), cell)) != cell:
            raise AmbiguityError(
                (codes == code).argmax(),
                f"and other rows hold {other!r}. Spell each category in one way",
            )
    return dict(sorted(usual.items(), key=lambda item: item[1].casefold()))


def numbered(cells: Cells, categories: dict[str, str]) -> np.ndarray:
    """Return the number of each row's category; -1 if it is none of them."""
    texts, codes = _cells.distinct(cells)
    numbers = {key: number for number, key in enumerate(categories)}
    found = [numbers.get(spelling(text), -1) for text in texts.to_pylist()]
    return np.array(found, np.int32)[codes]


def _categories(categories: dict[str, str]) -> Column:
    def encode(cells: Cells) -> Encoded:
        numbers = numbered(cells, categories)
        gaps = np.sum(numbers < 0)
        return Encoded(numbers, f"{gaps} missing or new, in no category" * bool(gaps))

    shown = ", ".join(name[:20] for name in list(categories.values())[:4])
    role = f"{len(categories)} categories ({shown}{', ...' * (len(categories) > 4)})"
    return Column(role, len(categories), encode)


def _differ_in_words(texts: Cells, repeat: bool) -> bool:
    """Return whether tf-idf tells cells apart, unlike "1 - 4 yrs" and "4 - 7 yrs"."""
    if not repeat:
        return bool(matches(texts, r".*[\pL\d]{2}.*").any())
    bags = {tuple(sorted(re.findall(r"\w\w+", t.lower()))) for t in texts.to_pylist()}
    return any(bags) and len(bags) > 0.99 * len(texts)


def vectorizer() -> Any:
    """Return scikit-learn's tf-idf, whose rows have unit length."""
    module = _check.require("sklearn.feature_extraction.text", "A column of text")
    return module.TfidfVectorizer(sublinear_tf=True, dtype=np.float32)


def _text(training: Cells) -> Column:
    def documents(cells: Cells) -> list[str]:
        texts, codes = _cells.distinct(cells)
        return texts.take(codes).to_pylist()

    tfidf = vectorizer()
    rows = tfidf.fit_transform(documents(training))

    def encode(cells: Cells) -> Encoded:
        return Encoded(rows if cells is training else tfidf.transform(documents(cells)))

    width = rows.shape[1]
    return Column(f"text, as tf-idf of {width} words", width, encode, None)
