"""Labeled data sets, and their shards on the nodes."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import scipy

from dbojax._helpers import _check
from dbojax.data import _scaling, tables
from dbojax.data.padding import pad, weigh
from dbojax.data.partitions import (
    Partition,
    split,
    split_clients,
    split_evenly,
    two_levels,
    without_test,
)
from dbojax.data.sparse import SparseRows
from dbojax.nodes._padded import Samples


class Dataset(NamedTuple):
    """Labeled samples in NumPy."""

    inputs: Any  # (m, ...), an array of numbers or a sparse matrix of SciPy
    labels: np.ndarray  # (m,), int, in 0 ... num_classes - 1; float for regression
    num_classes: int  # 0 for a real-valued target
    name: str


class Shards(NamedTuple):
    """A data set, distributed over the nodes."""

    train: Samples  # (n, m, ...), for the lower level
    validation: Samples  # (n, m', ...), for the upper level
    test: Samples  # (m'', ...), used by no node
    num_classes: int  # 0 for a real-valued target
    name: str


def digits() -> Dataset:
    """Load scikit-learn's 1797 handwritten digits of 8 x 8 pixels."""
    bunch = _check.require("sklearn.datasets", "The data set 'digits'").load_digits()
    return Dataset(bunch.data, np.asarray(bunch.target, np.int32), 10, "digits")


def _matrix(inputs: Any) -> Any:
    """Return inputs as an array, or as compressed rows if they are sparse."""
    return (
        inputs.tocsr()
        if scipy.sparse.issparse(inputs)
        else tables.array(inputs, "inputs")
    )


def stack(inputs: Any, labels: np.ndarray, parts: Sequence[np.ndarray]) -> Samples:
    """Stack the shards of the nodes, padded to the largest one.

    Args:
        inputs: of all samples, (m, ...). A sparse matrix of SciPy stays sparse, as
            :class:`SparseRows`.
        labels: of all samples, (m, ...); integers, or floats for regression.
        parts: the indices of each node, or boolean masks.

    Returns:
        Samples with the node axis first; padding is zero and masked out.

    Examples:
        >>> parts = [np.array([2]), np.array([0, 1])]
        >>> samples = stack(np.eye(3), np.array([5, 6, 7]), parts)
        >>> samples.labels.tolist(), samples.mask.tolist()
        ([[7, 0], [5, 6]], [[True, False], [True, True]])
    """
    rows = tables.part_of(inputs, "inputs"), tables.part_of(labels, "labels")
    inputs, labels = _matrix(inputs), tables.array(labels, "labels")
    tables.count_rows(rows)
    real = inputs.dtype.kind in "biuf" and labels.dtype.kind in "biuf"
    kind = float if labels.dtype.kind == "f" else np.int32
    fits = real and (kind is float or (labels.astype(kind) == labels).all())
    message = "Inputs and labels must be real, and whole labels must fit into 32 bits."
    _check.that(fits, message)
    parts = [np.arange(len(labels))[list(part)] for part in parts]
    targets, mask = pad([labels[part].astype(kind) for part in parts])
    if scipy.sparse.issparse(inputs):
        return Samples(
            SparseRows.stack([inputs[part] for part in parts]), targets, mask
        )
    return Samples(
        pad([inputs[part].astype(float) for part in parts])[0], targets, mask
    )


def _checked(dataset):
    """Check the labels of a data set; return it with NumPy arrays."""
    _check.kind(dataset, Dataset, "dataset", "Dataset(inputs, labels, classes, name)")
    labels, classes = tables.array(dataset.labels, "labels"), dataset.num_classes
    labels = labels[:, 0] if labels.shape[1:] == (1,) else labels
    labels = _class_labels(labels, classes) if classes else _real_labels(labels)
    tables.count_rows(
        [tables.part_of(getattr(dataset, n), n) for n in ("inputs", "labels")]
    )
    # Differences of bytes would wrap around below zero. Floats keep their dtype.
    inputs = _matrix(dataset.inputs) * 1.0
    return dataset._replace(inputs=inputs, labels=labels)


