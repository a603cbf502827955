"""Detection of missing values and out-of-range labels that corrupt a loss."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _trees
from dbojax.data.tables import Part, sentence

_LABELS = 100  # labels are looked for in arrays with at most this many columns
_HOLES = 20  # at most this many columns with missing values are tried

# (rows (b,), their arrays with leading axis b) -> loss of this batch
Loss = Callable[[np.ndarray, list[np.ndarray]], float]


class _Column(NamedTuple):
    """Facts about one column of a part, from one pass over the data."""

    part: int  # number of the part
    number: int  # of the column in the part
    hole: int  # first row without a finite number, -1 if there is none
    lowest: float
    lowest_row: int
    highest: float
    highest_row: int
    is_whole: bool  # whether all values are integers

    def may_be_labels(self) -> bool:
        """Return whether the values may be labels: indices of a model's outputs."""
        return self.is_whole and self.lowest < self.highest < 2**31


def check_values(
    parts: Sequence[Part], size: int, loss: Loss, where: Callable = "row {}".format
) -> None:
    """Check that missing values and labels leave the loss finite and meaningful.

    A cell is at fault only if the loss is good with another value in its place. So
    missing values pass if the loss skips them.

    Args:
        parts: the data set, which holds numbers only.
        size: number of rows in a batch.
        loss: of a batch; 0 if its samples have weight 0.
        where: describes a row.

    Raises:
        ValueError: names the column, the row and the value at fault.
    """
    columns: list[_Column] = []
    for number, part in enumerate(parts):
        columns += _scan(number, part)
    holes = [column for column in columns if column.hole > -1]
    trial = _Trial(parts, size, loss, holes)
    for column in holes[:_HOLES]:
        try:
            is_corrupt = trial.is_corrupt(column, column.hole, np.nan)
        except TypeError as error:  # a gap turns a column of integers into floats
            raise ValueError(
                f"{_hole(parts, column, where)}, and the loss fails. Drop such rows; "
                "if these are labels, also write `.astype(int)`."
            ) from error
        if is_corrupt:
            raise ValueError(
                f"{_hole(parts, column, where)}, and the loss is NaN there. Drop such "
                "rows, or impute them, e.g. with `table.fillna(table.median())`."
            )
    labels = [column for column in columns if column.may_be_labels()]
    # If the loss is finite for all of the highest labels, none is tried alone.
    finite = trial.is_finite([column.highest_row for column in labels])
    for column in labels:
        if fault := _label_fault(trial, column, finite, where):
            name = parts[column.part].column(column.number)
            raise ValueError(f"{sentence(name)} holds {fault}")


def _label_fault(
    trial: _Trial, column: _Column, finite: bool, where: Callable
) -> str | None:
    """Describe the label that the loss cannot use, if there is one.

    ``finite`` means that the loss is finite for the highest labels of all columns.
    """
    highest = int(column.highest)
    at_highest, at_lowest = where(column.highest_row), where(column.lowest_row)
    advice = "Write `np.unique(labels, return_inverse=True)[1]`."
    if column.lowest == 1:
        advice = "Write `labels - 1`."
    elif column.lowest == 0:
        advice = "Add an output, or look for a label that is spelled in two ways."
    if not finite and trial.is_corrupt(column, column.highest_row, column.highest):
        return (
            f"{highest} in {at_highest}, and the loss is NaN there. Labels are indices "
            f"of a model's outputs, from 0. {advice}"
        )
    if column.lowest == 1 and trial.is_ignored(column):
        return (
            f"{highest} in {at_highest}, and the loss is always 0 there. Labels must "
            f"start at 0. {advice}"
        )
    if column.lowest == -1 and trial.counts_from_the_end(column):
        return (
            f"-1 in {at_lowest}, which the loss treats as {highest}, the last label. "
            "Drop such rows, or number the labels from 0."
        )
    return None


