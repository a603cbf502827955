"""Decide what each column of a table is, and encode it as features."""

import bisect
import contextlib
import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from dbojax._helpers import _check
from dbojax.data import _cells
from dbojax.data._cells import AmbiguityError, Cells, matches, pc

SHORT_YEARS = "two-digit years, read as 1969 to 2068"
_WORDS_OF_TEXT = 3  # a column whose cells have more words on average is text
_FEW = 12  # so many numbers or amounts may be names of categories, as in 1, 2, "3+"
# Numbers with units, currencies or separators, and dates in no known form.
_AMOUNT = (
    r"[^\pL\d']*\d[\d.,'’ ]*(\PL?\pL{1,3}\d?)?[^\pL\d']*|[A-Z]{3} [\d.,]+"
    r"|(\d\d?|\d{4})[./-](\d\d?|\pL+)[./-]\d{1,4}( .*)?"
)
_PHRASE = r"\D* \p{Ll}{2}.*"
# A list, or `index:value` pairs. A single pair of integers may be a time, as 45:07 is.
_PAIR = rf"\d+:{_cells.NUMBER}"
_VECTOR = rf"\[\[*\s*{_cells.NUMBER}[,\s].*\]|{_PAIR}( {_PAIR})+|\d+:[+-]?\d*\.\d+"
_ZEROS = re.compile(r"^(-?\d+)[.,]00?$")
_NITRIC_OXIDE = "NO", "no"  # unless the column counts the rows
_IDENTIFIER = re.compile(r"(?!(NO|no)$)(?i:(.*[\W_])?(id|no|nr|index)\.?)|.*[a-z]I[dD]")


class Encoded(NamedTuple):
    """The features of one column."""

    # Floats (m,); or integers (m,), the feature that is 1, or -1; or sparse rows.
    values: Any
    notes: Sequence[str] = ()  # on what was filled in or guessed


class Column(NamedTuple):
    """The treatment of a column, which depends on nothing but its training cells.

    The fields are plain data, because stored models hold them as JSON.
    """

    kind: str  # number, date, category or text; an empty or identifier one is left out
    role: str  # in words
    notation: Any = None  # of numbers or dates
    median: float = 0.0  # fills their gaps
    levels: Sequence[str] = ()  # the categories, or the words
    idf: Sequence[float] = ()  # of each word

    @property
    def width(self) -> int:
        """The number of features."""
        return 1 if self.kind in ("number", "date") else len(self.levels)

    def feature_names(self, name: str, shared: bool = False) -> list[str]:
        """Return the name of each feature, given that of the column.

        Words and many categories may name people, so ``shared`` reports number them.
        """
        if shared and (self.kind == "text" or self.width > _FEW):
            noun = "word" if self.kind == "text" else "category"
            return [f"{name}: {noun} {k + 1}" for k in range(self.width)]
        joint = "=" if self.kind == "category" else ": "
        return [name + joint + level for level in self.levels] or [name]

    def encode(self, cells: Cells, spelled: str = "") -> Encoded:
        """Return the features of cells; `_spellings` says how they are spelled."""
        if self.kind == "text":
            tfidf = vectorizer(self.levels)
            tfidf.idf_ = np.array(self.idf, np.float32)
            return Encoded(tfidf.transform(_cells.cleaned(cells)))
        if self.kind == "category":
            numbers = numbered(cells, {spelling(name): name for name in self.levels})
            gaps = np.sum(numbers < 0)
            note = f"{gaps} missing or new, in no category"
            return Encoded(numbers, [note] * bool(gaps))

        def read(cells: Cells) -> _cells.Values | None:
            if self.kind == "date":
                return _cells.dates(*_cells.distinct(cells), self.notation, spelled)
            return _cells.numbers(cells, tuple(self.notation), spelled)

        values, notation = read(cells) or (_only_gaps(cells, read), None)
        notes = [SHORT_YEARS] if "%y" in str(notation) else []
        if (gaps := np.isnan(values)).any():
            notes += [f"{gaps.sum()} missing, filled with the median {self.median:g}"]
            values = np.where(gaps, self.median, values)
        return Encoded(values, notes)


_EMPTY, _IDENTIFYING = Column("empty", "empty"), Column("identifier", "identifier")


