"""New rows are read as the training rows were, or a message names the cell."""

import decimal
import itertools
import json

import numpy as np
import pandas as pd
import pytest

import dbojax as dbo
from dbojax.bench import _predictor
from dbojax.data import features, table_files

ENGLISH = "area;rate;y\n850;2.5;a\n2400;3.5;b\n1900;1.5;a\n700;0.5;b\n"
GERMAN = ENGLISH.replace(".", ",")


@pytest.fixture
def trained(tmp_path):
    """Store a model whose prediction is one feature, and return its `predict`."""

    def train(text, label="y", old=False):
        (path := tmp_path / "old.csv").write_text(text)
        table = table_files.read(path, label, floats=True, codes=[label])
        encoder = features.contents([table], label).origin.encoder
        names = encoder.feature_names
        n = len(names)
        split = _predictor.Split(np.zeros(n), np.ones(n), np.arange(2), np.zeros(0))
        kernels = dict(zip(names, np.eye(n)[:, None, :, None], strict=True))
        layers = {name: [[w, np.zeros((1, 1))]] for name, w in kernels.items()}
        fitted = _predictor.Fitted(encoder, [], 1, [split], layers)
        (file := tmp_path / "models.npz").write_bytes(_predictor.dumps({"": fitted}))
        if old:
            with np.load(file) as members:
                arrays = dict(members)
            about = json.loads(arrays.pop("about").tobytes()) | {"format": 1}
            del about["experiments"][""]["encoder"][5:]
            np.savez(file, about=bytearray(json.dumps(about).encode()), **arrays)

        def predict(rows, feature=None):
            if isinstance(rows, str):
                (tmp_path / "new.csv").write_bytes(rows.encode())
                rows = tmp_path / "new.csv"
            return dbo.bench.Predictor.load(tmp_path, feature).predict(rows).tolist()

        return predict

    return train


def spelled(columns, marks, form):
    def cell(name, value):
        if name.startswith("day"):
            return f"{np.datetime64(int(value), 'D').item():{form}}"
        text = f"{value:,.{dict(count=0, ratio=3, price=2)[name]}f}"
        return text.translate({ord("."): marks[0], ord(","): marks[1:]})

    cells = {name: [cell(name, v) for v in values] for name, values in columns.items()}
    frame = pd.DataFrame(cells)
    return frame.assign(y=frame.index % 2).to_csv(sep=";", index=False)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_training_in_one_spelling_and_predicting_in_another(trained, seed):
    rng = np.random.default_rng(seed)
    marks = ".", ",", ".,", ",.", ".'", ", "
    forms = "%d/%m/%Y", "%m/%d/%Y", "%d-%m-%Y", "%m-%d-%Y", "%d.%m.%Y", "%Y-%m-%d"

    def draw(rows):
        """Only `price` and `day` show how they are spelled."""
        return {
            "count": rng.integers(1001, 9999, rows),
            "ratio": rng.integers(1001, 9999, rows) / 1000,
            "price": rng.integers(1, 10**6, rows) / 100,
            "day": 19723 + rng.integers(13, 28, rows),
            "day2": 19723 + rng.integers(1, 12, rows),
        }

    old, usual = draw(6), (marks[seed % 6], rng.choice(forms))
    old["count"][0], old["ratio"][0], old["day2"][0] = 2_000_001, 0.125, 19750
    predict = trained(spelled(old, *usual))
    for other in zip(rng.permutation(marks), rng.permutation(forms), strict=True):
        new = draw(rng.integers(1, 4))
        for name, values in new.items():
            assert predict(spelled(new, *other), name) == pytest.approx(values)
    # Nothing in these rows shows a spelling.
    del old["price"], old["day"], new["price"], new["day"]
    predict = trained(spelled(old, *usual))
    for name, values in new.items():
        assert predict(spelled(new, *usual), name) == pytest.approx(values)


def test_an_ambiguous_number_follows_the_files(trained):
    for text, old in itertools.product((ENGLISH, GERMAN), (False, True)):
        assert trained(text, old=old)("area;rate\n2.400;2,5\n850;2") == [2400, 850]
        assert trained(text, old=old)("area;rate\n2,400;2.5") == [2400]
    assert trained(GERMAN)("area;rate\n1.073;2") == [1073]
    assert trained(GERMAN)("area;rate\n1;2,125", "rate") == [2.125]
    for old in False, True:
        assert trained(ENGLISH, old=old)("area;rate\n1;2.125", "rate") == [2.125]
    with pytest.raises(ValueError, match="line 2: column 'rate' holds '2,125'"):
        trained(GERMAN, old=True)("area;rate\n1;2,125")


@pytest.mark.parametrize(
    ("text", "old", "new"),
    [
        (ENGLISH, False, "area;rate\n1.073;2"),
        (GERMAN, True, "area;rate\n1.073;2"),
        (ENGLISH.replace(".5", ""), False, "area;rate\n1.073;2"),
        (ENGLISH.replace("850", "8.5"), False, "area;rate;tags\n1.073;2;1,2"),
    ],
)
def test_a_doubt_names_the_cell(trained, text, old, new):
    with pytest.warns(UserWarning, match="line 2: column 'area' holds '1.073'"):
        assert trained(text, old=old)(new) == pytest.approx([1.073])


