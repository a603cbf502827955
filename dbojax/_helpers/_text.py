"""Keep a user's text as text in the terminal, in figures and in CSV files.

Each of them interprets some characters: terminals run escape codes, matplotlib
typesets what stands between dollar signs, and spreadsheets evaluate cells that begin
like formulas. Pass every name, label or text of a user through these functions.
"""

import csv
import io
import os
import re
import sys
from collections.abc import Iterable
from typing import IO, Any

# Control characters, line separators, overrides of the writing direction, and lone
# surrogates, which no encoding can write.
_CONTROL = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufffe\uffff]"
)
_FORMULA = re.compile(r"[\t\r]|\s*[=+\-@＝＋－＠]")


def for_terminal(text: object, *, multiline: bool = False) -> str:
    r"""Return text whose control characters are spelled as in Python: ``\x1b``.

    Args:
        text: anything that ``str`` takes.
        multiline: keep line feeds, as in an error message of several lines.
    """

    def spelled(match: re.Match[str]) -> str:
        kept = multiline and match[0] == "\n"
        return match[0] if kept else match[0].encode("unicode_escape").decode()

    return _CONTROL.sub(spelled, str(text))


def print_any_character() -> None:
    """Escape what the encoding of the output lacks, e.g. on Windows if redirected."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # as stderr does


def for_figure(text: object) -> str:
    """Return a label that matplotlib draws as it is written."""
    label = for_terminal(text, multiline=True).replace("$", r"\$")
    # Legends skip labels that begin with an underscore; this space has no width.
    return "\u200b" + label if label.startswith("_") else label


def for_cell(value: Any) -> Any:
    """Return a CSV cell; a string that begins like a formula gets an apostrophe."""
    return "'" + value if isinstance(value, str) and _FORMULA.match(value) else value


def write_csv(
    path: str | os.PathLike,
    rows: Iterable[Iterable[Any]],
    *,
    append: bool = False,
    encoding: str = "utf-8",
) -> None:
    """Write rows, the header included. Pass numbers as numbers, not as strings.

    Args:
        path: the file.
        rows: the cells of each row.
        append: keep what the file holds.
        encoding: Excel needs ``"utf-8-sig"`` to show text that is not ASCII.
    """
    mode = "a" if append else "w"
    with open(
        path, mode, newline="", encoding=encoding, errors="backslashreplace"
    ) as file:
        _write_rows(file, rows)


def csv_bytes(rows: Iterable[Iterable[Any]]) -> bytes:
    """Return the content of the file that `write_csv` writes."""
    _write_rows(text := io.StringIO(newline=""), rows)
    return text.getvalue().encode(errors="backslashreplace")


def _write_rows(file: IO[str], rows: Iterable[Iterable[Any]]) -> None:
    csv.writer(file).writerows(map(for_cell, row) for row in rows)
