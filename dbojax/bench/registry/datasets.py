"""Read the data of an experiment, and select its rows and features."""

import math
from typing import Any, NamedTuple

import numpy as np

from dbojax import data
from dbojax._helpers import _check
from dbojax.bench._outcomes import Clients
from dbojax.bench.experiment import Experiment
from dbojax.bench.registry import components
from dbojax.data import Dataset, Source, loading
from dbojax.data._source import origin_of

# The options that `read` uses.
OPTIONS = (
    "data",
    "test",
    "encoding",
    "label",
    "label_type",
    "ignore",
    "side",
    "samples",
    "features",
    "decoys",
)


def clients_of(source: Source) -> Clients:
    """Describe the clients of a data set."""
    clients: Any = source.clients
    names, nodes, sizes = np.unique(clients, return_inverse=True, return_counts=True)
    labels, classes = source.train.labels, source.classes
    targets = [labels == k for k in range(len(classes))] or [labels]
    means = np.transpose([np.bincount(nodes, each) / sizes for each in targets])
    have_tests = source.test is None or source.test_clients is not None
    return Clients(
        [*map(str, names)], sizes.tolist(), [*classes], means.tolist(), have_tests
    )


def natural_clients(e: Experiment) -> Any:
    """Return the partition if the data define it, e.g. ``column:site``, or None."""
    return e.partition if loading.names_clients(e.partition) else None


class Read(NamedTuple):
    """The data of an experiment."""

    source: Source  # with flat rows
    shape: tuple[int, ...]  # of one example
    report: str  # on a user's files
    rows: np.ndarray  # the number of each row among those that were read
    features: list[str]  # their names, if the data are a table
    shown: list[str]  # the same for reports, which users share

    @property
    def is_table(self) -> bool:
        """True if the data are a user's table."""
        return origin_of(self.source) is not None


def read(e: Experiment) -> Read:
    """Return the rows and features that an experiment selects."""
    source = _loaded(e)
    is_file = isinstance(e.data, str) and e.data.replace("-", "_") not in data.names()
    report, shape = str(source) * is_file, source.train.inputs.shape[1:]
    rows, names = _selected(len(source.train.labels), e.samples), source.feature_names
    shown = _shown_names(source)
    train, clients = _rows(source.train, source.clients, e.samples)
    test, test_clients = source.test, source.test_clients
    if test is not None:
        test, test_clients = _rows(test, test_clients, e.samples)
    if e.features or e.decoys:
        kept = _most_frequent(train, e.features)
        train = _columns(train, kept, e.decoys, seed=0)
        test = test and _columns(test, kept, e.decoys, seed=1)
        train, test = _dense_if_faster(train, test)
        shape = train.inputs.shape[1:]  # images lose their shape
        names, shown = (_of_columns(each, kept, e.decoys) for each in (names, shown))
    source = source._replace(
        train=train, test=test, clients=clients, test_clients=test_clients
    )
    return Read(source, shape, report, rows, names, shown)


def _shown_names(source: Source) -> list[str]:
    """Return the names of a table's features, without values that may name people."""
    columns = origin.encoder.columns if (origin := origin_of(source)) else {}
    return [
        feature
        for name, column in columns.items()
        for feature in column.feature_names(name, shared=True)
    ]


def _of_columns(names: list[str], kept: np.ndarray, decoys: int | None) -> list[str]:
    """Return the names of the features that `_columns` returns."""
    names = [names[k] for k in kept] if names else []
    return names + [f"decoy {k + 1} of {n}" for k in range(decoys or 0) for n in names]


def _loaded(e: Experiment) -> Source:
    if isinstance(e.data, str):
        kind: Any = e.label_type
        return data.read(
            e.data,
            label=e.label,
            label_type=kind,
            ignore=e.ignore,
            side=e.side,
            test=e.test,
            encoding=e.encoding,
            clients=natural_clients(e),
        )
    for name in "label", "label_type", "ignore", "side", "test", "encoding":
        _check.that(not getattr(e, name), f"`{name}` is for files, not for a Dataset.")
    _check.that(not natural_clients(e), f"`{e.partition}` is for files.")
    given = components.look_up("data", {}, e.data).value
    parts = (given, None) if isinstance(given, Dataset) else given
    _check.that(
        len(parts) == 2
        and isinstance(parts[0], Dataset)
        and isinstance(parts[1], Dataset | None),
        "`data` must be a name, a path, a `dbo.data.Dataset(inputs, labels, classes, "
        "name)`, or a pair of them for training and test. A real target has 0 classes.",
    )
    return Source(parts[0], parts[1])


def _selected(count: int, most: int | None) -> np.ndarray:
    """Return at most so many row numbers; the same for all seeds."""
    return np.sort(np.random.default_rng(0).permutation(count)[:most])


def _rows(dataset: Dataset, clients: Any, most: int | None) -> tuple[Dataset, Any]:
    """Return at most so many flat rows and their clients."""
    inputs, labels = dataset.inputs, dataset.labels
    if most is not None and most < len(labels):
        kept = _selected(len(labels), most)
        inputs, labels = inputs[kept], labels[kept]
        clients = None if clients is None else clients[kept]
    if inputs.ndim > 2:
        inputs = inputs.reshape(len(labels), -1).astype(np.float32)
    return dataset._replace(inputs=inputs, labels=labels), clients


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
