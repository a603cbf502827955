"""The suite draws its sets from published files, here those of a local server."""

import gzip
import json
import shutil
import struct
import tarfile

import numpy as np
import pandas as pd
import pytest

from benchmarks.suite import sets
from dbojax.data import catalog
from dbojax.data.downloads import Remote
from tests.data.test_downloads import server  # noqa: F401


@pytest.fixture
def published(server, monkeypatch, tmp_path):  # noqa: F811
    """The files of the server that stands in for all publishers."""
    sources = {k: Remote(server.url + v.name) for k, v in sets.SOURCES.items()}
    monkeypatch.setattr(sets, "SOURCES", sources)
    monkeypatch.setitem(catalog._IDX_SETS, "fashion_mnist", (server.url, *[None] * 4))
    monkeypatch.setattr(catalog, "_DEBIAN_FASHION", tmp_path / "absent")
    monkeypatch.setattr(sets, "ROWS", 4)
    return server.files


def test_images_are_pooled_and_balanced_within_the_publishers_parts(published):
    def idx(array):
        head = struct.pack(f">HBB{array.ndim}I", 0, 8, array.ndim, *array.shape)
        return gzip.compress(head + array.astype(np.uint8).tobytes())

    labels, ramp = np.array([0] * 7 + [1] * 2), np.tile(np.arange(28), (28, 1))
    for part, first in ("train", 0), ("t10k", 100):
        images = np.stack([ramp + first + row for row in range(9)])
        published[f"{part}-images-idx3-ubyte.gz"] = idx(images)
        published[f"{part}-labels-idx1-ubyte.gz"] = idx(labels)
    with np.load(sets.fields("fashion")["data"]) as drawn:
        for part, first in ("train", 0), ("test", 100):
            offsets = drawn[f"x_{part}"] - np.tile(np.arange(0.5, 28, 2), 14) - first
            assert not np.ptp(offsets, axis=1).any()
            rows = np.unique(offsets).astype(int)
            assert [*labels[rows]] == [*drawn[f"y_{part}"]] == [0, 0, 1, 1]


def test_queries_get_their_domains_and_the_frequent_training_words(
    published, monkeypatch
):
    monkeypatch.setattr(sets, "WORDS", 2)
    domains = {"travel": ["fly", "sail"], "banking": ["pay"]}
    train = [["trip", "fly"], ["trip boat", "sail"], *[["bill", "pay"]] * 3]
    test = [["trip new new", "fly"], ["new boat", "pay"]] * 2
    published["domains.json"] = json.dumps(domains).encode()
    with pytest.raises(FileNotFoundError, match=r"Could not download data_full\.json"):
        sets.fields("clinc")
    published["data_full.json"] = json.dumps({"train": train, "test": test}).encode()
    with np.load(sets.fields("clinc")["data"]) as drawn:
        assert [*drawn["y_train"]] == [*drawn["y_test"]] == [0, 0, 1, 1]
        assert drawn["x_train"].tolist() == [[1, 0], [1, 0], [0, 1], [0, 1]]
        assert drawn["x_test"].tolist() == [[0, 0], [0, 0], [0, 1], [0, 1]]


def test_a_table_has_the_same_disjoint_rows_in_every_draw(published, tmp_path):
    rdata = pytest.importorskip("rdata")
    table = pd.DataFrame({"lettr": pd.Categorical([*"AB"] * 20), "row": range(40)})
    rdata.write_rda(file := tmp_path / "table.rda", {"LetterRecognition": table})
    with tarfile.open(package := tmp_path / "package", "w:gz") as archive:
        archive.add(file, "mlbench/data/LetterRecognition.rda")
    published[sets.SOURCES["mlbench"].name] = package.read_bytes()

    def drawn():
        fields = sets.fields("letter")
        return pd.concat([pd.read_csv(fields[part]) for part in ("data", "test")])

    rows = drawn()
    assert len(rows) == rows.row.nunique() == 8 < rows.row.max()
    assert [*rows.label] == [*table.lettr[rows.row]]
    shutil.rmtree(tmp_path / "cache")
    assert drawn().equals(rows)
