"""Natural clients: from a column, from directories, or from LIBSVM's qid."""

import numpy as np
import pytest

from dbojax import data

SITES = np.repeat(["b", "a", "c", "d"], [40, 10, 3, 2])
ROWS = data.Dataset(np.arange(55.0)[:, None], np.arange(55) % 2, 2, "rows")


def test_each_client_splits_its_own_rows():
    shards = data.distribute(ROWS, clients=SITES, scaled=False)
    train, validation = (
        [
            x[mask > 0, 0].astype(int)
            for x, mask in zip(*map(np.asarray, (s[0], s[2])), strict=True)
        ]
        for s in shards[:2]
    )
    test = np.asarray(shards.test.ids)
    np.testing.assert_array_equal(shards.test.inputs[:, 0], test)
    assert sorted(np.concatenate([*train, *validation, test])) == list(range(55))
    for level in train, validation:
        assert ["".join(SITES[rows]) for rows in level] == ["aaaa", "b" * 16, "c", "d"]
        assert ROWS.labels[level[1]].mean() == 0.5
    assert "".join(SITES[test]) == "aa" + "b" * 8 + "c"


def test_clients_that_cannot_be_nodes_are_refused():
    with pytest.raises(ValueError, match=r"only one, e\.g\. \['e'\]"):
        data.distribute(ROWS, clients=[*SITES[1:], "e"])
    with pytest.raises(ValueError, match="a value for each of the 55"):
        data.distribute(ROWS, clients=SITES[1:])


@pytest.mark.parametrize(
    ("files", "clients"),
    [
        ({"t.csv": "x,s,y\n1,7,a\n2,7,b\n0,,a\n3,10,a\n4,10,b\n"}, "column:S"),
        ({"t": "0 qid:7 1:1\n1 qid:7 1:2\n0 qid:10 1:3\n1 qid:10 1:4\n"}, "qid"),
        ({"10.csv": "y;x\na;3\nb;4", "7.tsv": "x\ty\n1\ta\n2\tb"}, "directory"),
        ({"7/a.csv": "x,y\n1,a\n2,b", "10/train.csv": "x,y\n3,a\n4,b"}, "directory"),
    ],
)
def test_files_tell_their_clients(tmp_path, files, clients):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    path = tmp_path / next(iter(files)) if len(files) == 1 else tmp_path
    found = data.read(path, label=None if clients == "qid" else "y", clients=clients)
    rows = zip(
        found.train.inputs @ np.ones(1), found.clients, found.train.labels, strict=True
    )
    assert sorted((x, str(client), y) for x, client, y in rows) == [
        (1, "7", 0),
        (2, "7", 1),
        (3, "10", 0),
        (4, "10", 1),
    ]


def test_a_clients_tables_have_parts_and_their_own_lines(tmp_path):
    for name in "a/train.csv", "a/test.csv", "b/train.csv":
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("1.5,no\n2.5,yes\n")
    found = data.read(tmp_path, label=-1, clients="directory")
    assert [*found.clients, *found.test_clients] == list("aabbaa")
    (tmp_path / "b/train.csv").write_text("1.5,no\n3 kg,yes\n")
    with pytest.raises(ValueError, match=r"b.train\.csv, line 2"):
        data.read(tmp_path, label=-1, clients="directory")
