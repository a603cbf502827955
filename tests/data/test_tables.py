"""Tables of pandas and SciPy: the scores of plain arrays, or the column at fault."""

import datetime
import decimal

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import pytest
import scipy.sparse

import dbojax as dbo
from dbojax import data as tasks

N = 60
LABELS = np.arange(N) % 3
INPUTS = np.random.default_rng(0).normal(size=(N, 3)) + np.eye(3)[LABELS]
TABLE = pd.DataFrame(INPUTS, columns=["age", "Height", "price"])
KINDS = pd.Series(LABELS, name="kind")
TEXT = pd.Series(np.array(["new", "old", "gone"])[LABELS], name="kind")


def losses(params, batch):
    logits = batch[0] @ params
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch[1])


def one_hot(params, batch):
    return optax.softmax_cross_entropy(batch[0] @ params, jax.nn.one_hot(batch[1], 3))


def one_table(params, table):
    return losses(params, (table[:, :-1], table[:, -1].astype(int)))


def squares(params, batch):
    return ((batch[0] @ params)[:, 0] - batch[1]) ** 2


def trainer(data, losses=losses, rate=0.1):
    """A training run, its weights and its initial parameters."""
    loss, batches = dbo.weighted(losses), dbo.epochs(data, 20, 3)
    train = dbo.training(loss, optax.sgd(rate), batches)
    return train, jnp.ones(N), jnp.zeros((3, 3))


def scores(data, tests=(INPUTS[:2], LABELS[:2]), **options):
    train, weights, start = trainer(data, **options)
    return dbo.influence(train, lambda p: losses(p, tests), weights, start)


def changed(row, column, value):
    """The table with one other cell."""
    table = TABLE.astype(object)
    table.loc[row, column] = value
    return table


def test_tables_have_the_scores_of_arrays(tmp_path, compilations):
    np.save(tmp_path / "inputs.npy", INPUTS)
    mapped = np.load(tmp_path / "inputs.npy", mmap_mode="r")
    wanted = scores((INPUTS, LABELS))
    assert np.abs(wanted).max() > 1e-3
    compilations.clear()
    for data in (
        (TABLE, KINDS),
        (TABLE.astype(object), KINDS.astype("Int64")),
        (TABLE.map(lambda a: decimal.Decimal(float(a))), LABELS.tolist()),
        (INPUTS.tolist(), KINDS.astype("category")),
        (np.ma.masked_invalid(INPUTS), LABELS),
        (mapped, LABELS),
        (scipy.sparse.csr_matrix(INPUTS), LABELS),
        (scipy.sparse.coo_array(INPUTS), LABELS),
    ):
        np.testing.assert_array_equal(scores(data), wanted)
    assert not compilations
    batches = dbo.epochs((mapped, scipy.sparse.csr_matrix(INPUTS)), 20, 3).batch_at
    assert np.shares_memory(batches.parts[0].values, mapped)
    assert scipy.sparse.issparse(batches.parts[1].values)


