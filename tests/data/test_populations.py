"""A node's training and validation samples come from one population."""

from functools import partial

import numpy as np
import pytest

from dbojax import data
from dbojax.data import partitions


def numbered(labels):
    """Return a data set whose only feature is the number of the row."""
    return data.Dataset(
        np.arange(len(labels))[:, None], labels, labels.max() + 1, "toy"
    )


def rows_of(samples):
    pairs = zip(np.asarray(samples.inputs), np.asarray(samples.mask), strict=True)
    return [inputs[mask > 0, 0].astype(int) for inputs, mask in pairs]


def shuffled_classes(labels, n, rng):
    return [np.isin(labels, own) for own in np.array_split(rng.permutation(10), n)]


@pytest.mark.parametrize("fractions", [(0.4, 0.4, 0.2), (0.7, 0.1, 0.2)])
@pytest.mark.parametrize(
    "partition", [partial(data.split_dirichlet, alpha=0.1), shuffled_classes]
)
def test_both_levels_of_a_node_have_the_same_classes(partition, fractions):
    labels = np.repeat(np.arange(10), 200)
    shards = data.distribute(numbered(labels), 5, partition, fractions, scaled=False)
    train, validation = map(rows_of, shards[:2])
    for a, b in zip(train, validation, strict=True):
        own, both = (np.bincount(labels[r], minlength=10) for r in (a, np.r_[a, b]))
        assert np.abs(own - both * fractions[0] / 0.8).max() < 1.5
    used = np.concatenate([*train, *validation, shards.test.inputs[:, 0]])
    assert sorted(used) == list(range(2000))


@pytest.mark.parametrize("seed", range(3))
def test_small_nodes_keep_a_sample_of_each_level(seed):
    partition, dataset = partial(data.split_dirichlet, alpha=0.01), np.arange(200) % 2
    shards = data.distribute(numbered(dataset), 12, partition, (0.9, 0.1, 0), seed)
    assert all(np.asarray(level.mask).any(1).all() for level in shards[:2])
    inputs = np.asarray(shards.train.inputs)[np.asarray(shards.train.mask) > 0]
    assert (inputs.min(), inputs.max()) == (0, 1)


def test_a_sample_that_nodes_share_has_one_role_and_empty_nodes_stay_empty():
    def overlapping(labels, n, rng):
        return [np.arange(len(labels))] * 2 + [[]]

    shards = data.distribute(numbered(np.arange(50) % 2), 3, overlapping, scaled=False)
    train, validation = map(rows_of, shards[:2])
    assert not set(np.concatenate(train)) & set(np.concatenate(validation))
    assert len(train[2]) == len(validation[2]) == 0


def test_a_class_that_one_level_lacks_does_not_shift_the_nodes():
    labels = np.r_[0, np.repeat([1, 2, 3], 100)]
    by_label = partial(data.split_by_label, h=1.0)
    for seed in range(4):
        shards = data.distribute(numbered(labels), 3, by_label, seed=seed, scaled=False)
        a, b = (
            [np.bincount(labels[r], minlength=4) for r in rows_of(s)]
            for s in shards[:2]
        )
        assert np.abs(np.subtract(a, b)).max() <= 2


@pytest.mark.parametrize(
    "partition", [data.split_evenly, partial(data.split_by_label, h=0.8)]
)
def test_repeatable_partitions_are_drawn_for_each_level(partition):
    labels, rng = np.arange(300) % 3, np.random.default_rng(0)
    shards = data.distribute(numbered(labels), 3, partition, scaled=False)
    levels = partitions.split(labels, (0.4, 0.4, 0.2), rng)
    for rows, samples in zip(levels[:2], shards[:2], strict=True):
        expected = [rows[part] for part in partition(labels[rows], 3, rng=rng)]
        np.testing.assert_array_equal(rows_of(samples), expected)