def test_a_model_without_spellings_reads_an_english_file_after_a_german_one(trained):
    rows = "3,754;2,5;a\n1,125;3,5;b\n" * 6
    predict = trained(f"a;rate;y\n{rows}2,5;1;a", old=True)
    assert predict("a,rate\n3.125,2.5") == [3.125]
    with pytest.warns(UserWarning, match="column 'a' holds '3.125'"):
        assert predict("a,rate\n3.125,2") == [3.125]


def test_a_refusal_names_the_first_odd_cell(trained):
    predict = trained("day;y\n" + "31/01/2024;a\n01/02/2024;b\n" * 2)
    for new, cell in {
        "day\n30/01/2024\nsoon\n31/01/2024": "line 3.*soon",
        "day\n12:30": "line 2.*12:30",
        "day\n02-03-2024": "line 2.*day or month",
    }.items():
        with pytest.raises(ValueError, match=cell):
            predict(new)


def test_training_and_test_tables_use_the_marks_of_their_other_columns(tmp_path):
    train, test = tmp_path / "a.csv", tmp_path / "b.csv"
    train.write_text("area;y\n1.073;900,5\n2.400;800,5\n1.500;700,5\n")
    test.write_text("area;y\n3.000;1.200\n")
    found = dbo.data.read(train, label="y", test=test)
    assert found.train.inputs[:, 0].tolist() == [1073, 2400, 1500]
    assert (found.test.inputs.item(), found.test.labels.item()) == (3000, 1200)
    assert "line 2: column 'area'" in found.notes[0]


@pytest.mark.parametrize(
    ("new", "wanted"),
    [
        ("area,rate\n1,2\n,\n\n3,4\n,\n\n", [1, 1375, 3, 1375]),
        ("area\trate\r\n\t\r\n1\t2\r\n", [1375, 1]),
        (",area,rate\n0,1,2\n,,\n,\n3,3,4", [1, 1375, 1375, 3]),
        ('area,rate\n"",""', [1375]),
    ],
)
def test_each_row_gets_a_prediction(trained, new, wanted):
    with pytest.warns(UserWarning, match="'area' has . missing"):
        assert trained(ENGLISH)(new) == wanted


@pytest.mark.filterwarnings("ignore:In .* missing")
def test_empty_rows_of_one_column_and_without_a_header(trained):
    predict = trained("x;y\n1;a\n2;b\n3;a\n2;b")
    assert predict('x\n5\n\n7\n""\n\n') == [5, 2, 7, 2]
    predict = trained(ENGLISH.partition("\n")[2], "3")
    assert predict(";\n5;2.5\n;\n7;2.5\n") == [1375, 5, 1375, 7]
    assert predict(pd.DataFrame([[5, 2.5], [None, None]])) == [5, 1375]


def test_data_frames(trained):
    rows = "1,5;2;13.01.1970;True;a\n2,5;3+;14.01.1970;False;b\n"
    predict = trained("x;rooms;day;old;y\n" + rows * 2)
    frame = pd.DataFrame(
        {
            "X": [1.125, 2.375],
            "rooms": [2.0, "3+"],
            "day": pd.to_datetime(["1970-01-02", "1970-01-03"]),
            "old": pd.Categorical([True, False]),
            7: [[1], {}],
        },
        index=[9, 4],
    )
    wanted = {"x": [1.125, 2.375], "rooms=2": [1, 0], "day": [1, 2], "old=True": [1, 0]}
    for each in frame, frame.assign(X=frame.X.map(decimal.Decimal)):
        assert {name: predict(each, name) for name in wanted} == wanted
    assert predict("x;rooms;day;old\n1;2.0;1970-01-02;true", "rooms=2") == [1]
    for wrong, words in (
        (frame.assign(X=[1, "many"]), "position 1: column 'X' holds 'many'"),
        (frame.drop(columns="day"), "lacks the columns 'day'"),
        (frame[["X", "X"]], "several columns"),
        (frame.to_numpy(), "a path or a data frame, got ndarray"),
    ):
        with pytest.raises(ValueError, match=words):
            predict(wrong)


@pytest.mark.parametrize("delimiter", "\t ,")
def test_the_row_names_of_r_are_named_as_the_cause(trained, delimiter):
    text = '"x";"y"\n' + "".join(f'"{k}";{k}.5;"{"ab"[k % 2]}"\n' for k in range(6))
    with pytest.raises(ValueError, match=r"row\.names = FALSE"):
        trained(text.replace(";", delimiter))


def test_objectives_of_shards_score_a_plain_test_set():
    def loss(x, y, batch):
        return batch.mean((batch.data["a"] * y - batch.data["b"]) ** 2)

    def score(test):
        task = dbo.tasks.from_problem(dbo.Problem(loss, loss), 1.0, 0.0, data, test)
        return task.score(1.0, 0.0, task.batch, task.test)["test_loss"]

    rows = [{"a": np.ones(n), "b": np.full(n, 2.0)} for n in (3, 5)]
    data = dbo.shards(rows, rows, by_size=True)
    assert score(rows[1]) == score(dbo.Shard(rows[1], np.ones(5))) == 4
    with pytest.raises(ValueError, match="`test` needs the same number of samples"):
        score(rows[0] | {"b": np.ones(1)})
