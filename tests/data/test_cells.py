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
