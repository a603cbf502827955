"""Load a data set by its name, or from a user's file."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from dbojax import _check
from dbojax.data import catalog, features, formats, image_files, table_files
from dbojax.data.datasets import Dataset
from dbojax.data.features import LabelType
from dbojax.data.formats import Labeled

__all__ = ["load", "names"]

_TABLES = ".csv", ".tsv", ".tab", ".parquet", ".pq", ".xlsx", ".xls"


def names() -> list[str]:
    """Return the names of the data sets that :func:`load` knows."""
    return list(catalog.NAMED)


def load(
    source: str | os.PathLike,
    *,
    label: str | None = None,
    ignore: Sequence[str] = (),
    side: int | None = None,
    label_type: LabelType | None = None,
) -> tuple[Dataset, Dataset | None]:
    """Load a named data set, or your own file or directory.

    A named set is read from the directory in the environment variable ``DBOJAX_DATA``
    if it is there. Otherwise it is downloaded once into a cache.

    Args:
        source: one of :func:`names`, or a path: a table (CSV, TSV, Parquet), a LIBSVM
            file, an ``.npz`` file, a directory of IDX files, or a directory or archive
            with a directory of images for each class.
        label: the column of a table that holds the classes, or a real-valued target.
        ignore: columns of a table that are no features, e.g. identifiers.
        side: resize images to this height and width.
        label_type: ``"class"``, or ``"number"`` for regression. By default, labels with
            fractions are numbers. So are a table's integers if some value has a single
            row, and either more than 20 values occur or most rows have their own.

    Returns:
        The training data, and the test data if the source has any. Inputs are not
        scaled. Images are ``(m, height, width, channels)``; text and LIBSVM files give
        SciPy's sparse rows. Classes are numbered in their sorted order. Numbers stay
        floats in their own units, and ``num_classes`` is 0.

    Raises:
        ValueError: if a file is damaged, ambiguous or too large.
        FileNotFoundError: if the data are absent and cannot be downloaded.

    Examples:
        >>> train, test = load("digits")
        >>> train.inputs.shape, train.num_classes, test
        ((1797, 8, 8, 1), 10, None)
    """
    _check.that(
        label_type in ("class", "number", None),
        f'`label_type` must be "class", "number" or None, got {label_type!r}.',
    )
    if isinstance(source, str) and source.replace("-", "_") in catalog.NAMED:
        _check.that(
            label is None and not ignore,
            f"`label` and `ignore` are for your own files, not for {source}.",
        )
        name, parts = catalog.NAMED[source.replace("-", "_")]()
        if side is not None:
            parts = [Labeled(_resized(part[0], side, name), part[1]) for part in parts]
        return _datasets(name, parts, label_type)
    path = Path(source).expanduser()
    if not path.exists():
        message = f"{source} is neither a file nor one of {', '.join(names())}."
        raise FileNotFoundError(message)
    if label is None:
        parts = _read(path, ignore, side)
    else:
        table = table_files.read(path, label)
        label_type = label_type or features.guess_label_type(table, label)
        parts = [features.labeled(table, label, ignore, label_type)]
    return _datasets(path.resolve().name, parts, label_type)


def _resized(images: np.ndarray, side: int, name: str) -> np.ndarray:
    """Average the pixels that each new pixel covers."""
    _check.count(side, "side", "pixels")
    _check.that(images.ndim == 4, f"`side` is for images, and {name} has none.")

    def shares(length: int) -> np.ndarray:
        fine = np.eye(length, dtype=np.float32).repeat(side, 0)
        return fine.reshape(side, length, length).mean(1)

    formats.check_size((len(images), side, side, images.shape[3]), Path(name))
    rows, columns = map(shares, images.shape[1:3])
    return np.einsum("ih,mhwc,jw->mijc", rows, images, columns, optimize=True)


def _read(path: Path, ignore: Sequence[str], side: int | None) -> list[Labeled]:
    """Read a source that is no table."""
    _check.that(
        not ignore and not any(suffix.lower() in _TABLES for suffix in path.suffixes),
        f"Name the column of {path} that holds the classes or the target with `label`.",
    )
    if path.is_dir() and any(path.glob("*ubyte*")):
        return formats.idx_directory(path)
    if path.is_dir() or path.name.lower().endswith(image_files.ARCHIVES):
        return image_files.read(path, side)
    _check.that("ubyte" not in path.name, f"For IDX files, pass {path.parent}.")
    return formats.npz(path) if path.suffix == ".npz" else [formats.libsvm(path)]


def _datasets(
    name: str, parts: list[Labeled], label_type: LabelType | None
) -> tuple[Dataset, Dataset | None]:
    """Return the training and the test data; classes are numbered alike in both."""
    columns = [np.squeeze(labels) for _, labels in parts]
    for (inputs, _), labels in zip(parts, columns, strict=True):
        _check.that(
            inputs.ndim > 1 and labels.shape == inputs.shape[:1],
            f"{name} needs one label for each row of features; got labels of shape "
            f"{labels.shape} and inputs of shape {inputs.shape}.",
        )
    values = np.unique(np.concatenate(columns))
    floats = values.dtype.kind == "f"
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
        columns, count = [labels.astype(float) for labels in columns], 0
    else:
        _check.that(len(values) > 1, f"{name} needs two classes or more; got {values}.")
        columns = [values.searchsorted(labels).astype("i4") for labels in columns]
        count = len(values)
    train, *test = (
        Dataset(inputs, labels, count, name)
        for (inputs, _), labels in zip(parts, columns, strict=True)
    )
    return train, test[0] if test else None
