"""Encodings, dates, durations, short texts and damaged archives."""

import dataclasses
import io
import tarfile
import zipfile

import numpy as np
import pandas as pd
import pytest
from PIL import Image

from dbojax import bench, data
from dbojax.bench._predictor import Split
from dbojax.data._source import origin_of

DAYS = pd.date_range("2023-01-13", periods=24, freq="17D", unit="us")


def read(tmp_path, cells, name="t.csv", **options):
    table = pd.DataFrame({"x": cells, "y": np.arange(len(cells)) % 2})
    (table.to_csv if name == "t.csv" else table.to_parquet)(
        tmp_path / name, index=False
    )
    return data.read(tmp_path / name, label="y", **options)


def summing(source):
    """Return a model that predicts the sum of the features."""
    split = Split(np.zeros(1), np.ones(1), np.arange(2), np.zeros(0))
    layers = [np.ones((len(source.feature_names), 1)), np.zeros(1)]
    return bench.Predictor([], origin_of(source).encoder, split, layers)


@pytest.mark.parametrize(
    ("encoding", "name", "line"),
    [
        ("cp1250", "żółty", 3),
        ("cp1252", "grün", 3),
        ("mac_roman", "grün", 3),
        ("utf-16", "żółty", 1),
    ],
)
def test_an_encoding_is_named_and_never_guessed(tmp_path, encoding, name, line):
    for start, file in enumerate(["a.csv", "b.csv", "test.csv"]):
        text = f"kg,color\r{start}.5,blue\r{start}.25,{name}\r"
        (tmp_path / file).write_bytes(
            (text + f"1{start},blue\r2{start},{name}").encode(encoding)
        )
    message = f"a.csv is not UTF-8: line {line} .*`encoding="
    for path, options in (
        (tmp_path / "a.csv", {"test": tmp_path / "test.csv"}),
        (tmp_path, {"clients": "directory"}),
    ):
        with pytest.raises(ValueError, match=message):
            data.read(path, label="color", **options)
        found = data.read(path, label="color", encoding=encoding, **options)
        assert found.classes == ["blue", name]
    with pytest.raises(ValueError, match=message):
        summing(found).predict(tmp_path / "a.csv")
    assert summing(found).predict(tmp_path / "a.csv", encoding=encoding)[0] == 0.5
    with pytest.raises(ValueError, match="`encoding` is unknown"):
        data.load(tmp_path / "a.csv", label="color", encoding="polish")


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le", "iso2022_jp_2"])
def test_an_encoding_spares_the_tables_in_utf_8(tmp_path, encoding):
    names = ["bösartig", "gut"] if encoding == "cp1252" else ["gut", "良性"]
    for start, own in enumerate([encoding, "utf-8", "utf-8-sig"]):
        table = pd.DataFrame({"x": 4 * start + np.arange(4), "y": names * 2})
        (tmp_path / f"{start}.csv").write_text(table.to_csv(index=False), own)
    found = data.read(tmp_path, label="y", clients="directory", encoding=encoding)
    assert found.classes == names
    with pytest.raises(ValueError, match="`encoding` is unknown"):
        data.load(tmp_path / "1.csv", label="y", encoding="polish")


@pytest.mark.parametrize("encoding", [None, "mac_roman"])
@pytest.mark.parametrize("name", ["t.csv.zip", "t.xlsx", "t.xls"])
def test_an_archive_or_a_workbook_is_named_as_such(tmp_path, name, encoding):
    pd.DataFrame({"y": [0, 1]}).to_csv(tmp_path / name, compression="zip")
    if name == "t.xls":
        (tmp_path / name).write_bytes(bytes.fromhex("d0cf11e0a1b11ae10000"))
    with pytest.raises(ValueError, match=f"{name} is a ZIP archive or a workbook"):
        data.load(tmp_path / name, label="y", encoding=encoding)


@pytest.mark.parametrize(
    "spell",
    [
        lambda day: f"{day:%A, %B} {day.day}, {day.year}",
        lambda day: f"{day:%a %d %b %Y %H:%M}",
        lambda day: f"{day:%d %b %Y}".replace("Sep", "Sept"),
        lambda day: f"{day:%b. %d, %Y}".replace("Sep", "Sept"),
        lambda day: f"{day.day}. {day:%B %Y}",
        lambda day: f"{day:%B} {day.day}th, {day.year}",
        lambda day: f"{day:%Y-%m-%dT%H:%M:%S}.000000001",
    ],
)
def test_long_dates_are_dates(tmp_path, spell):
    found = read(tmp_path, list(map(spell, DAYS)))
    assert found.train.inputs[:, 0].tolist() == list(range(19370, 19778, 17))


