"""Samplers: an epoch is a set, and a batch is a function of (key, step)."""

import math
from itertools import chain

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax import data
from dbojax.data import samplers

SIZES = {"unequal": (1, 5, 7, 12), "one empty": (4, 0, 9), "divisible": (8, 4, 12)}


def numbered(sizes):
    """Samples whose input is their own number, with the padding in front."""
    width = max(sizes)
    mask = np.arange(width)[None] >= width - np.array(sizes)[:, None]
    numbers = np.arange(len(sizes) * width).reshape(len(sizes), width)
    inputs = np.where(mask, numbers, -1)[..., None].astype(float)
    return data.Samples(*map(jnp.asarray, (inputs, numbers, mask, numbers)))


def drawn(batch, node):
    """Numbers of the samples of one node, after a check that inputs agree."""
    held = np.asarray(batch.mask)[node]
    inputs, ids = np.asarray(batch.inputs)[node][held], np.asarray(batch.ids)[node]
    np.testing.assert_array_equal(inputs[:, 0], ids[held])
    return ids[held].tolist()


def in_graph(samples, batch_size, steps):
    """All steps in one program."""
    draw = jax.vmap(samplers.minibatches(samples, batch_size), (None, 0))
    batches = jax.device_get(jax.jit(draw)(jax.random.key(1), jnp.arange(steps)))
    return [jax.tree.map(lambda leaf: leaf[t], batches) for t in range(steps)]  # noqa: B023