def _class_labels(labels: np.ndarray, classes: int) -> np.ndarray:
    wrong = np.argwhere(~np.isin(labels, np.arange(classes)))
    if len(wrong):
        row = tuple(wrong[0].tolist())
        raise ValueError(
            f"Labels must be 0 to {classes - 1}; got {labels[row]} in row {row[0]}. "
            "Write `np.unique(labels, return_inverse=True)[1]`, or `num_classes=0` for "
            "a real-valued target."
        )
    return labels.astype(np.int32)


def _real_labels(labels: np.ndarray) -> np.ndarray:
    _check.that(
        labels.ndim == 1 and labels.dtype.kind in "biuf",
        "A real-valued target needs one number per sample; got labels of shape "
        f"{labels.shape} and dtype {labels.dtype}.",
    )
    if len(wrong := np.flatnonzero(~np.isfinite(labels))):
        raise ValueError(
            f"The target is {labels[wrong[0]]} in row {wrong[0]}. Leave out such rows."
        )
    return labels.astype(float)


def _strata(dataset: Dataset, n: int) -> np.ndarray:
    """Return the class of each sample, or its bin among n quantiles of the target."""
    if dataset.num_classes:
        return dataset.labels
    _check.count(n, "n")
    # Equal targets share their mean rank, so that a frequent value is a bin of its own.
    _, value, counts = np.unique(
        dataset.labels, return_inverse=True, return_counts=True
    )
    bins = ((np.cumsum(counts) - counts / 2) * n / len(value)).astype(int)
    return np.unique(bins, return_inverse=True)[1][value]


def _check_complete(inputs: tables.Part, rows: np.ndarray) -> None:
    """Check that these rows have all values; one NaN would corrupt a scaled column."""
    values = inputs.values[rows]
    if scipy.sparse.issparse(values):
        entries = values.tocoo()
        cells = np.stack([entries.row, entries.col], 1)[~np.isfinite(entries.data)]
    else:
        cells = np.argwhere(~np.isfinite(values.reshape(len(rows), inputs.width)))
    if len(cells):
        row, column = cells[0].tolist()
        raise ValueError(
            f"{tables.sentence(inputs.column(column))} has no value in row {rows[row]}."
            " Leave out such rows, or fill them, e.g. with the median."
        )


Rows = tuple[list[np.ndarray], list[np.ndarray], np.ndarray]  # see `split_rows`


def split_rows(
    dataset: Dataset,
    n: int,
    partition: Partition,
    fractions: Sequence[float],
    seed: int,
    clients: np.ndarray | None,
) -> Rows:
    """Return the training and the validation rows of each node, and the test rows."""
    rng = np.random.default_rng(seed)
    if clients is not None:
        clients = np.asarray(clients)
        _check.that(
            clients.shape == dataset.labels.shape[:1] and partition is split_evenly,
            f"`clients` needs a value for each of the {len(dataset.labels)} samples, "
            f"and no `partition`; got the shape {clients.shape}.",
        )
        return split_clients(_strata(dataset, 10), clients, fractions, rng)
    _check.that(
        len(fractions) == 3 and 0 not in fractions[:2],
        "`fractions` needs three numbers, for training, validation and test data, and "
        "the first two must be positive.",
    )
    strata = _strata(dataset, n)
    train, validation, rest = split(strata, fractions, rng)
    train, validation = two_levels(partition, strata, (train, validation), n, rng)
    return train, validation, rest


