"""A column's features depend on no other column, and codes keep their spelling."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet
import pytest

from dbojax import data


@pytest.fixture
def read(tmp_path):
    def read(columns, **options):
        pd.DataFrame(columns).to_csv(tmp_path / "t.csv", index=False)
        return data.read(tmp_path / "t.csv", label="y", **options)

    return read


def scaled(source, centered=True):
    inputs = data.distribute(source.train, 2, centered=centered).test.inputs
    inputs = inputs.todense() if isinstance(inputs, data.SparseRows) else inputs
    return dict(zip(source.feature_names, np.asarray(inputs).T, strict=True))


@pytest.mark.parametrize("seed", range(3))
def test_features_do_not_depend_on_units_or_other_columns(read, seed):
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"a": rng.normal(5, 2, 60), "b": rng.poisson(0.7, 60)})
    table = table.assign(c=rng.choice(["u", "v"], 60), d=rng.choice(["p", "q"], 60))
    table["y"] = np.arange(60) % 2
    wanted = scaled(read(table))
    for changed in (
        table.assign(d=table.d + " was seen in the past"),
        table[table.columns[::-1]],
        table.assign(a=1.8 * table.a - 32, b=table.b + 2000),
        table.assign(text=[f"this is note number {i}" for i in range(60)]),
    ):
        found = scaled(read(changed))
        for name in "a", "b", "c=u", "c=v":
            np.testing.assert_allclose(found[name], wanted[name], atol=1e-6)


def test_many_categories_do_not_flatten_years(read):
    i = np.arange(480)
    source = read({"year": 2000 + i % 16, "t": [f"t{k}" for k in i % 120], "y": i % 2})
    assert np.ptp(scaled(source, centered=False)["year"]) == pytest.approx(1)


@pytest.mark.parametrize("codes", [["1.1", "1.10"], ["01", "1"], ["EMEA", "NA"]])
def test_sites_and_classes_keep_their_spelling(read, codes):
    columns = {"x": range(8), "site": codes * 4, "y": codes * 4}
    source = read(columns, clients="column:site", label_type="class")
    assert (source.classes, list(source.clients)) == (codes, codes * 4)


def test_identifiers_short_years_and_lists(read):
    columns = {"x": ["25/12/68", "25/12/69"] * 2, "y": list("abab")}
    source = read(columns | {"phone": [f"555-123-456{i}" for i in range(4)]})
    assert source.roles["phone"] == "identifier"
    assert "'x' has two-digit years" in source.notes[-1]
    with pytest.raises(ValueError, match=r"'e' holds .* a list of numbers"):
        read(columns | {"e": [[0.25, -0.75, 0.15, i] for i in range(4)]})


def test_lists_of_integers_in_parquet_are_no_text(tmp_path):
    table = pa.table({"e": [[i, 7] for i in range(4)], "x": range(4), "y": [*"abab"]})
    pyarrow.parquet.write_table(table, path := tmp_path / "t.parquet")
    with pytest.raises(ValueError, match=r"'e' holds .* a list of numbers"):
        data.read(path, label="y")
    assert len(data.read(path, label="y", ignore=["e"])) == 7  # fields, as released


def test_a_trailing_delimiter_and_times_of_day(tmp_path):
    (path := tmp_path / "t.csv").write_text("x;y\n1,5;a\n30,25;b;\n2,5;a\n3,5;b\n")
    assert data.read(path, label="y").train.inputs[1, 0] == 30.25
    times = pa.array(np.arange(4) * 6 * 3600 * 10**6, pa.time64("us"))
    table = pa.table({"t": times, "y": list("abab")})
    pyarrow.parquet.write_table(table, path := tmp_path / "t.parquet")
    assert data.read(path, label="y").train.inputs[:, 0].tolist() == [
        0,
        0.25,
        0.5,
        0.75,
    ]
