"""Real-valued targets: from a file to the nodes."""

from functools import partial

import chex
import numpy as np
import pytest

from dbojax import data

PRICES = (300_000 + 997 * np.arange(30) ** 2).tolist()


def load(tmp_path, labels, form="csv", **options):
    path, rows = tmp_path / f"t.{form}", list(enumerate(labels))
    if form == "csv":
        path.write_text("size,y\n" + "".join(f"{i},{y}\n" for i, y in rows))
        options["label"] = "y"
    elif form == "svm":
        path.write_text("".join(f"{y} 1:{i + 1}\n" for i, y in rows))
    else:
        np.savez(path, x=np.ones((len(rows), 2)), y=labels)
    return data.load(path, **options)[0]


@pytest.mark.parametrize("form", ["csv", "svm", "npz"])
@pytest.mark.parametrize(
    ("labels", "label_type", "classes"),
    [
        ([0.5, 0.5, -1.25, -1.25], None, 0),
        ([0.5, 0.5, -1.25, -1.25], "class", 2),
        ([3, 3, 7, 7], None, 2),
        ([3, 3, 7, 7], "number", 0),
        (PRICES * 2, None, 30),
        ([3, 3, 4.5, 7, 7], None, 0),
    ],
)
def test_classes_and_numbers(tmp_path, form, labels, label_type, classes):
    dataset = load(tmp_path, labels, form, label_type=label_type)
    expected = np.unique(labels, return_inverse=True)[1] if classes else labels
    assert dataset.num_classes == classes
    assert dataset.labels.dtype == (np.int32 if classes else float)
    np.testing.assert_array_equal(dataset.labels, expected)


@pytest.mark.parametrize("labels", [PRICES, PRICES[:6], [*PRICES, *PRICES[1:]]])
def test_integer_prices_are_numbers(tmp_path, labels):
    assert load(tmp_path, labels).labels.tolist() == labels


@pytest.mark.parametrize(
    ("labels", "options", "message"),
    [
        ([0, 1, 2] * 4 + [12], {}, "only row of this class.*label_type"),
        ([0, 1] * 4 + [0.5], {}, "only row of this class"),
        ([*PRICES, sum(PRICES)], {}, "line 32.*row of totals"),
        ([4.25, 1.5, 0.25, -1, 3.5], {}, "line 2.*row of totals"),
        (PRICES, {"label_type": "class"}, "only row of this class"),
        ([1.5, "2 kg", 2.5], {}, "line 3.*not a number"),
        ([1.5, "1e999", 2.5], {}, "line 3.*overflows"),
        (list("aabb"), {"label_type": "number"}, "line 2.*not a number"),
        (list("aabb"), {"label_type": "number", "form": "npz"}, "must be numbers"),
        ([1.5, np.nan, 2.5], {"form": "npz"}, "NaN or infinite"),
        ([1.5, 1.5], {}, "constant"),
        (PRICES, {"label_type": "real"}, "`label_type` must be"),
    ],
)
def test_refused_targets(tmp_path, labels, options, message):
    with pytest.raises(ValueError, match=message):
        load(tmp_path, labels, **options)


@pytest.mark.parametrize(
    "partition",
    [partial(data.split_by_label, h=0.8), partial(data.split_dirichlet, alpha=0.1)],
)
def test_nodes_differ_in_their_targets_and_keep_the_units(partition):
    targets = 3e5 + np.random.default_rng(0).permutation(2000)
    shards = data.distribute(
        data.Dataset(targets[:, None], targets, 0, ""), 4, partition
    )
    kept = [np.asarray(s.labels)[np.asarray(s.mask) > 0] for s in shards[:3]]
    assert shards.num_classes == 0
    assert sorted(np.concatenate(kept)) == sorted(targets)
    a, b = (np.average(s.labels, 1, np.asarray(s.mask)) for s in shards[:2])
    assert np.abs(a - b).max() < 100
    assert np.ptp(a) > 400


@pytest.mark.parametrize(
    ("labels", "message"),
    [(np.r_[np.ones(9), np.nan], "nan in row 9"), (np.ones((10, 2)), "one number")],
)
def test_targets_that_cannot_be_distributed(labels, message):
    with pytest.raises(ValueError, match=message):
        data.distribute(data.Dataset(np.ones((10, 1)), labels, 0, ""), 2)


@pytest.mark.parametrize(
    "split",
    [
        partial(data.split_by_label, n=4, h=1.0),
        partial(data.split_by_label, n=2, h=0.8),
        partial(data.split_dirichlet, n=4, alpha=0.5),
        partial(data.split_evenly, n=4),
    ],
)
def test_a_column_of_labels_is_split_like_a_vector(split):
    labels = np.repeat(np.arange(4), 25)
    parts = (split(own, rng=0) for own in (labels, labels[:, None]))
    np.testing.assert_equal(*parts)


@pytest.mark.parametrize("classes", [0, 4])
def test_a_column_of_labels_is_distributed_like_a_vector(classes):
    labels, inputs = np.repeat(np.arange(4), 25), np.arange(200.0).reshape(100, 2)
    flat, column = (
        data.distribute(data.Dataset(inputs, own, classes, "toy"), 2)
        for own in (labels, labels[:, None])
    )
    chex.assert_trees_all_equal(flat, column, strict=True)
