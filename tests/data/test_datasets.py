"""Splits and distributions: every sample once, and the promised heterogeneity."""

import types
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax import data
from dbojax._helpers._check import require

DEALS = {
    "evenly": data.split_evenly,
    "h = 0.5": partial(data.split_by_label, h=0.5),
    "h = 1": partial(data.split_by_label, h=1.0),
    "dirichlet": partial(data.split_dirichlet, alpha=0.1),
}


def rng(seed=0):
    return np.random.default_rng(seed)


@pytest.mark.parametrize("deal", DEALS)
def test_every_sample_goes_to_one_node_and_a_seed_fixes_which(deal):
    labels = rng(1).integers(0, 5, size=123)
    for n in (1, 5, 7, 10):
        first, again, other = (DEALS[deal](labels, n, rng=rng(s)) for s in (0, 0, 1))
        assert len(first) == n
        assert sorted(np.concatenate(first).tolist()) == list(range(123))
        assert all(np.array_equal(a, b) for a, b in zip(first, again, strict=True))
        same = [np.array_equal(a, b) for a, b in zip(first, other, strict=True)]
        assert not all(same)


def test_a_share_h_of_a_node_is_of_one_class():
    c, m = 5, 400
    labels = np.tile(np.arange(c), m)
    for h in (0.0, 0.3, 0.8, 1.0):
        parts = data.split_by_label(labels, c, h, rng())
        own = [np.mean(labels[part] == i) for i, part in enumerate(parts)]
        np.testing.assert_allclose(own, h + (1 - h) / c, atol=0.07 * (1 - h))
        assert {len(part) for part in parts} == {m}
    scarce = np.array([0] * 90 + [1] * 10)  # two nodes share the ten
    parts = data.split_by_label(scarce, 4, 1.0, rng())
    assert [len(part) for part in parts] == [25] * 4
    assert [int(np.sum(scarce[part])) for part in parts][1::2] == [5, 5]


def test_with_fewer_nodes_than_classes_a_node_has_several():
    labels = np.arange(4000) % 20
    for h in (0.8, 1.0):
        parts = data.split_by_label(labels, 10, h, rng())
        own = [np.mean(labels[part] % 10 == i) for i, part in enumerate(parts)]
        np.testing.assert_allclose(own, h + (1 - h) / 10, atol=0.2 * (1 - h))


def test_a_small_concentration_separates_the_classes():
    labels = np.arange(1000) % 10

    def largest_share(alpha):
        parts = data.split_dirichlet(labels, 10, alpha, rng())
        counts = np.array([np.bincount(labels[p], minlength=10) for p in parts])
        return np.mean(counts.max(0) / 100)

    assert largest_share(0.05) > 0.6
    assert largest_share(1000.0) < 0.15


def test_a_split_keeps_the_proportions_of_classes():
    labels = rng(2).choice(3, size=200, p=[0.6, 0.3, 0.1])
    for fractions in ((0.4, 0.4, 0.2), (0.5, 0.5), (1.0,)):
        parts = data.split(labels, fractions, rng())
        assert sorted(np.concatenate(parts).tolist()) == list(range(200))
        for part, fraction in zip(parts, fractions, strict=True):
            found = np.bincount(labels[part], minlength=3)
            np.testing.assert_allclose(found, fraction * np.bincount(labels), atol=1)


def test_stacking_loses_nothing_and_pads_with_zeros():
    inputs, labels = rng().normal(size=(9, 2)), np.arange(9)
    parts = [np.array([4, 1]), np.array([], int), np.array([0, 2, 3, 5, 6, 7, 8])]
    samples = data.Samples(*map(np.asarray, data.stack(inputs, labels, parts)))
    assert samples.inputs.shape == (3, 7, 2)
    assert samples.mask.sum(1).tolist() == [2, 0, 7]
    assert not samples.inputs[~samples.mask].any()
    for i, part in enumerate(parts):
        held = samples.mask[i]
        np.testing.assert_array_equal(samples.inputs[i][held], inputs[part])
        np.testing.assert_array_equal(samples.labels[i][held], labels[part])