@pytest.mark.parametrize("sizes", SIZES.values(), ids=SIZES)
def test_an_epoch_is_every_sample_exactly_once(sizes):
    samples = numbered(sizes)
    for batch_size in (1, 4, 50):
        batches = in_graph(samples, batch_size, 2 * max(sizes))
        for node, size in enumerate(sizes):
            length = max(1, math.ceil(size / (min(batch_size, max(sizes)))))
            for epoch in range(len(batches) // length):
                turns = batches[epoch * length : (epoch + 1) * length]
                parts = [drawn(batch, node) for batch in turns]
                assert sorted(chain(*parts)) == sorted(drawn(samples, node))
                counts = [len(part) for part in parts]
                assert max(counts) - min(counts) <= 1


def test_epochs_and_nodes_have_orders_of_their_own():
    first, second = in_graph(numbered((30, 30)), 30, 2)
    orders = [drawn(first, 0), drawn(second, 0), [a - 30 for a in drawn(first, 1)]]
    assert orders[0] != orders[1] != orders[2] != orders[0]


def test_a_batch_is_a_function_of_key_and_step():
    samples = numbered((9, 14))
    for make in (samplers.minibatches, samplers.indexed):
        sampler = chex.assert_max_traces(make(samples, 4), n=1)
        sampler = jax.jit(sampler)
        here = sampler(jax.random.key(0), 7)
        chex.assert_trees_all_equal(here, sampler(jax.random.key(0), 7))
        for key, step in ((1, 7), (0, 8)):
            other = sampler(jax.random.key(key), step)
            assert not all(
                map(np.array_equal, *map(jax.tree.leaves, (here, other)), strict=True)
            )


def test_a_batch_mean_is_unbiased_for_every_node():
    samples, draws = numbered((1, 3, 7)), 4000
    keys = jax.random.split(jax.random.key(3), draws)
    one = jax.tree.map(lambda leaf: leaf[2], samples)

    @jax.jit
    def batches(keys):
        stacked = jax.vmap(samplers.minibatches(samples, 2), (0, None))(keys, 0)
        return stacked, jax.vmap(samplers.local(2), (0, None))(keys, one)

    stacked, alone = jax.device_get(batches(keys))
    truth = [np.mean(drawn(samples, i)) for i in range(3)]
    for batch, wanted in ((stacked, truth), (alone, truth[2])):
        means = np.where(batch.mask, batch.ids, 0).sum(-1) / batch.mask.sum(-1)
        error = np.std(means, 0) / np.sqrt(draws) + 1e-12
        assert (np.abs(means.mean(0) - wanted) < 5 * error).all()


def test_indexed_samples_are_distinct_uniform_and_where_they_say():
    sizes, draws = (4, 3), 6000
    samples = numbered(sizes)
    many = jax.jit(jax.vmap(samplers.indexed(samples, 2), (None, 0)))
    batch = jax.device_get(many(jax.random.key(3), np.arange(draws)))
    assert batch.data.mask.all()
    assert batch.size[0].tolist() == list(sizes)
    np.testing.assert_array_equal(batch.data.ids, batch.indices + np.array([[0], [4]]))
    assert (batch.indices[..., 0] != batch.indices[..., 1]).all()
    for node, size in enumerate(sizes):
        held = batch.indices[:, node] - (4 - size)
        share = np.bincount(held.ravel(), minlength=size) / draws
        chance = 2 / size
        error = 5 * np.sqrt(chance * (1 - chance) / draws)
        assert np.abs(share - chance).max() < error
        # Neighbours in time are independent.
        joint = np.histogram2d(held[:-1, 0], held[1:, 0], bins=size)[0] / (draws - 1)
        assert np.abs(joint - 1 / size**2).max() < 5 / (size * np.sqrt(draws))
    tree = {"a": np.arange(12.0).reshape(2, 6), "b": np.zeros((2, 6, 3))}
    found = samplers.indexed(tree, 4)(jax.random.key(0), 0)
    assert found.data["b"].shape == (2, 4, 3)


def test_one_node_draws_distinct_samples_of_its_own():
    for batch_size in (2, 4, 50):
        sample = jax.jit(jax.vmap(samplers.local(batch_size), (0, None)))
        keys = jax.random.split(jax.random.key(0), 5)
        for size in (0, 3, 6):
            own = jax.tree.map(lambda leaf: leaf[0], numbered((size, 6)))
            batches = jax.device_get(sample(keys, own))
            for i in range(5):
                held = drawn(batches, i)
                assert len(set(held)) == len(held) == min(batch_size, size)
                assert set(held) <= set(range(6 - size, 6))


def test_the_levels_are_drawn_independently():
    samples = numbered((20, 20))
    one, both = samplers.minibatches(samples, 5), dbo.Batch(samples, samples)
    alone = jax.tree.map(lambda leaf: leaf[0], both)
    for batch in (
        jax.jit(samplers.paired(one, one))(jax.random.key(0), 0),
        samplers.local(5)(jax.random.key(0), alone),
    ):
        assert isinstance(batch, dbo.Batch)
        assert not np.array_equal(batch.upper.ids, batch.lower.ids)


def test_inner_steps_have_new_batches_and_pass_through_the_data():
    samples = numbered((6, 5))
    sampler = jax.jit(samplers.fresh_rounds(samplers.minibatches(samples, 2), 3))
    for step in range(3):
        batch = jax.device_get(sampler(jax.random.key(0), step))
        assert batch.outer.ids.shape == (2, 2)
        for node in range(2):
            rounds = [jax.tree.map(lambda a: a[k], batch.inner) for k in range(3)]  # noqa: B023
            seen = chain(*(drawn(one, node) for one in rounds))
            assert sorted(seen) == sorted(drawn(samples, node))


def test_pairs_of_arrays_stay_together_and_both_levels_are_drawn():
    inputs, targets = jnp.arange(14.0).reshape(2, 7, 1), jnp.arange(14.0).reshape(2, 7)
    draw = samplers.minibatches((inputs, targets), 3)
    # One sample of seven is left out.
    epoch = [draw(jax.random.key(0), t) for t in range(2)]
    for node in range(2):
        seen = np.concatenate([batch[1][node] for batch in epoch])
        assert len(set(seen.tolist())) == 6
        assert set(seen.tolist()) <= set(targets[node].tolist())
        for x, t in epoch:
            np.testing.assert_array_equal(x[node, :, 0], t[node])
    samples = numbered((5, 8))
    for make in (samplers.minibatches, samplers.indexed):
        batch = make(dbo.Batch(samples, samples), 4)(jax.random.key(0), 0)
        upper, lower = dbo.base.by_level(batch)
        assert not np.array_equal(upper.ids, lower.ids)
        for node, size in enumerate((5, 8)):  # padding is never drawn
            for level in (upper, lower):
                held = drawn(level, node)
                assert set(held) <= set(drawn(samples, node))
                assert 0 < len(held) <= size


def test_messages():
    samples = numbered((5, 2))
    for make in (samplers.minibatches, samplers.indexed):
        with pytest.raises(ValueError, match="`batch_size` must be a positive integer"):
            make(samples, 0)
        with pytest.raises(ValueError, match="dictionary's mask would be ignored"):
            make(samples._asdict(), 2)
    with pytest.raises(ValueError, match="must be at most 2"):
        samplers.indexed(samples, 3)


def large(sizes):
    """Samples too many to sort, with padding scattered among them."""
    order = np.random.default_rng(0).permutation(max(sizes))
    return jax.tree.map(lambda leaf: leaf[:, order], numbered(sizes))


def test_large_data_are_drawn_epoch_by_epoch_without_sorting():
    sizes = 300, 0, 257, 3
    samples = large(sizes)
    batches = in_graph(samples, 64, 10)
    for node, size in enumerate(sizes):
        length = max(1, math.ceil(size / 64))
        parts = [drawn(batch, node) for batch in batches]
        first, second = (list(chain(*parts[i : i + length])) for i in (0, length))
        assert sorted(first) == sorted(second) == sorted(drawn(samples, node))
        assert size < 9 or first != second
    plain = samplers.minibatches(jnp.tile(jnp.arange(1000), (2, 1)), 100)
    epoch = jax.jit(jax.vmap(plain, (None, 0)))(jax.random.key(0), jnp.arange(10))
    np.testing.assert_array_equal(np.sort(epoch[:, 0], axis=None), np.arange(1000))
    assert np.mean(epoch[:, 0] == epoch[:, 1]) < 0.02


def test_no_operation_of_a_step_grows_with_the_data():
    def largest(jaxpr):
        sizes = [v.aval.size for equation in jaxpr.eqns for v in equation.outvars]
        return max(*sizes, *map(largest, jax.extend.core.subjaxprs(jaxpr)), 0, 0)

    for make in (samplers.minibatches, samplers.indexed):
        for samples in (numbered((5000, 900)), jnp.ones((2, 5000))):
            step = jax.make_jaxpr(make(samples, 8))(jax.random.key(0), 0)
            assert largest(step.jaxpr) <= 64


def test_draws_from_large_data_are_distinct_uniform_and_independent():
    samples, size, draws = large((400, 300)), 300, 6000
    one = jax.tree.map(lambda leaf: leaf[1], samples)
    sampler, key = samplers.indexed(samples, 4), jax.random.key(0)

    @jax.jit
    def batches(steps):
        by_step = jax.vmap(sampler, (None, 0))(key, steps).data.ids[:, 1]
        keys = jax.vmap(jax.random.key)(steps)
        return by_step, jax.vmap(samplers.local(4), (0, None))(keys, one).ids

    for ids in jax.device_get(batches(np.arange(draws))):
        ranks = ids - 500
        assert (np.diff(np.sort(ranks), axis=1) > 0).all()
        pair, later = ranks[:, 1] - ranks[:, 0], ranks[1:, 0] - ranks[:-1, 0]
        for values, cells in (
            (ranks[:, 0], size),
            (pair % size - 1, size - 1),
            (later % size, size),
        ):
            counts = np.bincount(values, minlength=cells)
            assert len(counts) == cells
            assert abs(counts.var() / counts.mean() - 1) < 5 * np.sqrt(2 / cells)


def test_large_data_give_the_same_batches_on_eight_devices():
    samples = large((300, 280, 1, 290) * 2)
    for make in (samplers.minibatches, samplers.indexed):
        one, eight = (
            jax.jit(make(each, 1))(jax.random.key(0), 5)
            for each in (samples, dbo.place(samples, dbo.mesh(8)))
        )
        chex.assert_trees_all_equal(*jax.device_get((one, eight)))


def test_every_step_node_and_level_gets_a_key_of_its_own():
    samples = numbered((5, 5))
    sampler = samplers.with_keys(samplers.minibatches(dbo.Batch(samples, samples), 2))
    batch = jax.jit(jax.vmap(sampler, (None, 0)))(jax.random.key(0), jnp.arange(3))
    words = jax.random.key_data(jnp.stack([keys for _, keys in batch])).reshape(12, -1)
    assert len(np.unique(words, axis=0)) == 12
    with pytest.raises(ValueError, match="needs plain samples, got IndexedBatch"):
        jax.eval_shape(
            samplers.with_keys(samplers.indexed(samples, 2)), jax.random.key(0), 0
        )


@pytest.mark.parametrize("by_size", [False, True])
def test_ragged_sites_give_the_batches_of_padded_ones_without_the_padding(by_size, key):
    rng = np.random.default_rng(0)
    sites = [(rng.normal(size=(m, 3)), np.arange(m)) for m in (300, 0, 2, 17)]
    padded = samplers.minibatches(dbo.shards(sites, sites, by_size), 8)
    ragged = samplers.minibatches(
        dbo.Batch(sites, sites), 8, ragged=True, by_size=by_size
    )
    found = (
        jax.jit(jax.vmap(s, (None, 0)))(key, np.arange(50)) for s in (ragged, padded)
    )
    for ours, theirs in zip(*jax.device_get(list(found)), strict=True):
        np.testing.assert_array_equal(ours.mask, theirs.mask)
        for a, b in zip(ours.data, theirs.data, strict=True):
            np.testing.assert_array_equal(a[ours.mask > 0], b[ours.mask > 0])
            assert not a[ours.mask == 0].any()
    held = sum(a.nbytes for a in jax.make_jaxpr(ragged)(key, 0).consts)
    assert held < 1.1 * 2 * sum(a.nbytes for a in jax.tree.leaves(sites))
    with pytest.raises(ValueError, match="a list with the data of each node"):
        samplers.minibatches(dbo.shards(sites, sites), 8, ragged=True)
    with pytest.raises(ValueError, match=r"pass `by_size` to `dbo\.shards`"):
        samplers.minibatches(sites[0], 8, by_size=True)
