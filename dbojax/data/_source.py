"""A data set as it was read: numbered classes and clients, and a report."""

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from dbojax._helpers import _check
from dbojax._helpers._text import for_terminal
from dbojax.data._contents import Contents, coded, listed
from dbojax.data._encoder import Origin
from dbojax.data.datasets import Dataset


class _Roles(dict[str, str]):
    """Also carries a table's origin: programs unpack the seven fields of `Source`."""

    origin: Origin | None = None


class Source(NamedTuple):
    """The result of :func:`read`; ``print`` it for a report."""

    train: Dataset
    test: Dataset | None = None
    classes: Sequence[str] = ()  # their names; none for a real-valued target
    clients: np.ndarray | None = None  # of each training sample, for `distribute`
    test_clients: np.ndarray | None = None  # of each test sample, if its file tells
    roles: Mapping[str, str] = {}  # of the columns of a table
    notes: Sequence[str] = ()  # on what was filled in, left out or guessed

    @property
    def feature_names(self) -> list[str]:
        """The names of a table's features, in their order; none for other data.

        Features are ordered by their columns' names, not by their place in the file.
        """
        origin = origin_of(self)
        return origin.encoder.feature_names if origin else []

    def __str__(self) -> str:
        """Report the rows, each column's role, classes, clients and notes."""
        lines = map(for_terminal, self._lines())
        indent = {"subsequent_indent": "    ", "break_on_hyphens": False}
        return "\n".join(textwrap.fill(line, 88, **indent) for line in lines)  # type: ignore[arg-type]

    def _lines(self) -> Iterator[str]:
        labels, shape = self.train.labels, self.train.inputs.shape[1:]
        what = f"examples of shape {' × '.join(map(str, shape))}"
        what = what if len(shape) > 1 else f"rows of {shape[0]} features"
        tested = f", and {len(self.test.labels)} for testing" if self.test else ""
        yield f"Read {self.train.name}: {len(labels)} {what}{tested}."
        columns: dict[str, list[str]] = {}
        for name, role in self.roles.items():
            columns.setdefault(role, []).append(
                f"column {name}" if name.isdigit() else name
            )
        for role, names in columns.items():
            yield f"  {listed(names, 40)}: {role}"
        if self.classes:
            counts = np.bincount(labels, minlength=len(self.classes))
            yield _counted("classes", self.classes, counts)
        else:
            yield f"The target is a number from {labels.min():g} to {labels.max():g}."
        if self.clients is not None:
            yield _counted("clients", *np.unique(self.clients, return_counts=True))
        yield from self.notes


def origin_of(source: Source) -> Origin | None:
    """Return the fitted columns of a table, and the line of each row."""
    return source.roles.origin if isinstance(source.roles, _Roles) else None


def _counted(what: str, names: Sequence | np.ndarray, counts: np.ndarray) -> str:
    each = (f"{name} ({count})" for name, count in zip(names, counts, strict=True))
    return f"{len(names)} {what}: {listed(each, 20)}."


def numbered(
    name: str, found: Contents, label_type: str | None, separate: bool = False
) -> Source:
    """Number the classes alike in all parts; a ``separate`` test file adds none."""
    label_type = found.label_type or label_type
    columns = [np.atleast_1d(np.squeeze(labels)) for _, labels in found.parts]
    for (inputs, _), labels in zip(found.parts, columns, strict=True):
        _check.that(
            inputs.ndim > 1 and labels.shape == inputs.shape[:1],
            f"{name} needs one label for each row of features; got labels of shape "
            f"{labels.shape} and inputs of shape {inputs.shape}.",
        )
    values, codes = coded(np.concatenate(columns))
    floats, m = values.dtype.kind == "f", len(columns[0])
    _check.that(
        not floats or np.isfinite(values).all(),
        f"{name} has labels that are NaN or infinite. Leave out their rows.",
    )
    if label_type == "number" or (label_type is None and floats and (values % 1).any()):
        _check.that(
            values.dtype.kind in "biuf",
            f"The labels of {name} must be numbers; got {values[:3]} ...",
        )
        _check.that(len(values) > 1, f"The target of {name} is constant: {values}.")
        columns, classes = [labels.astype(float) for labels in columns], []
    else:
        _check.that(len(values) > 1, f"{name} needs two classes or more; got {values}.")
        classes = [
            found.spellings.get(value, f"{value:.15g}") if floats else str(value)
            for value in values
        ]
        new = [classes[code] for code in np.setdiff1d(codes[m:], codes[:m])]
        _check.that(
            not (separate and new),
            f"The test file has the classes {listed(new)}, which {name} lacks. Spell "
            "the labels alike in both, or delete these rows.",
        )
        columns = np.split(codes.astype("i4"), [m])
    train, *test = (
        Dataset(inputs, labels, len(classes), name)
        for (inputs, _), labels in zip(found.parts, columns, strict=False)
    )
    clients, test_clients = [*found.clients, None, None][:2]
    roles = _Roles(found.roles)
    roles.origin = found.origin
    return Source(
        train,
        test[0] if test else None,
        classes,
        clients,
        test_clients,
        roles,
        found.notes,
    )
