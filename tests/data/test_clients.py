"""Natural clients: from a column, from directories, or from LIBSVM's qid."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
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


def folder(path, tables):
    for name, text in tables.items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_text(text)
    return path


def numbered(path, names):
    """Write tables whose x is their position in `names`."""
    return folder(path, {n: f"x,y\n{i},a\n{i},b\n" for i, n in enumerate(names)})


def read(path, **options):
    return data.read(path, label="y", clients="directory", **options)


# Each table's client. "?" marks test data, "*" those of all, and "-" is left out.
LAYOUTS = {
    "c_1_train c_1_test c_2_train c_2_test": "c_1 ?c_1 c_2 ?c_2",
    "train/0 train/1 test/0 test/1": "0 1 ?0 ?1",
    "a b test": "a b ?*",
    "a/train_a a/test_a b/train_b b/test_b": "a ?a b ?b",
    "st.anna st.georg west": "st.anna st.georg west",
    "10.0.0.1 10.0.0.2 1.1 1.10": "10.0.0.1 10.0.0.2 1.1 1.10",
    "a/2023 a/2024 a/test/2025 b/2024": "a a ?a b",
    "a A-Test b": "a ?a b",
    "a.train a.val a.test b.train c.test": "a a ?a b ?",
    "siteATrain siteATest TrainB TestB train3 test3": "siteA ?siteA B ?B 3 ?3",
    "train/train_0 train/train_1 test/test_0": "0 1 ?0",
    "Training/a/1 Training/a/2 Training/b/1 test_set/b/1": "a a b ?b",
    "train/0 train/1 test validation": "0 1 ?* -",
    "a_train/rows a_test/rows b_train/rows": "a ?a b",
    "a_train/train a_test/test b_train/train": "a ?a b",
    "a/rows b/rows test/rows val/rows": "a b ?* -",
    "test_lab val_d_oise attest train_hub": "test_lab val_d_oise attest train_hub",
    "test_lab/train test_lab/test b/train": "test_lab ?test_lab b",
    "train/test_lab test/test_lab train/b": "test_lab ?test_lab b",
    "train_val_d_oise test_val_d_oise train_b": "val_d_oise ?val_d_oise b",
    "a/blood_test_results b/blood_test_results": "a b",
    "blood_test urine_test": "blood_test urine_test",
    "a_train_val a_test b_trainval b_test": "a ?a b ?b",
    "split=train/s=a/0 split=train/s=b/0 split=test/s=a/0": "s=a s=b ?s=a",
    "a.snappy b.zstd": "a b",
    "dev/rows prod/rows": "dev prod",
    "bus car train": "bus car train",
    "a.2023 a.2024 b.2023 b.2024": "a a b b",
    "s1.part1 s1.part2 s2.2023-01 s2.2024.test": "s1 s1 s2 ?s2",
    "s.1850 s.1901 s.2001 s.2150": "s.1850 s.1901 s.2001 s.2150",
    "s.7.train s.1901.train s.2001.train s.2001.test": "s.7 s.1901 s.2001 ?s.2001",
    "s.7 s.2001.part1 s.2001.part2 t.2001 t.2002": "s.7 s.2001 s.2001 t t",
    "s.1.2023 s.1.2024 s.2.2023.01.15": "s.1 s.1 s.2",
    "a.2023 a.2024 test": "a.2023 a.2024 ?*",
    "a.2023/rows a.2024/rows b/rows": "a.2023 a.2024 b",
    "site=BCN/p site=MAD/p site=VAL/p": "site=BCN site=MAD site=VAL",
    "site=BCN/p site=BCN/test site=VAL/p": "site=BCN ?site=BCN site=VAL",
    "s.1901 s.2001 depot": "s.1901 s.2001 depot",
    "a b holdout": "a b ?*",
    "a a_held_out b": "a ?a b",
    "a b val": "a b -",
    "a-00000-of-00002 a-00001-of-00002 b test-00000-of-00001": "a a b ?*",
    "train-00000-of-00002 train-00001-of-00002 test-00000-of-00001": (
        "00000-of-00002 00001-of-00002 ?*"
    ),
    "a/p b/p _temporary/0/p b/_temporary/p": "a b - -",
    "a/fold0 a/fold1 a/test b/fold0/train b/fold0/test": "a a ?a b ?b",
    "a/train a/more_train a/test b/data": "a a ?a b",
    "a/2022 a/2023_train a/2023_test b/2022": "a a ?a b",
    "CV1/train CV1/test CV2/train CV2/test": "CV1 ?CV1 CV2 ?CV2",
}


@pytest.mark.parametrize(("names", "expected"), LAYOUTS.items())
def test_paths_give_the_clients_and_the_parts(tmp_path, names, expected):
    found = read(numbered(tmp_path, [f"{name}.csv" for name in names.split()]))
    places = dict(zip(found.train.inputs[:, 0], found.clients, strict=True))
    for row, [x] in enumerate(found.test.inputs if found.test else ()):
        assert x not in found.train.inputs
        places[x] = (
            "?*" if found.test_clients is None else f"?{found.test_clients[row]}"
        )
    assert [places.get(i, "-") for i in range(len(names.split()))] == expected.split()


def test_a_readme_is_no_table(tmp_path):
    (numbered(tmp_path, ["a.txt", "b.txt"]) / "README.txt").write_text("Two sites.")
    assert set(read(tmp_path).clients) == {"a", "b"}


@pytest.mark.parametrize(
    ("names", "message"),
    [
        ("a.csv b.csv global_test.csv", "global_test.csv may be a client or test data"),
        ("train.csv test.csv", "train.csv names no client"),
        ("a/test.csv b/test.csv", "only test tables"),
    ],
)
def test_an_unclear_layout_is_refused(tmp_path, names, message):
    with pytest.raises(ValueError, match=message):
        read(numbered(tmp_path, names.split()))


@pytest.mark.parametrize(
    "names",
    [
        "a/data a/test a/train b/train",
        "a a_val a_train b",
        "data test train",
        "a/fold0/train a/fold1/test a/fold0/test a/fold1/train",
        "split0/train split1/test split0/test split1/train",
        "cv1_train cv2_val cv1_val cv2_train",
    ],
)
def test_a_table_that_repeats_held_out_rows_is_refused(tmp_path, names):
    whole, held_out, *_ = files = [f"{name}.csv" for name in names.split()]
    (numbered(tmp_path, files) / whole).write_text("Y,x\na,0.5\nb,1.0\na,1.0\n")
    with pytest.raises(ValueError, match=f"{whole} repeats .* of {held_out}"):
        read(tmp_path)


def drawn(rng, rows, answers=0):
    """Return a table of real numbers, or of so many answers of yes or no."""
    cells = rng.integers(0, 2, (rows, answers)) if answers else rng.random((rows, 30))
    return pd.DataFrame(cells).add_prefix("x").assign(y=rng.integers(0, 2, rows))


def written(path, tables):
    for name, table in tables.items():
        (file := path / name).parent.mkdir(exist_ok=True)
        (table.to_parquet if "parquet" in name else table.to_csv)(file, index=False)
    return path


@pytest.mark.parametrize("answers", [0, 1, 4, 8, 10])
@pytest.mark.parametrize(
    "names",
    [
        "a.csv a.parquet b.csv",
        "a.csv.2024-01 a.csv.2024-02 b.csv.2024-01",
        "a/extra.csv a/train.csv a/test.csv b/train.csv",
        "split_0/train.csv split_0/test.csv split_1/train.csv split_1/test.csv",
    ],
)
def test_independent_tables_are_read_although_rows_meet(tmp_path, names, answers):
    rng = np.random.default_rng(0)
    tables = {
        n: drawn(rng, 200 if "test" in n else 1000, answers) for n in names.split()
    }
    found = read(written(tmp_path, tables))
    assert len(set(found.clients)) == 2
    assert len(found.clients) == 1000 * sum("test" not in name for name in tables)


@pytest.mark.parametrize("answers", [0, 1, 4, 8, 10])
@pytest.mark.parametrize("layout", ["whole", "test", "folds", "copy"])
def test_a_leak_is_refused_among_few_distinct_rows_too(tmp_path, layout, answers):
    rng = np.random.default_rng(0)
    rows = drawn(rng, 600, answers)
    mixed = rows.sample(frac=1, random_state=0)
    parts = {"a0/train.csv": mixed[200:], "a0/test.csv": mixed[:200]}
    tables = {
        "whole": parts | {"a0/data.csv": rows},
        "test": parts | {"a0/extra.csv": mixed[:200]},
        "folds": {name.replace("a0", "fold0"): own for name, own in parts.items()}
        | {"fold1/train.csv": mixed[:400], "fold1/test.csv": mixed[400:]},
        "copy": {"a.csv": rows, "a.parquet": mixed},
    }[layout]
    with pytest.raises(ValueError, match=r"repeats \d+ of the \d+ rows"):
        read(written(tmp_path, tables))


@pytest.mark.parametrize("kind", ["earlier", "single precision", "dates"])
def test_an_inexact_copy_is_refused(tmp_path, kind):
    rng = np.random.default_rng(0)
    rows = drawn(rng, 50).assign(day=pd.date_range("2020-01-13", periods=50))
    name, copy = {
        "earlier": ("a.csv.bak", rows[:10]),
        "single precision": (
            "a.parquet",
            rows.astype(dict.fromkeys(rows.columns[:30], "f4")),
        ),
        "dates": ("a.csv.old", rows.assign(day=rows.day.dt.strftime("%d.%m.%Y"))),
    }[kind]
    tables = {"a.csv": rows, "a.csv.a": drawn(rng, 50).assign(day=rows.day), name: copy}
    with pytest.raises(ValueError, match=f"a.csv repeats .* {name}|{name} rep.* a.csv"):
        read(written(tmp_path, tables))


@pytest.mark.parametrize("name", ["a.csv.bak", "a.csv.~1~", "a (1).csv", "c.csv"])
def test_an_edited_backup_is_refused_whatever_its_name_is(tmp_path, name):
    rng = np.random.default_rng(0)
    rows = drawn(rng, 50)
    tables = {"a.csv": rows, name: pd.concat([rows[:20], drawn(rng, 30)])}
    with pytest.raises(ValueError, match="repeats 20 of the 50 rows"):
        read(written(tmp_path, tables))


def test_the_report_lists_the_files_of_each_client_and_part(tmp_path):
    names = "a.2023.csv a.2024.csv b/p.csv.1 b/p.csv.2 b/eval.csv test.csv"
    assert list(read(numbered(tmp_path, names.split())).notes) == [
        "Training data: a (a.2023.csv, a.2024.csv), b (b/p.csv.1, b/p.csv.2).",
        "Test data: all clients (test.csv).",
        "Validation data, which join the training rows: b (b/eval.csv).",
        "Merged without their dates or numbers: a.2023.csv, a.2024.csv.",
    ]


@pytest.mark.parametrize("odd", ["a.csv", "b.csv"])
def test_a_column_of_one_site_is_named_unless_it_is_ignored(tmp_path, odd):
    numbered(tmp_path, ["a.csv", "b.csv"])
    folder(tmp_path, {odd: "Note,x,y\nok,7,a\nok,7,b\n"})
    with pytest.raises(ValueError, match=rf"\['Note'\] of \S+{odd}: \S+ lacks 'Note'"):
        read(tmp_path)
    found = read(tmp_path, ignore=["note"])
    assert found.train.inputs[found.clients == odd[0]].tolist() == [[7], [7]]
    with pytest.raises(ValueError, match="has no column 'typo'"):
        read(tmp_path, ignore=["note", "typo"])


@pytest.mark.parametrize(
    "names",
    [
        "2013/a 2014/a test/a",
        "dev train test",
        "train-00000-of-00002 train-00001-of-00002 test-00000-of-00001",
    ],
)
def test_a_column_names_the_clients_of_a_directory(tmp_path, names):
    for x, name in enumerate(names.split()):
        folder(tmp_path, {f"{name}.csv": f"x,site,y\n{x},3.1,a\n{x},3.10,b\n"})
    found = data.read(tmp_path, label="y", clients="column:site")
    assert found.train.inputs.tolist() == [[0], [0], [1], [1]]
    assert found.test.inputs.tolist() == [[2], [2]]
    assert [*found.clients, *found.test_clients] == ["3.1", "3.10"] * 3


def test_a_given_test_table_and_a_readme_are_no_clients(tmp_path):
    numbered(tmp_path, ["p.a.data", "p.b.data", "new.data", "README.txt"])
    found = read(tmp_path, test=tmp_path / "new.data")
    assert set(found.clients) == {"p.a", "p.b"}
    assert found.test.inputs.tolist() == [[2], [2]]
    assert "README.txt" in str(found)


def sites(path, *columns):
    """Write a table for each "first second other": two cells of x, and one of z."""
    text = "x;z;y\n{0};{2};a\n{1};{2};b\n"
    return folder(
        path, {f"{i}.csv": text.format(*c.split()) for i, c in enumerate(columns)}
    )


@pytest.mark.parametrize(
    ("columns", "values"),
    [
        (["1.5 2.5 0", "1,5 1.000,5 0", "3 ? 0"], [1.5, 2.5, 1.5, 1000.5, 3, 2.5]),
        (["1.5 2.5 0.5", "1,250 2,500 0,5"], [1.5, 2.5, 1.25, 2.5]),
        (["900 800 0.5", "1.250 2.500 0,5"], [900, 800, 1250, 2500]),
        (["1,5 2,5 0", "1,250 2,500 0"], [1.5, 2.5, 1.25, 2.5]),
        (["1970-01-02 ? 0", "04.01.1970 01.02.1970 0"], [1, 3, 3, 31]),
        (["13/01/1970 01/02/1970 0", "01/13/1970 01/02/1970 0"], [12, 31, 12, 1]),
        (["13/01/1970 01/02/1970 0", "02/01/1970 01/02/1970 0"], [12, 31, 1, 31]),
        (["06:00 12:00 0", "18:00:00 03:00:00 0"], [0.25, 0.5, 0.75, 0.125]),
    ],
)
def test_each_client_has_its_own_notation(tmp_path, columns, values):
    assert read(sites(tmp_path, *columns)).train.inputs[:, 0].tolist() == values


def test_an_ambiguous_cell_of_a_client_is_named_unless_it_is_ignored(tmp_path):
    sites(tmp_path, "1970-01-02 1970-01-03 0", "02/01/1970 01/02/1970 1")
    with pytest.raises(ValueError, match=r"1\.csv, line 2.* day or month"):
        read(tmp_path)
    assert read(tmp_path, ignore=["X"]).feature_names == ["z"]


def test_the_report_tells_how_doubtful_cells_were_read(tmp_path):
    sites(tmp_path, "1970-01-02 1970-01-03 1.000,5", "02.01.70 03.01.70 1,250")
    notes = " ".join(read(tmp_path).notes)
    assert "In 1.csv, 'x' has two-digit years" in notes
    assert "'1,250', which is ambiguous and was read with ','" in notes


@pytest.mark.parametrize("label_type", ["class", "number"])
def test_totals_are_found_below_any_client(tmp_path, label_type):
    text = "x,y\n" + "1,0\n2,1\n" * 3
    folder(tmp_path, {"a.csv": text + "9,3\n", "b.csv": text + "9,3\n", "c.csv": text})
    with pytest.raises(ValueError, match=r"a\.csv, line 8.* row of totals"):
        read(tmp_path, label_type=label_type)
    folder(tmp_path, {"c.csv": text + "1,3\n1,3\n"})  # now 3 is an ordinary label
    assert len(read(tmp_path, label_type=label_type).clients) == 22


IMAGE = b"\x89PNG a few words" * 4


@pytest.mark.parametrize(
    "cell", [{"bytes": IMAGE}, IMAGE, [IMAGE], bytes(64)], ids=type
)
def test_parquet_structures_and_binary_data_are_no_text(tmp_path, cell):
    columns = {"image": [None, cell, cell, cell], "y": [0, 1, 0, 1]}
    columns["key"] = [bytes([255, i] * 8) for i in range(4)]
    columns["kind"] = [b"a" * 40, b"b"] * 2
    pq.write_table(pa.table(columns), file := tmp_path / "a.parquet")
    for path, clients in (file, None), (tmp_path, "directory"):
        with pytest.raises(ValueError, match=r"line 2: column 'image'.* binary data"):
            data.read(path, label="y", clients=clients)
        found = data.read(path, label="y", clients=clients, ignore=["image"])
        assert found.feature_names == ["kind=" + "a" * 40, "kind=b"]
