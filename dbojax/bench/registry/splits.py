"""Split the rows of an experiment. All seeds have the same test rows.

Otherwise the tuning, which has seeds of its own, would train on the table's test rows.
``sizes`` are those of the training and the validation data, as in `Experiment.split`.
"""

from collections.abc import Sequence

import numpy as np

from dbojax._helpers import _check
from dbojax.data import Dataset, Partition, partitions
from dbojax.data.datasets import Rows, _strata, split_rows

_TEST_SEED = 0


def levels(
    labels: np.ndarray, rng: np.random.Generator, sizes: Sequence[float]
) -> list[np.ndarray]:
    """Return the training, the validation and the remaining rows, stratified."""
    rows, fixed = np.arange(len(labels)), np.random.default_rng(_TEST_SEED)
    if sizes[0] < 1:
        own, first = (
            partitions.split(labels, _fractions(sizes), r) for r in (rng, fixed)
        )
        swapped = _swapped(own[2], first[2], labels)
        return [swapped[own[0]], swapped[own[1]], first[2]]
    _check.that(
        sum(sizes) <= len(rows),
        f"`split` needs {sum(sizes):.0f} examples, and the data have {len(rows)}.",
    )
    used = rows
    if sum(sizes) < len(rows):
        used = rows[partitions._by_class(labels, sum(sizes) / len(rows), fixed)]
    trains = partitions._by_class(labels[used], sizes[0] / sum(sizes), rng)
    return [used[trains], used[~trains], np.setdiff1d(rows, used)]


def of_nodes(
    dataset: Dataset, n: int, partition: Partition, sizes: Sequence[float], seed: int
) -> Rows:
    """Return the training and the validation rows of each node, and the other rows."""
    strata, rng = _strata(dataset, n), np.random.default_rng(seed)
    train, validation, rest = levels(strata, rng, sizes)
    own = partitions.two_levels(partition, strata, (train, validation), n, rng)
    return own[0], own[1], rest


def of_clients(
    dataset: Dataset, clients: np.ndarray, sizes: Sequence[float], seed: int
) -> Rows:
    """Do what `of_nodes` does, for natural clients."""
    message = "Each natural client splits its own rows, so `split` must be fractions."
    _check.that(sizes[0] < 1, message)
    given = dataset, 1, partitions.split_evenly, _fractions(sizes)
    own, first = (split_rows(*given, each, clients) for each in (seed, _TEST_SEED))
    codes = np.unique(clients, return_inverse=True)[1]
    swapped = _swapped(own[2], first[2], _strata(dataset, 10), codes)
    train, validation = ([swapped[rows] for rows in level] for level in own[:2])
    return train, validation, first[2]


def _swapped(own: np.ndarray, test: np.ndarray, *keys: np.ndarray) -> np.ndarray:
    """Map each test row to one of a seed's ``own`` test rows, and others to themselves.

    The rows are paired in the order of the keys, the last one first. So the sizes of
    the classes and the clients stay as they are.
    """
    leaving, entering = (
        rows[np.lexsort([key[rows] for key in keys])]
        for rows in (np.setdiff1d(test, own), np.setdiff1d(own, test))
    )
    swapped = np.arange(len(keys[0]))
    swapped[leaving] = entering
    return swapped


def _fractions(sizes: Sequence[float]) -> tuple[float, ...]:
    return *sizes, round(1 - sum(sizes), 9)