def distribute(
    dataset: Dataset,
    n: int = 10,
    partition: Partition = split_evenly,
    fractions: Sequence[float] = (0.4, 0.4, 0.2),
    seed: int = 0,
    test: Dataset | None = None,
    by_size: bool = False,
    scaled: bool = True,
    clients: np.ndarray | None = None,
    *,
    centered: bool = False,
) -> Shards:
    """Split a data set into training, validation and test data, and among the nodes.

    A node's training and validation samples come from one population. The partition is
    drawn once for both, and each node splits its samples by class; a node with samples
    gets at least one of each kind. Only ``split_evenly`` and ``split_by_label`` are
    drawn once for each kind, where that gives a node the same classes.

    A real-valued target (``num_classes == 0``) stays in its own units. The split and
    the partition get its n quantile bins in place of classes.

    Features are scaled to [0, 1] by the minimum and maximum of the training samples.
    Validation and test features may leave that interval. Sparse features become
    :class:`SparseRows`, and are divided by their largest magnitude, unless their range
    excludes zero.

    Args:
        dataset: the samples. NaN and infinite values are refused, also in test rows.
        n: number of nodes.
        partition: function ``(labels, n, rng=rng) -> indices of each node``, e.g.
            ``functools.partial(split_by_label, h=0.8)``. Your own function gets all
            labels in their order, so it may return a stored split. The test samples
            are then removed from its nodes. It may leave samples out, which are then
            unused, or give a sample to several nodes.
        fractions: of the training, validation and test data.
        seed: of NumPy's default generator.
        test: a separate test set. The nodes then get all of ``dataset``: the third
            fraction joins the larger of the other two, or both if they are equal.
        by_size: weigh nodes by their number of samples, so that all samples count the
            same in losses; by default all nodes with samples have the same weight.
        scaled: False leaves the features as they are, e.g. those of tf-idf.
        clients: the client of each sample, in place of ``n`` and ``partition``. Each
            value becomes a node, in sorted order, and splits its own samples. The test
            samples then have their rows in ``dataset`` or ``test`` as ``ids``.
        centered: scale features to mean 0 and variance 1 in the training samples
            instead. Those with two values become 0 and 1. A sparse feature stays as it
            is, unless every row stores it, as with the numbers of a table.

    Returns:
        Training and validation samples with the node axis first, and one test set.

    Examples:
        >>> from functools import partial
        >>> by_label = partial(dbo.data.split_by_label, h=0.5)
        >>> shards = distribute(digits(), n=5, partition=by_label)
        >>> shards.train.inputs.shape, shards.test.mask.shape
        ((5, 144, 64), (359,))
    """
    fractions = fractions if test is None else without_test(fractions)

    def rows(checked: Dataset) -> Rows:
        return split_rows(checked, n, partition, fractions, seed, clients)

    return shards_of(
        dataset, rows, test, by_size, scaled, centered, clients is not None
    )


def shards_of(
    dataset: Dataset,
    rows_of: Callable[[Dataset], Rows],
    test: Dataset | None,
    by_size: bool,
    scaled: bool,
    centered: bool,
    with_ids: bool,
) -> Shards:
    """Do what `distribute` does, with a function that splits the checked data."""
    _check.that(scaled or not centered, "`centered` needs `scaled=True`.")
    checked = _checked(dataset)
    inputs = tables.Part(checked.inputs, "inputs", tables.titles(dataset.inputs))
    dataset = checked
    train, validation, rest = rows_of(dataset)
    _check_complete(inputs, np.concatenate(train + validation))
    if test is None:
        _check_complete(inputs, rest)
        test = dataset._replace(
            inputs=dataset.inputs[rest], labels=dataset.labels[rest]
        )
    else:
        rest = np.arange(len(test.labels))
    test = _checked(test)
    got, wanted = ((s.inputs.shape[1], s.num_classes) for s in (test, dataset))
    if got != wanted:
        message = f"`test` must have {wanted[0]} features and {wanted[1]} classes, as "
        raise ValueError(f"{message}{dataset.name!r}; got {got[0]} and {got[1]}.")
    _check_complete(tables.Part(test.inputs, "test.inputs"), np.arange(len(rest)))
    fitted = np.concatenate(train)
    scale = _scaling.fit(dataset.inputs[fitted], centered) if scaled else lambda a: a

    def distributed(parts):
        rows, ends = np.concatenate(parts), np.cumsum(list(map(len, parts)))
        places = np.split(np.arange(len(rows)), ends[:-1])
        samples = stack(scale(dataset.inputs[rows]), dataset.labels[rows], places)
        return weigh(samples, by_size)

    held_out = stack(scale(test.inputs), test.labels, [np.arange(len(test.labels))])
    held_out = jax.tree.map(lambda leaf: leaf[0], held_out)
    if with_ids:
        ids = np.resize(rest, held_out.mask.shape)
        held_out = held_out._replace(ids=jax.numpy.asarray(ids, "int32"))
    parts = distributed(train), distributed(validation), held_out
    return Shards(*parts, dataset.num_classes, dataset.name)
