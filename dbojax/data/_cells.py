"""Read a column of cells as text, numbers or dates."""

import contextlib
import re
import unicodedata
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np

from dbojax.data._arrow import pa, pc

Cells = Any  # a chunked array of strings, or of floats with nulls

_MISSING = ["", "na", "n/a", "#n/a", "#na", "<na>", "nan", "-nan", "null", "?", "\\n"]
_DASHES = ["-", "--", "–", "—"]
_NO_NUMBERS = [*_MISSING, *_DASHES, "."]
_ANSWERS = ["yes", "true", "false"]
NUMBER = r"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?"
THOUSANDS = r"[+-]?[1-9]\d{0,2}[,.]\d{3}"  # or a fraction
# Ways to write numbers: the pattern, and the decimal mark.
_NOTATIONS = (
    (NUMBER, "."),
    (r"[+-]?(\d+,?\d*|,\d+)([eE][+-]?\d+)?", ","),
    (r"[+-]?(\d+|[1-9]\d{0,2}([,'’ ]\d{3})+)(\.\d+)?", "."),
    (r"[+-]?(\d+|[1-9]\d{0,2}([.'’ ]\d{3})+)(,\d+)?", ","),
)
# As pandas writes it; the time is added also to a negative number of days.
_DURATION = r"(?P<d>-?\d+) days?(?: \+?(?P<h>\d+):(?P<m>\d\d):(?P<s>\d\d(?:\.\d+)?))?"
_DAYS = [
    *("%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d", "%Y-%m", "%Y/%m", "%m/%Y", "%b %Y"),
    *("%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%d-%m-%Y", "%m-%d-%Y"),
    *("%d.%m.%y", "%d/%m/%y", "%m/%d/%y"),
    *("%d %b %Y", "%d-%b-%Y", "%d-%b-%y", "%b %d, %Y", "%b %d %Y"),
    "%d. %b %Y",
]
_TIMES = "%H:%M", "%H:%M:%S", "%I:%M %p", "%I:%M:%S %p"
_DATES = [*_DAYS, *_TIMES, *(f"{day} {time}" for day in _DAYS for time in _TIMES)]
_ISO = "ISO 8601"
# What `strptime` does not take: a weekday, the end of 13th, Sept and Jan., and so on.
_ORNAMENTS = (
    r"(?i)^(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,? |(\d)(?:st|nd|rd|th)\b"
    r"|(sep)t\b\.?|([a-z]{3})\."
)
_KEY_BYTES = 32  # of a UUID or a hash, at most
_YEAR_1000 = -354_285  # in days; `strptime` also takes "12" for the year 12


class AmbiguityError(ValueError):
    """A cell has no clear meaning; the arguments are its row and the reason."""


class Values(NamedTuple):
    """A column as floats, with NaN for missing values."""

    values: np.ndarray
    notation: Any = None  # with which another file is to be read


def clean(cell: str) -> str:
    """Return a cell in one Unicode form, without invisible differences."""
    if not cell.isascii():
        cell = unicodedata.normalize("NFKC", cell)
        cell = cell.replace("\ufeff", "").replace("\u200b", "")
    return " ".join(cell.split())


def strings(cells: Cells) -> Cells:
    """Return a column of any type as strings; nulls are empty."""
    if cells.type == pa.string() and not cells.null_count:
        return cells
    try:
        return cells.cast(pa.string()).fill_null("")
    except pa.ArrowException:  # lists, structures or bytes
        texts = ["" if cell is None else str(cell) for cell in cells.to_pylist()]
        return pa.chunked_array([texts], pa.string())


def joined(columns: Iterable[Cells]) -> Cells:
    """Concatenate columns of any types, as strings."""
    chunks = [chunk for cells in columns for chunk in strings(cells).chunks]
    return pa.chunked_array(chunks, pa.string())


def is_opaque(cells: Cells) -> bool:
    """Return whether a column holds structures, or long bytes that are no text."""
    if cells.null_count == len(cells):
        return False
    if pa.types.is_nested(cells.type):
        is_list = hasattr(cells.type, "value_type") and not pa.types.is_map(cells.type)
        return not is_list or is_opaque(pc.list_flatten(cells))
    if "binary" not in str(cells.type):
        return False
    cells = cells.drop_null().cast(pa.large_binary())
    with contextlib.suppress(pa.ArrowInvalid):
        if not matches(cells.cast(pa.large_string()), r".*[\x00-\x08].*").any():
            return False
    return pc.max(pc.binary_length(cells)).as_py() > _KEY_BYTES