MISSING = np.where(np.arange(N) == 7, np.nan, LABELS)
AT_FAULT = {
    # labels
    "labels from 1": (
        (TABLE, KINDS + 1),
        losses,
        "'kind' .* holds 3 in row 2.*`labels - 1`",
    ),
    "labels from 1, one-hot": (
        (TABLE, KINDS + 1),
        one_hot,
        "holds 3 in row 2.*always 0",
    ),
    "labels from 1 in the table": (
        np.c_[INPUTS, LABELS + 1],
        one_table,
        "Column 3 of `data` holds 3 in row 2, and the loss is NaN",
    ),
    "a label too many": (
        (TABLE, np.where(np.arange(N) == 8, 3, LABELS)),
        losses,
        r"`data\[1\]` holds 3 in row 8.*spelled in two ways",
    ),
    "a missing label as -1": (
        (TABLE, np.where(np.arange(N) == 7, -1, LABELS)),
        losses,
        "holds -1 in row 7, which the loss treats as 2",
    ),
    "labels -1 and 1": (
        (TABLE, np.where(LABELS == 0, -1, 2)),
        losses,
        "holds -1 in row 0, which the loss treats as 2",
    ),
    "labels as text": ((TABLE, TEXT), losses, "'kind' .* 'new' in row 0.*np.unique"),
    "labels as categories": (
        (TABLE, TEXT.astype("category")),
        losses,
        "'kind' .* holds 'new'",
    ),
    "a missing label": (
        (TABLE, pd.Series(MISSING, name="kind")),
        losses,
        "'kind' .* has no value in row 7, .* labels, .*astype",
    ),
    # missing values
    "no value": (
        (changed(3, "age", None), KINDS),
        losses,
        "'age' .* no value in row 3",
    ),
    "an infinite value": (
        (changed(3, "age", np.inf), KINDS),
        losses,
        "'age' .* the value inf in row 3",
    ),
    "a masked value": (
        (np.ma.masked_greater(INPUTS, INPUTS.max() - 1e-9), LABELS),
        losses,
        r"Column \d of `data\[0\]` has no value",
    ),
    "no value in a sparse matrix": (
        (scipy.sparse.csr_matrix(changed(9, "price", np.nan).astype(float)), LABELS),
        losses,
        "Column 2 .* no value in row 9",
    ),
    "no value in an image": (
        (np.stack([changed(5, "age", np.nan).astype(float)] * 2, 1), LABELS),
        lambda params, batch: losses(params, (batch[0][:, 1], batch[1])),
        r"Entry \(1, 0\) of `data\[0\]` has no value in row 5",
    ),
    # text and dates
    "a decimal comma": (
        (changed(4, "Height", "1,5"), KINDS),
        losses,
        "'Height' .* holds '1,5' in row 4.*`decimal`",
    ),
    "a mark": ((changed(4, "age", "?"), KINDS), losses, r"'age' .* '\?' .*`na_values`"),
    "numbers as text": ((TABLE.astype(str), KINDS), losses, "'age' .* as text"),
    "a text column": (
        (TABLE.assign(age=TEXT), KINDS),
        losses,
        "'age' .* 'new' in row 0.*get_dummies",
    ),
    "text as bytes": ((TABLE, TEXT.to_numpy().astype("S")), losses, "holds 'new'"),
    "times": ((TABLE, pd.date_range("2024", periods=N)), losses, "holds dates.*days"),
    "dates": (
        (changed(0, "age", datetime.date(2024, 1, 1)), KINDS),
        losses,
        "'age' .* holds dates",
    ),
    "records": ((TABLE.to_records(), KINDS), losses, "named fields.*np.stack"),
}


@pytest.mark.parametrize(("data", "losses", "words"), AT_FAULT.values(), ids=AT_FAULT)
def test_the_column_at_fault_is_named(data, losses, words):
    train, weights, start = trainer(data, losses)
    with pytest.raises(ValueError, match=words):
        train(weights, start)
    with pytest.raises(ValueError, match=words):
        jax.grad(lambda weights: train(weights, start).sum())(weights)


def test_losses_that_suit_unusual_cells_are_left_alone():
    """Missing values that the loss skips, and labels of samples without weight."""

    def skips(params, batch):
        return losses(params, (jnp.nan_to_num(batch[0]), batch[1]))

    def ignores(params, batch):
        good = batch[1] < 3
        return jnp.where(good, losses(params, (batch[0], batch[1] * good)), 0)

    def hinge(params, batch):
        return jax.nn.relu(1 - batch[1] * (batch[0] @ params)[:, 0])

    holes = changed(3, "age", None), KINDS
    rare = np.where(np.arange(N) == 7, 255, LABELS)
    signs = np.where(LABELS == 0, -1, 1)
    for data, own in (
        (holes, skips),
        ((TABLE, rare), ignores),
        ((TABLE, signs), hinge),
        ((TABLE, KINDS + 1), squares),
        ((TABLE, KINDS - 1), squares),
    ):
        train, weights, start = trainer(data, own)
        assert jnp.isfinite(train(weights, start)).all()
    for label in (-1, 3):
        train, weights, start = trainer(
            (TABLE, np.where(np.arange(N) == 7, label, LABELS))
        )
        assert jnp.isfinite(train(weights.at[7].set(0.0), start)).all()


def test_columns_that_need_scaling_are_named():
    """They are no fault by themselves: a low rate, or the loss, may suit them."""
    large = TABLE * [1, 10, 1] + [0, 170, 0]
    with pytest.raises(
        ValueError, match=r"'Height' .* about 1.7e\+02. Standardize the columns"
    ):
        scores((large, KINDS))
    with pytest.raises(ValueError, match=r"'Height'.*Standardize"):
        scores((large * 1e18, KINDS), losses=squares)

    def scaled(params, batch):
        return losses(params, ((batch[0] - jnp.array([[0, 170, 0]])) / 10, batch[1]))

    assert np.abs(scores((large, KINDS), losses=scaled)).max() < 1