@pytest.mark.parametrize("name", ["t.csv", "t.parquet"])
def test_a_date_may_lie_in_the_year_9999(tmp_path, name):
    found = read(tmp_path, DAYS[:3].insert(1, pd.Timestamp("9999-12-31")), name)
    assert found.train.inputs[:, 0].tolist() == [19370, 2932896, 19387, 19404]


@pytest.mark.parametrize("unit", ["s", "us", "ns"])
def test_durations_are_days(tmp_path, unit):
    stays = pd.to_timedelta([12, 24, None, 48], unit="h").as_unit(unit)
    found = read(tmp_path, stays, "t.parquet")
    assert found.train.inputs[:, 0].tolist() == [0.5, 1, 1, 2]
    model, new = summing(found), pd.DataFrame({"x": stays[:2].as_unit("ms")})
    assert model.predict(new).tolist() == [0.5, 1]
    with pytest.raises(ValueError, match=r"unit of the durations \['x'\]"):
        dataclasses.replace(model, _format=2).predict(new)


@pytest.mark.parametrize("hours", [[20, -1, 300, 0.0001], [24, 48, -72, 0]])
def test_durations_in_csv_are_days_as_in_parquet(tmp_path, hours):
    stays, days = pd.to_timedelta([*hours, None, None], unit="h"), np.divide(hours, 24)
    expected = [*days, np.median(days), np.median(days)]
    np.testing.assert_allclose(read(tmp_path, stays).train.inputs[:, 0], expected)
    model = summing(read(tmp_path, stays[:4], "b.parquet"))
    with pytest.warns(UserWarning, match="2 missing"):
        np.testing.assert_allclose(model.predict(tmp_path / "t.csv"), expected)
    with pytest.raises(ValueError, match="unit of the durations"):
        dataclasses.replace(model, _format=2).predict(tmp_path / "t.csv")
    read(tmp_path, stays[::-1][2:] * 2, "b.parquet")
    found = data.read(tmp_path, label="y", clients="directory")
    np.testing.assert_allclose(found.train.inputs[:8, 0], [*2 * days[::-1], *days])


def test_days_among_other_words_stay_categories(tmp_path):
    for name, cells in {"a": ["3 days", "5 days"], "b": ["3 days", "1 week"]}.items():
        table = pd.DataFrame({"x": cells * 3, "y": [*"aaabbb"]})
        table.to_csv(tmp_path / f"{name}.csv", index=False)
    found = data.read(tmp_path, label="y", clients="directory")
    assert found.feature_names == ["x=1 week", "x=3 days", "x=5 days"]


def test_intervals_of_pandas_are_categories(tmp_path):
    groups = pd.cut(np.arange(12.0), 3)
    new = pd.DataFrame({"x": groups, "unused": groups})
    assert summing(read(tmp_path, groups)).predict(new).tolist() == [1] * 12
    new = new.assign(x=np.arange(12.0))
    assert summing(read(tmp_path, new.x)).predict(new).tolist() == list(range(12))


def test_short_phrases_are_texts_and_names_are_not(tmp_path):
    pairs = [(a, b) for a in ("good", "bad", "slow") for b in ("food", "staff", "room")]
    found = read(tmp_path, [f"{a} {b}" for a, b in pairs])
    assert found.roles["x"] == "text, as tf-idf of 6 words"
    with pytest.raises(ValueError, match=r"'x' \(identifier\)"):
        read(tmp_path, [f"{a} {b}".title() for a, b in pairs])


def test_a_tar_that_broke_off_is_refused_wherever_the_cut_falls(tmp_path):
    with tarfile.open(file := tmp_path / "a.tar", "w") as archive:
        for i in range(6):
            Image.new("L", (8, 8), i).save(png := io.BytesIO(), "png")
            member = tarfile.TarInfo(f"{'abc'[i // 2]}/{i}.png")
            member.size = png.tell()
            archive.addfile(member, io.BytesIO(png.getvalue()))
    assert data.read(file).classes == ["a", "b", "c"]
    whole = file.read_bytes()
    for end in range(256, 6 * 1024 + 1, 256):
        file.write_bytes(whole[:end])
        with pytest.raises(ValueError, match=r"a\.tar is damaged or incomplete"):
            data.read(file)


@pytest.mark.parametrize("name", ["a.npz", "a.zip"])
def test_a_damaged_archive_is_named(tmp_path, name):
    with zipfile.ZipFile(file := tmp_path / name, "w", zipfile.ZIP_DEFLATED) as archive:
        for member in ("x.npy", "y.npy") if "npz" in name else ("a/1.png",):
            archive.writestr(member, bytes(1000))
        start = 30 + len(archive.namelist()[0])
    content = file.read_bytes()
    file.write_bytes(content[:start] + b"\xff" + content[start + 1 :])
    with pytest.raises(ValueError, match=f"{name} is damaged"):
        data.read(file)