class _Trial:
    """Losses of rows in which single cells are changed."""

    def __init__(
        self, parts: Sequence[Part], size: int, loss: Loss, holes: Sequence[_Column]
    ):
        self.parts, self.size, self.loss = parts, size, loss
        self.holes = holes  # columns with missing values

    def is_finite(self, rows: Sequence[int]) -> bool:
        """Return whether the loss of these rows is finite."""
        for start in range(0, len(rows), self.size):
            # `np.resize` repeats the last rows until the batch is full.
            index = np.resize(rows[start : start + self.size], self.size)
            arrays = [part.rows(index) for part in self.parts]
            if not np.isfinite(self.loss(index, arrays)):
                return False
        return True

    def with_cell(self, column: _Column, row: int, value: float) -> float:
        """Return the loss of one row with this value in a column.

        The row fills a whole batch. Its missing values are replaced by the highest
        value of their column.
        """
        index = np.full(self.size, row)
        # Copies in C order, so that `reshape` returns views.
        arrays = [np.array(part.rows(index), order="C") for part in self.parts]
        for hole in self.holes:
            cells = arrays[hole.part].reshape(self.size, -1)[:, hole.number]
            cells[~np.isfinite(cells)] = hole.highest
        arrays[column.part].reshape(self.size, -1)[:, column.number] = value
        return self.loss(index, arrays)

    def is_corrupt(self, column: _Column, row: int, value: float) -> bool:
        """Return whether the loss is NaN with this value, and finite with another."""
        if np.isfinite(self.with_cell(column, row, value)):
            return False
        others = [self.with_cell(column, row, other) for other in (0, column.lowest)]
        if np.isnan(value):
            return any(np.isfinite(other) for other in others)
        # A loss of 0 means that the sample has weight 0, and so may have any label.
        return any(np.isfinite(other) and other != 0 for other in others)

    def is_ignored(self, column: _Column) -> bool:
        """Return whether only the highest label has loss 0.

        ``jax.nn.one_hot`` gives zeros for a label beyond the model's outputs.
        """
        highest, lowest, zero = (
            self.with_cell(column, column.highest_row, value)
            for value in (column.highest, column.lowest, 0)
        )
        return highest == 0 and lowest != 0 and zero != 0

    def counts_from_the_end(self, column: _Column) -> bool:
        """Return whether -1 and -2 stand for the last labels, as in Python's lists."""
        last, before, highest, next_highest = (
            self.with_cell(column, column.lowest_row, value)
            for value in (-1, -2, column.highest, column.highest - 1)
        )
        return last == highest and before == next_highest and last != before


def _scan(number: int, part: Part) -> Iterator[_Column]:
    """Yield the columns of a part that have missing values or may hold labels."""
    values, width = part.values, part.width
    if _trees.is_key(values):
        return
    is_sparse = hasattr(values, "tocsr")
    may_have_holes = jnp.issubdtype(values.dtype, jnp.floating)
    may_have_labels = width <= _LABELS and not is_sparse
    if values.dtype.kind == "c" or not (may_have_holes or may_have_labels):
        return
    if is_sparse and np.isfinite(values.data).all():
        return
    hole, is_whole = np.full(width, -1), np.full(width, may_have_labels)
    lowest, lowest_row = np.full(width, np.inf), np.zeros(width, int)
    highest, highest_row = np.full(width, -np.inf), np.zeros(width, int)
    for start, block in part.blocks():
        finite = np.isfinite(block)
        low = high = block
        if not finite.all():
            low = np.where(finite, block, np.inf)
            high = np.where(finite, block, -np.inf)
            is_first = (hole < 0) & ~finite.all(0)
            hole[is_first] = start + finite.argmin(0)[is_first]
        elif not may_have_labels:
            continue  # extremes are needed for labels, and to fill holes
        _update(lowest, lowest_row, start, low, low.argmin(0), np.less)
        _update(highest, highest_row, start, high, high.argmax(0), np.greater)
        if may_have_labels and may_have_holes:  # other dtypes hold integers only
            is_whole &= (np.where(finite, block, 0) % 1 == 0).all(0)
    highest = np.where(np.isfinite(highest), highest, 0)  # 0 if no value is finite
    for i in np.flatnonzero((hole > -1) | is_whole).tolist():
        yield _Column(
            part=number,
            number=i,
            hole=int(hole[i]),
            lowest=float(lowest[i]),
            lowest_row=int(lowest_row[i]),
            highest=float(highest[i]),
            highest_row=int(highest_row[i]),
            is_whole=bool(is_whole[i]),
        )


def _update(
    extreme: np.ndarray,
    row: np.ndarray,
    start: int,
    block: np.ndarray,
    place: np.ndarray,
    is_better: Callable,
) -> None:
    """Update the extreme value of each column, and its row, by those of a block.

    The block begins at row ``start``; ``place`` locates its extremes.
    """
    values = block[place, np.arange(len(place))].astype(float)
    better = is_better(values, extreme)
    extreme[better], row[better] = values[better], start + place[better]


def _hole(parts: Sequence[Part], column: _Column, where: Callable) -> str:
    """Describe a missing value, e.g. "Column 'age' of `data` has no value in row 3"."""
    part = parts[column.part]
    value = part.rows([column.hole]).reshape(-1)[column.number]
    held = "no value" if np.isnan(value) else f"the value {value}"
    return f"{sentence(part.column(column.number))} has {held} in {where(column.hole)}"