def test_own_batches_are_checked_as_well():
    def batch_at(step):
        rows = np.arange(20)
        return dbo.Sampled(rows, (INPUTS[rows], LABELS[rows] + 1))

    loss = dbo.weighted(losses)
    train = dbo.training(loss, optax.sgd(0.1), batch_at, 3)
    with pytest.raises(ValueError, match=r"`batches\(0\).data\[1\]` holds 3 in row 2"):
        train(jnp.ones(N), jnp.zeros((3, 3)))


@pytest.mark.parametrize(
    ("tests", "words"),
    [
        ((TABLE[:2], LABELS[:2]), r"`.to_numpy\(\)`"),
        ((scipy.sparse.csr_matrix(INPUTS[:2]), LABELS[:2]), r"`.toarray\(\)`"),
        ((INPUTS[:2], LABELS[:2] + 2), r"tests \[1\] for .*labels"),
    ],
)
def test_tests_need_arrays_without_gaps(tests, words):
    with pytest.raises(ValueError, match=words):
        scores((TABLE, KINDS), tests)


def valid(x, y, batch):
    return batch.mean(losses(y, batch.data))


def train(x, y, batch):
    return valid(x, y, batch) + jnp.exp(x) * jnp.sum(y**2)


def solve(table, labels):
    halves = [[(table[start::2], labels[start::2])] for start in (0, 1)]
    problem = dbo.Problem(valid, train)
    return dbo.minimize(problem, 0.0, np.zeros((3, 3)), dbo.shards(*halves))


SHARDS = {
    "text": (lambda: solve(TABLE, TEXT), r"'kind' of `upper\[0\]\[1\]` holds 'new'"),
    "labels from 1": (
        lambda: solve(TABLE, KINDS + 1),
        r"`data.upper.data\[1\]` holds 3 in row 1 of node 0.*`labels - 1`",
    ),
    "no value": (
        lambda: solve(changed(5, "Height", None), KINDS),
        r"Column 1 of `data.lower.data\[0\]` has no value in row 2 of node 0",
    ),
    "another order": (
        lambda: dbo.shards([TABLE, TABLE[["price", "age", "Height"]]], [TABLE, TABLE]),
        r"another order. Write `table\[\['age', 'Height', 'price'\]\]`",
    ),
    "no shards": (
        lambda: dbo.minimize(
            dbo.Problem(valid, train), 0.0, np.zeros((3, 3)), (INPUTS, LABELS)
        ),
        "need `dbo.shards`",
    ),
    "groups as text": (lambda: dbo.weighted(losses, TEXT), "'kind' of `groups`"),
    "a missing group": (lambda: dbo.weighted(losses, MISSING), "got nan in row 7"),
    "a task with text": (
        lambda: tasks.distribute(tasks.Dataset(TABLE, TEXT, 3, "table")),
        "holds 'new'",
    ),
    "a task with a gap": (
        lambda: tasks.distribute(
            tasks.Dataset(changed(1, "age", np.nan), KINDS, 3, "table"),
            fractions=(0.5, 0.5, 0.0),
        ),
        "'age' of `inputs` has no value in row 1",
    ),
}


@pytest.mark.parametrize(("call", "words"), SHARDS.values(), ids=SHARDS)
def test_other_doors_name_the_column(call, words):
    with pytest.raises(ValueError, match=words):
        call()


def test_shards_and_groups_of_tables_are_those_of_arrays():
    parts = [[(TABLE[:20], KINDS[:20])], [(scipy.sparse.csr_matrix(TABLE), KINDS)]]
    plain = [[(INPUTS[:20], LABELS[:20])], [(INPUTS, LABELS)]]
    pairs = zip(
        *map(jax.tree.leaves, (dbo.shards(*parts), dbo.shards(*plain))), strict=True
    )
    for ours, wanted in pairs:
        np.testing.assert_array_equal(ours, wanted)
    batch = dbo.Sampled(np.arange(4), np.arange(4.0))
    for groups in (KINDS, KINDS.astype(float), tuple(LABELS), LABELS):
        loss = dbo.weighted(lambda params, data: data, groups)
        assert loss(jnp.array([1.0, 10.0, 100.0]), None, batch) == (10 + 200 + 3) / 4
