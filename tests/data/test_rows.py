"""Samples stay with their labels, groups and weights."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import pytest

import dbojax as dbo

TABLE = pd.DataFrame(np.random.default_rng(0).normal(size=(12, 3)), columns=list("aby"))
ONE, OTHER = (TABLE.sample(frac=1, random_state=seed) for seed in (1, 2))
START = jnp.array([0.1, -0.2])


def rows(table):
    return table[["a", "b"]], table["y"]


def losses(w, rows):
    return (rows[0] @ w - rows[1]) ** 2 / 2


def influence(data, weights, groups=None):
    batches = dbo.epochs(data, batch_size=12, epochs=2)
    train = dbo.training(dbo.weighted(losses, groups), optax.sgd(0.5), batches)
    return dbo.influence(train, lambda w: w, weights, START)


def tracin(data):
    return dbo.tracin(losses, lambda w: w, [START], data, batch_size=5)


def mixture(source, target=None):
    sources = {"first": rows(TABLE), "second": source}
    target = target or rows(TABLE)
    return dbo.mixture(
        losses, optax.sgd(0.1), sources, target, START, steps=2, batch_size=4
    )


@pytest.mark.parametrize("seed", range(3))
def test_shuffled_rows_give_shuffled_scores(seed):
    shuffled = TABLE.sample(frac=1, random_state=seed)
    for scores in (tracin, lambda data: influence(data, jnp.ones(12))):
        expected = scores(rows(TABLE))[:, shuffled.index]
        np.testing.assert_allclose(scores(rows(shuffled)), expected, atol=1e-12)


@pytest.mark.parametrize(
    "call",
    [
        tracin,
        mixture,
        lambda data: mixture(rows(TABLE), target=data),
        lambda data: dbo.epochs(data, 4, 1),
        lambda data: dbo.shards([data], [data]),
        lambda data: dbo.data.stack(*data, [np.arange(4)]),
    ],
)
def test_labels_of_other_rows_are_refused(call):
    with pytest.raises(ValueError, match="in different orders"):
        call((rows(ONE)[0], OTHER["y"]))
    with pytest.raises(ValueError, match=r"12.*11|11.*12"):
        call((rows(ONE)[0], ONE["y"][:11]))


def test_groups_and_weights_of_other_rows_are_refused():
    groups = pd.Series(np.arange(12) % 3)
    for weights, given, message in (
        (
            np.ones(3),
            np.arange(18) % 3,
            r"\(12, 2\) in `data\[0\]`|\(18,\) in `groups`",
        ),
        (np.ones(18), None, r"\(18,\) in `weights`"),
        (np.ones(2), groups[ONE.index], "from 0 to 1.*got 0 to 2"),
        (np.ones(3), groups[OTHER.index], "`groups` and .* different orders"),
    ):
        with pytest.raises(ValueError, match=message):
            influence(rows(ONE), weights, given)
    with pytest.raises(ValueError, match="in another order"):
        mixture((TABLE[["b", "a"]], TABLE["y"]))


def test_renumbered_rows_are_refused_too():
    with pytest.raises(ValueError, match=r"\.to_numpy\(\)"):
        dbo.epochs((ONE.reset_index(drop=True), ONE["y"]), 4, 1)
    with pytest.raises(ValueError, match="in different orders"):
        dbo.shards(*[[(rows(ONE)[0], TABLE["y"])]] * 2)


def test_rows_may_hold_random_keys(key):
    data = *rows(TABLE), jax.random.split(key, 12)
    np.testing.assert_allclose(tracin(data), tracin(rows(TABLE)))
