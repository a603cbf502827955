"""Compare the rows of tables whose names suggest that one repeats the other."""

from __future__ import annotations

import functools
import operator
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from pathlib import PurePosixPath

from dbojax.data._cells import clean
from dbojax.data.table_files import Table

Files = Sequence[PurePosixPath]
Row = tuple[str, ...]


class Tables:
    """The tables of a directory, compared in their common columns."""

    def __init__(self, read: Callable[[PurePosixPath], Table], ignore: Sequence[str]):
        self._read, self._ignored = read, {clean(name).casefold() for name in ignore}
        self._counts = functools.cache(lambda *given: Counter(self._rows(*given)))
        self._head = functools.cache(lambda *given: [*islice(self._rows(*given), 100)])

    def repeats(
        self, file: PurePosixPath, other: PurePosixPath, ours: Files, theirs: Files
    ) -> bool:
        """Return whether a table has most rows of another one, and not by chance.

        In a table with few distinct rows, chance explains any overlap. It does not
        explain that the files ``ours`` together have exactly the rows of ``theirs``.
        """
        rows, others = self._pooled([file], [other])
        shared = sum(min(rows[r], others[r]) for r in rows.keys() & others.keys())
        if 2 * shared <= others.total():
            return False
        # An independent row is new to a table about as often as that table's own rows
        # are unique, which is the estimate of Good and Turing.
        new = operator.countOf(rows.values(), 1) / rows.total()
        expected, missing = new * others.total(), others.total() - shared
        noise = (expected * (1 - new)) ** 0.5
        is_evident = missing < min(expected / 2, expected - 4 * noise)
        return is_evident or rows == others or operator.eq(*self._pooled(ours, theirs))

    def are_copies(self, file: PurePosixPath, other: PurePosixPath) -> bool:
        """Return whether one table repeats the other, also in another notation."""
        pair = file, other
        if any(self.repeats(a, b, [a], [b]) for a, b in (pair, pair[::-1])):
            return True
        names, (first, second) = self._names(pair), map(self._read, pair)
        if len(first.lines) != len(second.lines):
            return False
        # Formats spell dates and round numbers differently, so no whole row may agree.
        rows = zip(*(self._head(each, names) for each in pair), strict=True)
        agree = [a == b for row in rows for a, b in zip(*row, strict=True)]
        return 3 * sum(agree) > 2 * len(agree)

    def _names(self, files: Files) -> Row:
        each = ({name.casefold() for name in self._read(f).columns} for f in files)
        return tuple(sorted(set.intersection(*each) - self._ignored))

    def _rows(self, file: PurePosixPath, names: Row) -> Iterator[Row]:
        table = self._read(file)
        columns = (map(_value, table.columns[table.name_of(name)]) for name in names)
        return zip(*columns, strict=True)

    def _pooled(self, *groups: Files) -> list[Counter[Row]]:
        """Count the rows of each group of files."""
        names = self._names([file for group in groups for file in group])
        counts = ([self._counts(file, names) for file in group] for group in groups)
        return [functools.reduce(operator.add, own) for own in counts]


def _value(cell: str) -> str:
    """Spell equal numbers alike."""
    try:
        return f"{float(cell.replace(',', '.')):.7g}"
    except ValueError:
        return cell.casefold()