def fit(name: str, cells: Cells, mark: str = "", clients: Any = 0) -> Column:
    """Return the treatment of a column, or raise an `AmbiguityError`.

    ``clients`` numbers the client of each row, since each may count its rows from 1.
    """
    if found := _cells.numbers(cells, mark=mark):
        if _are_identifiers(name, found.values, clients):
            return _IDENTIFYING
        return _numeric("number", "number", found)
    texts, codes = _cells.distinct(cells)
    known = ~_cells.missing(texts)
    if not known.any():
        return _EMPTY
    if found := _cells.dates(texts, codes):
        return _numeric("date", "date, in days", found)
    kinds = pc.count_distinct(pc.utf8_lower(texts.filter(known))).as_py()
    repeat = kinds <= len(codes) / 2
    if not repeat and (is_vector := matches(texts, _VECTOR))[known].mean() > 0.5:
        raise AmbiguityError(
            is_vector[codes].argmax(),
            "a list of numbers or of `index:value` pairs. Give each entry a column of "
            "its own",
        )
    if repeat or not _IDENTIFIER.fullmatch(name):
        check_names(texts, codes)
    words = pc.count_substring(texts, " ").to_numpy() + 1 - _WORDS_OF_TEXT
    is_long = (np.bincount(codes) * words)[matches(texts, ".+")].sum() > 0
    # Unlike names and codes, short phrases have a further word in lower case.
    is_text = is_long or (not repeat and matches(texts, _PHRASE)[known].mean() > 0.5)
    if is_text and _differ_in_words(texts.filter(known), repeat):
        return _text(cells)
    return _categories(list(names(texts, codes).values())) if repeat else _IDENTIFYING


def _are_identifiers(name: str, values: np.ndarray, clients: Any) -> bool:
    """Return whether a header names an identifier, and its numbers may be one."""
    if name in _NITRIC_OXIDE:
        steps = np.diff(np.sort_complex(clients + 1j * values))
        return bool(np.sum(steps == 1j) > 0.9 * np.sum(steps.real == 0))
    is_position = re.fullmatch(r"Unnamed: 0(\.\d+)?", name)  # pandas' former index
    if not (is_position or _IDENTIFIER.fullmatch(name)) or (values % 1 > 0).any():
        return False
    keys = (values + 1j * clients)[~np.isnan(values)]
    # Measurements such as a price index, or the few of a small client, differ often.
    least = 0.9 if name.lower().endswith("index") else 0.5
    differ = len(np.unique(keys.real)) > least * len(keys)
    return bool(is_position) or differ or len(np.unique(keys)) > 0.9 * len(keys)


def _numeric(kind: str, role: str, found: _cells.Values) -> Column:
    if np.isnan(found.values).all():
        return _EMPTY
    return Column(kind, role, found.notation, float(np.nanmedian(found.values)))


def _only_gaps(cells: Cells, read: Callable[[Cells], Any]) -> np.ndarray:
    """Return a column without values, or blame the first cell that ``read`` refuses."""
    texts, codes = _cells.distinct(cells)
    known = np.flatnonzero(~_cells.missing(texts)[codes])
    if not len(known):
        return np.full(len(codes), np.nan)

    def is_refused(last: int) -> bool:
        with contextlib.suppress(AmbiguityError):
            return read(cells[: last + 1]) is None
        return False

    place = bisect.bisect_left(known[:-1].tolist(), True, key=is_refused)
    raise AmbiguityError(known[place], "unlike the training file. Save both in one way")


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
    # pandas writes 2 as 2.0 in a column with gaps.
    plain = {_ZEROS.sub(r"\1", key): number for key, number in numbers.items()}
    keys = map(spelling, texts.to_pylist())
    found = [numbers.get(key, plain.get(_ZEROS.sub(r"\1", key), -1)) for key in keys]
    return np.array(found, np.int32)[codes]


def _categories(levels: list[str]) -> Column:
    shown = ", ".join(name[:20] for name in levels[:4]) + ", ..." * (len(levels) > 4)
    role = f"{len(levels)} categories" + f" ({shown})" * (len(levels) <= _FEW)
    return Column("category", role, levels=levels)


def _differ_in_words(texts: Cells, repeat: bool) -> bool:
    """Return whether tf-idf tells cells apart, unlike "1 - 4 yrs" and "4 - 7 yrs"."""
    if not repeat:
        return bool(matches(texts, r".*[\pL\d]{2}.*").any())
    bags = {tuple(sorted(re.findall(r"\w\w+", t.lower()))) for t in texts.to_pylist()}
    return any(bags) and len(bags) > 0.99 * len(texts)


def vectorizer(words: Sequence[str] | None = None) -> Any:
    """Return scikit-learn's tf-idf, whose rows have unit length."""
    module = _check.require("sklearn.feature_extraction.text", "A column of text")
    return module.TfidfVectorizer(sublinear_tf=True, dtype=np.float32, vocabulary=words)


def _text(cells: Cells) -> Column:
    tfidf = vectorizer().set_params(min_df=2)  # the word of one row may name its person
    try:
        tfidf.fit(_cells.cleaned(cells))
    except ValueError:  # no word occurs in two rows
        return _IDENTIFYING
    words = tfidf.get_feature_names_out().tolist()
    role = f"text, as tf-idf of {len(words)} words"
    return Column("text", role, levels=words, idf=tfidf.idf_.tolist())
