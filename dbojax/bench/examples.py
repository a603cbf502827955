"""Read the data of an experiment, and select its rows and features."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from dbojax import _check, data
from dbojax.bench import components
from dbojax.bench.experiment import Experiment
from dbojax.data import Dataset

# The options that `read` uses.
OPTIONS = (
    "data",
    "label",
    "label_type",
    "ignore",
    "side",
    "samples",
    "features",
    "decoys",
)


def read(e: Experiment) -> tuple[Dataset, Dataset | None, tuple[int, ...]]:
    """Return flat training and test rows, and the shape of one example."""
    train, test = _loaded(e)
    shape = train.inputs.shape[1:]
    train, test = _rows(train, e.samples), test and _rows(test, e.samples)
    if e.features or e.decoys:
        kept = _most_frequent(train, e.features)
        train = _columns(train, kept, e.decoys, seed=0)
        test = test and _columns(test, kept, e.decoys, seed=1)
        train, test = _dense_if_faster(train, test)
        shape = train.inputs.shape[1:]  # images lose their shape
    return train, test, shape


def _loaded(e: Experiment) -> tuple[Dataset, Dataset | None]:
    if isinstance(e.data, str):
        kind: Any = e.label_type
        return data.load(
            e.data, label=e.label, label_type=kind, ignore=e.ignore, side=e.side
        )
    for name in "label", "label_type", "ignore", "side":
        _check.that(not getattr(e, name), f"`{name}` is for files, not for a Dataset.")
    given = components.look_up("data", {}, e.data).value
    parts = (given, None) if isinstance(given, Dataset) else given
    _check.that(
        len(parts) == 2
        and isinstance(parts[0], Dataset)
        and isinstance(parts[1], Dataset | None),
        "`data` must be a name, a path, a `dbo.data.Dataset(inputs, labels, classes, "
        "name)`, or a pair of them for training and test. A real target has 0 classes.",
    )
    return parts


def _rows(dataset: Dataset, most: int | None) -> Dataset:
    """Return flat rows, and at most so many; the same ones for all seeds."""
    inputs, labels = dataset.inputs, dataset.labels
    if most is not None and most < len(labels):
        kept = np.sort(np.random.default_rng(0).permutation(len(labels))[:most])
        inputs, labels = inputs[kept], labels[kept]
    if inputs.ndim > 2:
        inputs = inputs.reshape(len(labels), -1).astype(np.float32)
    return dataset._replace(inputs=inputs, labels=labels)


def _most_frequent(dataset: Dataset, count: int | None) -> np.ndarray:
    """Return the columns that are nonzero in the most rows, in their order."""
    rows = np.asarray((dataset.inputs != 0).sum(0)).ravel()
    return np.sort(np.argsort(-rows, kind="stable")[:count])


def _columns(
    dataset: Dataset, kept: np.ndarray, decoys: int | None, seed: int
) -> Dataset:
    """Return these columns, followed by copies of them whose rows are shuffled."""
    inputs, rng = dataset.inputs[:, kept], np.random.default_rng(seed)
    copies = [inputs[rng.permutation(inputs.shape[0])] for _ in range(decoys or 0)]
    if isinstance(inputs, np.ndarray):
        return dataset._replace(inputs=np.hstack([inputs, *copies]))
    sparse = _check.require("scipy.sparse", "Sparse data")
    return dataset._replace(inputs=sparse.hstack([inputs, *copies], "csr"))


def _dense_if_faster(
    train: Dataset, test: Dataset | None
) -> tuple[Dataset, Dataset | None]:
    """Make sparse rows dense if more than one entry in 16 is nonzero."""
    rows = train.inputs
    if isinstance(rows, np.ndarray) or 16 * rows.nnz <= math.prod(rows.shape):
        return train, test
    dense_test = test and test._replace(inputs=test.inputs.toarray())
    return train._replace(inputs=rows.toarray()), dense_test