def test_targets_keep_their_values_and_samples_their_shape():
    rows, targets = np.arange(12.0).reshape(3, 2, 2), np.array([0.2, -0.5, 3.2])
    parts = [[0, 2], [1]]
    for given in (targets, targets.tolist(), targets[:, None] * np.ones(2)):
        labels = data.stack(rows, given, parts).labels
        np.testing.assert_array_equal(labels[0], np.asarray(given)[[0, 2]])
        assert not labels[1, 1].any()
    assert data.stack(rows, np.array([1, 0, 2]), parts).labels.dtype == jnp.int32
    assert data.stack(rows, targets > 0, parts).inputs.shape == (2, 2, 2, 2)
    # Real numbers are no classes: a class of one sample would go to one part.
    halves = data.split(rng().normal(size=100), (0.4, 0.4, 0.2), 0)
    assert [len(part) for part in halves] == [40, 40, 20]
    # Nor are whole ones of which each is rare.
    halves = data.split(np.arange(100.0) // 2, (0.4, 0.4, 0.2), 0)
    assert [len(part) for part in halves] == [40, 40, 20]


def test_parts_may_be_masks_and_nothing_is_cut_off():
    rows, labels = np.arange(8.0).reshape(4, 2), np.array([0, 1, 1, 1])
    by_mask = data.stack(rows, labels, [labels == 0, labels == 1])
    by_index = data.stack(rows, labels, [[0], np.array([1, 2, 3])])
    for one, other in zip(by_mask, by_index, strict=True):
        np.testing.assert_array_equal(one, other)
    for given in ((rows + 1j, labels), (rows, labels + 2**40), (rows, labels + 1j)):
        with pytest.raises(ValueError, match="must be real, and whole labels"):
            data.stack(*given, [[0]])


def test_each_node_gets_the_least_number_of_samples():
    labels = np.arange(300) % 10
    for least in (0, 1, 12):
        parts = data.split_dirichlet(labels, 20, 0.01, 3, least=least)
        assert sorted(np.concatenate(parts).tolist()) == list(range(300))
        assert min(map(len, parts)) >= least
    assert min(map(len, data.split_dirichlet(labels, 20, 0.01, 3, least=0))) == 0
    with pytest.raises(ValueError, match="20 nodes need 16 samples each; got 300"):
        data.split_dirichlet(labels, 20, 0.01, 3, least=16)


@pytest.mark.parametrize("by_size", [False, True])
def test_means_over_nodes_leave_out_empty_ones_or_weigh_them_by_size(by_size):
    def deal(labels, n, rng):
        parts = np.split(rng.permutation(len(labels)), [1, 4, 9])
        return [*parts, *[np.zeros(0, int)] * (n - 4)]

    inputs, labels = rng().normal(size=(80, 3)), np.arange(80) % 2
    dataset = data.Dataset(inputs, labels, 2, "uneven")
    shards = data.distribute(dataset, 6, deal, by_size=by_size)
    task = dbo.tasks.coefficient_tuning(shards)
    y, held = rng().normal(size=(3, 2)), np.asarray(shards.validation.mask, bool)
    logits = np.asarray(shards.validation.inputs) @ y
    losses = np.log(np.exp(logits).sum(-1)) - np.take_along_axis(
        logits, np.asarray(shards.validation.labels)[..., None], -1
    ).squeeze(-1)
    each = [losses[i][held[i]].mean() for i in range(4)]
    wanted = losses[held].mean() if by_size else np.mean(each)
    x, y = dbo.replicate((task.x0, jnp.asarray(y)), 6)
    state = types.SimpleNamespace(x=x, y=y)
    np.testing.assert_allclose(task.evaluate(state)["validation_loss"], wanted)
    found = jax.vmap(task.problem.upper)(x, y, task.batch.upper)
    np.testing.assert_allclose(found.mean(), wanted)
    draw = jax.jit(jax.vmap(task.sampler(2), (None, 0)))
    batches = draw(jax.random.key(0), jnp.arange(24)).upper  # whole epochs
    found = jax.vmap(jax.vmap(task.problem.upper), (None, None, 0))(x, y, batches)
    np.testing.assert_allclose(found[:, 0], found[0, 0])  # one sample, each time
    assert batches.mask.dtype == shards.validation.mask.dtype


def test_features_are_scaled_by_the_training_samples_alone():
    inputs = np.concatenate([rng().normal(size=(60, 3)), np.full((60, 1), 7.0)], 1)
    dataset = data.Dataset(inputs, np.arange(60) % 2, 2, "noise")
    shards = data.distribute(dataset, n=3)
    train = np.asarray(shards.train.inputs)[np.asarray(shards.train.mask)]
    np.testing.assert_allclose(train.min(0), 0, atol=1e-15)
    np.testing.assert_allclose(train.max(0), [1, 1, 1, 0], rtol=1e-15)  # one constant
    _, _, left_out = data.split(dataset.labels, (0.4, 0.4, 0.2), rng())
    far = inputs.copy()
    far[left_out] *= 100
    again = data.distribute(dataset._replace(inputs=far), n=3)
    np.testing.assert_array_equal(again.train.inputs, shards.train.inputs)
    assert np.abs(again.test.inputs).max() > 10
    given = data.distribute(dataset, n=3, test=dataset._replace(inputs=2 * inputs))
    whole = data.distribute(dataset, n=3, fractions=(0.5, 0.5, 0))
    np.testing.assert_array_equal(given.train.inputs, whole.train.inputs)
    assert given.test.labels.tolist() == dataset.labels.tolist()
    assert isinstance(given.test.mask, jnp.ndarray)
    pixels = rng().integers(0, 256, size=(60, 3)).astype(np.uint8)
    of_bytes, of_floats = (
        data.distribute(dataset._replace(inputs=values), n=3)
        for values in (pixels, pixels.astype(float))
    )
    np.testing.assert_array_equal(of_bytes.test.inputs, of_floats.test.inputs)


LABELS = np.arange(12) % 3
TINY = data.Dataset(np.ones((12, 2)), LABELS, 3, "tiny")
MESSAGES = {
    "h": (lambda: data.split_by_label(LABELS, 2, 1.5, rng()), "got 1.5"),
    "alpha": (
        lambda: data.split_dirichlet(LABELS, 2, 0.0, rng()),
        "must be > 0; got 0.0",
    ),
    "real labels": (
        lambda: data.split_by_label(LABELS / 2, 2, 0.5, rng()),
        r"Real labels have no classes.*np.digitize",
    ),
    "real labels, dirichlet": (
        lambda: data.split_dirichlet(LABELS / 2, 2, 0.5, rng()),
        "Real labels have no classes",
    ),
    "fractions": (lambda: data.split(LABELS, (0.5, 0.4), rng()), "must add up to 1"),
    "test": (
        lambda: data.distribute(TINY, n=2, test=TINY._replace(inputs=np.ones((12, 1)))),
        "must have 2 features and 3 classes, as 'tiny'; got 1 and 3",
    ),
    "classes": (
        lambda: data.distribute(TINY, n=2, test=TINY._replace(num_classes=4)),
        "got 2 and 4",
    ),
    "nodes": (
        lambda: data.distribute(TINY, n=9),
        "at most .* a validation sample; got 9",
    ),
}


def test_messages():
    for build, words in MESSAGES.values():
        with pytest.raises(ValueError, match=words):
            build()
    with pytest.raises(ImportError, match=r'pip install "dbojax\[tasks\]"'):
        require("no_such_library.part", "This test")