def distinct(cells: Cells) -> tuple[Cells, np.ndarray]:
    """Return the distinct cells after `clean`, and the number of each row's."""
    encoded = strings(cells).combine_chunks().dictionary_encode()
    values, codes = encoded.dictionary, encoded.indices.to_numpy()
    if matches(values, r".*([^ -~]|  ).*| .*|.* ").any():
        plain = pa.array(map(clean, values.to_pylist()), pa.string())
        encoded = plain.dictionary_encode()
        values, codes = encoded.dictionary, encoded.indices.to_numpy()[codes]
    return values, codes


def cleaned(cells: Cells) -> list[str]:
    """Return each row's cell after `clean`."""
    texts, codes = distinct(cells)
    return texts.take(codes).to_pylist()


def matches(cells: Cells, pattern: str) -> np.ndarray:
    """Return which cells have this form."""
    return np.asarray(pc.match_substring_regex(cells, f"(?s)^({pattern})$"), bool)


def _among(cells: Cells, words: list[str]) -> np.ndarray:
    return np.asarray(pc.is_in(pc.ascii_lower(cells), pa.array(words)), bool)


def _no_numbers(cells: Cells) -> np.ndarray:
    # In lower case, "none" is rather a category or zero.
    return _among(cells, _NO_NUMBERS) | np.asarray(pc.equal(cells, "None"), bool)


def is_missing(cell: str) -> bool:
    """Return whether a cell stands for no value in a column of numbers."""
    return cell.lower() in _NO_NUMBERS or cell == "None"


def missing(values: Cells) -> np.ndarray:
    """Return which distinct cells stand for no value.

    "-" does not next to a "+", nor "NA" among codes such as "EU" and "APAC".
    """
    gaps = _among(values, _MISSING + _DASHES * (not matches(values, r"\++").any()))
    if (is_na := np.asarray(pc.equal(values, "NA"), bool)).any():
        others = values.filter(~gaps)
        are_codes = matches(others, "[A-Z]{2,5}") & ~_among(others, _ANSWERS)
        if len(others) and are_codes.all():
            return gaps & ~is_na
    return gaps


def numbers(cells: Cells, notation: Any = None, mark: str = "") -> Values | None:
    """Return a column of numbers, in this notation if possible; None for others.

    A decimal ``mark`` goes before the notation, and decides ambiguous cells.
    """
    if cells.type == pa.float64():
        return Values(_finite(cells.to_numpy()), _NOTATIONS[0])
    is_usual = mark == "." if mark else notation in (None, _NOTATIONS[0])
    if is_usual and (values := _floats(cells)) is not None:
        if not (notation or mark):
            _check_mark(cells, ".")
        return Values(_finite(values), _NOTATIONS[0])
    texts, codes = distinct(cells)
    if not (found := with_mark(texts, mark) if mark else None):
        found = _in_notation(texts, filter(None, (notation, *_NOTATIONS)))
        if found and found.notation != notation:
            _check_mark(_with_hyphens(texts).take(codes), found.notation[1])
    return found and Values(_finite(found.values[codes]), found.notation)


def with_mark(texts: Cells, mark: str) -> Values | None:
    """Return distinct cells as numbers, if they can all have this decimal mark."""
    return _in_notation(texts, (each for each in _NOTATIONS if each[1] == mark))


def _in_notation(texts: Cells, notations: Iterable[Any]) -> Values | None:
    texts = _with_hyphens(texts)
    gaps = _no_numbers(texts)
    for pattern, mark in () if gaps.all() else notations:
        if (gaps | matches(texts, pattern)).all():
            digits = pc.replace_substring_regex(texts, rf"[^\deE{mark}+-]", "")
            digits = pc.if_else(gaps, "nan", pc.replace_substring(digits, ",", "."))
            return Values(digits.cast(pa.float64()).to_numpy(), (pattern, mark))
    return durations(texts)


def durations(texts: Cells) -> Values | None:
    """Return distinct cells such as "0 days 20:00:00" as days; None for others."""
    fitting = matches(texts, _DURATION)
    if not fitting.any() or not (fitting | _no_numbers(texts)).all():
        return None
    fields = pc.extract_regex(texts, _DURATION).flatten()
    parts = [np.asarray(pc.utf8_lpad(f, 1, "0").cast(pa.float64())) for f in fields]
    return Values(np.dot([86400, 3600, 60, 1], parts) / 86400, _NOTATIONS[0])


