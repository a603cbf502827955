"""Split the rows of an experiment. All seeds have the same test rows.

Otherwise the tuning, which has seeds of its own, would train on the table's test rows.
``sizes`` are those of the training and the validation data, as in `Experiment.split`.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from dbojax._helpers import _check
from dbojax.data import Dataset, Partition, partitions
from dbojax.data.datasets import Rows, _strata

_TEST_SEED = 0


def levels(
    labels: np.ndarray, rng: np.random.Generator, sizes: Sequence[float]
) -> list[np.ndarray]:
    """Return the training, the validation and the remaining rows, stratified."""
    rows, fixed = np.arange(len(labels)), np.random.default_rng(_TEST_SEED)
    share = sizes[0] / sum(sizes)
    if sizes[0] < 1:
        rest = partitions.split(labels, _fractions(sizes), fixed)[2]
        used = np.setdiff1d(rows, rest)
        parts = partitions.split(labels[used], (share, 1 - share), rng)
        return [*(used[part] for part in parts), rest]
    _check.that(
        sum(sizes) <= len(rows),
        f"`split` needs {sum(sizes):.0f} examples, and the data have {len(rows)}.",
    )
    used = rows
    if sum(sizes) < len(rows):
        used = rows[partitions._by_class(labels, sum(sizes) / len(rows), fixed)]
    trains = partitions._by_class(labels[used], share, rng)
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
    strata, share = _strata(dataset, 10), sizes[0] / sum(sizes)
    fixed, rng = map(np.random.default_rng, (_TEST_SEED, seed))
    rest = partitions.split_clients(strata, clients, _fractions(sizes), fixed)[2]
    used = np.setdiff1d(np.arange(len(strata)), rest)
    own = partitions.split_clients(
        strata[used], clients[used], (share, 1 - share, 0), rng
    )
    train, validation = ([used[rows] for rows in level] for level in own[:2])
    return train, validation, rest


def _fractions(sizes: Sequence[float]) -> tuple[float, ...]:
    return *sizes, round(1 - sum(sizes), 9)
