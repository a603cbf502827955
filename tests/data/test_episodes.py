"""Classes are split without overlap, and both levels of an episode share theirs."""

import jax
import numpy as np
import pytest

from dbojax import Batch, data
from dbojax.data import episodes


def numbered(classes, examples):
    """Return a data set whose inputs are the numbers of the class and the example."""
    rows = np.indices((classes, examples)).reshape(2, -1).T
    return data.Dataset(rows, rows[:, 0], classes, "numbers")


def test_every_class_goes_whole_to_one_place():
    classes = episodes.distribute(numbered(40, 4), n=3, seed=1)
    mask = np.asarray(classes.train.mask)
    own = np.asarray(classes.train.inputs)[mask]
    rows = np.concatenate([own, classes.validation, classes.test])
    assert (len(own), len(classes.validation), len(classes.test)) == (28, 4, 8)
    assert len(np.unique(rows[..., 0])) == 40
    assert not np.ptp(rows[..., 0], axis=1).any()
    assert len(np.unique(rows.reshape(-1, 2), axis=0)) == 160
    assert sorted(np.asarray(classes.train.labels)[mask]) == list(range(28))
    assert (own.mean(), own.std()) == pytest.approx((0, 1))
    with pytest.raises(ValueError, match="two training classes for each of the 5"):
        episodes.distribute(numbered(10, 4), n=5)


def test_episodes_draw_distinct_examples_of_the_same_classes_uniformly(key):
    labels = np.arange(12).reshape(2, 6)
    inputs = np.stack(np.broadcast_arrays(labels[..., None], np.arange(5)), -1)
    level = jax.device_put(data.Samples(inputs, labels, labels < 10))
    sampler = episodes.sampler(Batch(level, level), ways=3, shots=1, queries=4)
    drawn = jax.jit(jax.vmap(sampler, (None, 0)))(key, np.arange(600))
    upper, lower = jax.device_get(drawn)
    assert (upper.labels == lower.labels).all()
    assert upper.mask.all()
    for each in upper, lower:
        assert (each.inputs[..., 0] == each.labels[..., None]).all()
    assert np.diff(np.sort(upper.labels)).all()
    assert np.diff(np.sort(upper.inputs[..., 1])).all()
    shares = np.bincount(upper.labels.ravel()) / 600
    np.testing.assert_allclose(shares, [3 / 6] * 6 + [3 / 4] * 4, atol=0.07)
    with pytest.raises(ValueError, match="`shots` must be at most 5, got 6"):
        episodes.sampler(Batch(level, level), 3, 6, 1)


def test_queries_from_one_pool_are_no_support_examples(key):
    train = episodes.distribute(numbered(20, 6), n=2).train
    train = train._replace(inputs=train.inputs.at[0, 0, 0, 0].set(np.nan))
    for other in train, jax.tree.map(lambda leaf: leaf.copy(), train):
        sampler = episodes.sampler(Batch(train, other), ways=2, shots=2, queries=4)
        drawn = jax.jit(jax.vmap(sampler, (None, 0)))(key, np.arange(100))
        examples = np.concatenate([level.inputs[..., 1] for level in drawn], -1)
        assert np.diff(np.sort(examples)).all()
        assert len(np.unique(drawn.lower.inputs[..., 1])) == len(np.unique(examples))
        with pytest.raises(ValueError, match=r"`shots` \+ `queries` must be at most 6"):
            episodes.sampler(Batch(train, other), 2, 3, 4)


def test_a_large_episode_of_a_traced_pool_is_refused(key):
    pool = episodes.distribute(numbered(20, 6), n=2).train

    def draw(classes):
        return episodes.sampler(classes, 2, 3, 4)(key, 0)

    with pytest.raises(ValueError, match=r"`shots` \+ `queries` .* outside of `jit`"):
        jax.jit(draw)(Batch(pool, pool))