def _with_hyphens(texts: Cells) -> Cells:
    return pc.replace_substring(texts, "\u2212", "-")


def _floats(cells: Cells) -> np.ndarray | None:
    """Convert the usual numbers, at the speed of pyarrow."""
    with contextlib.suppress(pa.ArrowInvalid):
        return cells.cast(pa.float64()).to_numpy()
    cells = pc.ascii_trim_whitespace(cells)
    gaps = _no_numbers(cells)
    if gaps.all():
        return None
    with contextlib.suppress(pa.ArrowInvalid):
        return pc.if_else(gaps, "nan", cells).cast(pa.float64()).to_numpy()
    return None


def _finite(values: np.ndarray) -> np.ndarray:
    if (infinite := np.isinf(values)).any():
        raise AmbiguityError(infinite.argmax(), "which overflows. Leave the cell empty")
    return values


def _check_mark(cells: Cells, mark: str) -> None:
    """Reject numbers whose mark may as well separate thousands."""
    if not pc.any(pc.match_substring(cells, mark)).as_py():
        return
    cells = pc.ascii_trim_whitespace(cells)
    marked = matches(cells, rf".*\d.*[{mark}].*|.*[{mark}]\d.*")
    # 2.051 is a usual fraction, but not between 747 and 85.
    is_doubtful = marked.any() and matches(cells.filter(marked), THOUSANDS).all()
    if is_doubtful and (mark == "," or matches(cells, r"\d\d+").any()):
        raise AmbiguityError(
            marked.argmax(),
            f"whose {mark!r} may mark decimals or thousands. Save numbers as 1234 or "
            "1.2340",
        )


def dates(
    texts: Cells, codes: np.ndarray, notation: Any = None, order: str = ""
) -> Values | None:
    """Return dates as days since 1970; None for other columns. See `distinct`.

    An ``order`` such as ``"%d/%m"`` goes before the notation.
    """
    readings = date_readings(texts)
    ordered = [form for form in readings if order and form.startswith(order)]
    forms = ordered or ([notation] if notation in readings else list(readings))
    if not forms or (notation and (notation in _TIMES) != (forms[0] in _TIMES)):
        return None
    days = readings[forms[0]]
    for form in forms[1:]:
        if (differs := (readings[form] != days) & ~np.isnan(days)).any():
            reason = "whose day or month may come first. Save dates as 2024-01-31"
            raise AmbiguityError(differs[codes].argmax(), reason)
    return Values(days[codes], forms[0])


def in_iso(found: Values) -> Cells:
    """Return the cells of dates or times of day in ISO 8601."""
    seconds = pa.array(np.round(found.values * 86400), from_pandas=True).cast("int64")
    form = "%H:%M:%S" if found.notation in _TIMES else "%Y-%m-%d %H:%M:%S"
    return strings(pa.chunked_array([pc.strftime(seconds.cast("timestamp[s]"), form)]))


def date_readings(texts: Cells) -> dict[str, np.ndarray]:
    """Return distinct cells as days, in each form that fits all of them."""
    known = ~missing(texts)
    given, readings = texts.filter(known), {}
    if not len(given) or not re.search(r"\d\W.*\d|\S \d{4}$", given[0].as_py()):
        return {}
    if re.search(r"[A-Za-z]{3}", given[0].as_py()):
        given = pc.replace_substring_regex(given, _ORNAMENTS, r"\1\2\3")
    elif ":" in given[0].as_py():  # nanoseconds would overflow in the year 2262
        given = pc.replace_substring_regex(given, r"(\.\d{6})\d+", r"\1")
    for form in _ISO, *_DATES:
        fits = _days(given[:1], form) is not None
        if fits and (days := _days(given, form)) is not None:
            readings[form] = np.full(len(texts), np.nan)
            readings[form][known] = days
            if form == _ISO:
                break
    return readings


def _days(texts: Cells, form: str) -> np.ndarray | None:
    try:
        if form == _ISO:
            has_zone = re.search(r":\d\d.*[Z+-]", texts[0].as_py())
            times = texts.cast(pa.timestamp("us", "UTC" if has_zone else None))
        else:
            times = pc.strptime(texts, form, "s")
    except pa.ArrowInvalid:
        return None
    seconds = times.cast(pa.int64()).to_numpy() / (10**6 if form == _ISO else 1)
    days = seconds / 86400 % 1 if form in _TIMES else seconds / 86400
    return days if days.min() >= _YEAR_1000 else None
