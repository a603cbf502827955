"""Users' own files give the clean result, or a message that names the cause."""

import gzip
import io
import shutil

import numpy as np
import pandas as pd
import pytest
from PIL import Image

from dbojax import data

CLEAN = "size,color,kind\n1.5,red,é\n-2,blue,b\n0.25,red,b\n4,blue,é\n"
FEATURES = [[0, 1, 1.5], [1, 0, -2], [0, 1, 0.25], [1, 0, 4]]  # blue, red, size
FRAME = pd.read_csv(io.StringIO(CLEAN))
FORMS = {
    "clean": CLEAN.encode(),
    "Excel in Europe": CLEAN.replace(",", ";").replace(".", ",").encode("utf-8-sig"),
    "Unicode text": CLEAN.replace(",", "\t").replace("\n", "\r\n").encode("utf-16"),
    "title and blank rows": f"sep=,\nSales, 2024\n,,\n{CLEAN},,\n\n".encode(),
    "spaces and capitals": CLEAN.replace(",", " , ").replace("kind", "Kind").encode(),
    "empty last column": CLEAN.replace("\n", ",\n").encode(),
    "two accents": CLEAN.replace("é", "e\u0301", 1).encode(),
    "repeated header": CLEAN.replace("\n4", "\nsize,color,kind\n4").encode(),
    "other order": FRAME[["kind", "color", "size"]].to_csv(index=False).encode(),
    "quotes after spaces": CLEAN.replace("red", ' "red"').encode(),
    "ragged ends": CLEAN.replace("b\n", "b,,\n# checked\n", 1).encode(),
    "aligned by spaces": CLEAN.replace(",", "   ").encode(),
    "index of pandas": FRAME.to_csv().encode(),
}
FAULTS = {
    "stray quote in line 3": CLEAN.replace("blue", '"blue', 1),
    "stray quote in line 2": CLEAN.replace("red", '"red'),
    "line 3: column 'size' holds 'inf'": CLEAN.replace("-2", "inf"),
    "day or month may come first": "on,kind\n" + "1/2/2020,a\n3/4/2020,b\n" * 2,
    "(?s)'a' holds.*'b' holds": "a,b,kind\n1,5%,a\n2,6%,a\nx,7%,b\n3,8%,b",
    "line 5: column 'size' holds '4 kg'": CLEAN.replace("4", "4 kg"),
    "decimals or thousands": 'size,kind\n"1,250",a\n2,a\n3,b\n4,b\n',
    "'2.051', whose '.' may mark": "size;kind\n2.051;a\n747;a\n3;b\n4;b\n",
    "'Red', and other rows hold 'red'": CLEAN + "1,Red,b\n",
    "line 6: column 'kind' holds 'Total'": CLEAN + "3.75,red,Total\n",
    "line 6 has 1 cells": CLEAN + "Source: our survey\n",
    "no column 'kind'.*'class'": CLEAN.replace("kind", "class"),
    "several columns named": CLEAN.replace("color", "size"),
    "no column of numbers.*'name'": "name,kind\nann,a\nbob,a\ncy,b\ndi,b\n",
}


@pytest.mark.parametrize("form", [*FORMS, "parquet", "gzip"])
def test_a_table_as_people_save_it(tmp_path, form):
    path = tmp_path / {"parquet": "t.parquet", "gzip": "t.csv.gz"}.get(form, "t.csv")
    if form == "parquet":
        FRAME.set_axis([7, 3, 5, 1]).to_parquet(path)
    else:
        path.write_bytes(FORMS.get(form) or gzip.compress(CLEAN.encode()))
    encoding = "utf-16" if form == "Unicode text" else None
    train, _ = data.load(path, label="kind", encoding=encoding)
    assert (train.inputs.tolist(), train.labels.tolist()) == (FEATURES, [1, 0, 0, 1])


@pytest.mark.parametrize("words", FAULTS)
def test_a_faulty_table_is_refused_with_the_cause(tmp_path, words):
    (tmp_path / "t.csv").write_text(FAULTS[words], "utf-8")
    with pytest.raises(ValueError, match=words):
        data.load(tmp_path / "t.csv", label="kind")


def test_text_becomes_sparse_rows_of_unit_length(tmp_path):
    rows = [
        f'{i},"the cat, the {word} and me",{i % 2}' for i, word in enumerate("abcd")
    ]
    (tmp_path / "t.csv").write_text("\n".join(["id,text,y", *rows]))
    train, _ = data.load(tmp_path / "t.csv", label="y", ignore=["id"])
    assert train.inputs.shape == (4, 4)  # and, cat, me, the
    np.testing.assert_allclose((train.inputs**2).sum(1), 1, rtol=1e-6)


def idx(array):
    lengths = b"".join(length.to_bytes(4, "big") for length in array.shape)
    return bytes([0, 0, 8, array.ndim]) + lengths + array.tobytes()


def test_images_come_back_from_idx_npz_directories_and_archives(tmp_path):
    images = np.random.default_rng(0).integers(256, size=(10, 3, 2), dtype=np.uint8)
    labels = np.array([0, 0, 1, 1, 2, 2, 1, 1, 2, 2], np.uint8)
    parts = {"train": slice(6), "test": slice(6, 10)}  # the test data lack a class
    (tmp_path / "idx").mkdir()
    arrays = {}
    for part, rows in parts.items():
        (tmp_path / f"idx/{part}-images-idx3-ubyte").write_bytes(idx(images[rows]))
        packed = gzip.compress(idx(labels[rows]))
        (tmp_path / f"idx/{part}-labels-idx1-ubyte.gz").write_bytes(packed)
        arrays |= {f"X_{part}": images[rows], f"y_{part}": labels[rows, None]}
        for i in range(10)[rows]:
            directory = tmp_path / "png" / part / f"class {labels[i]}"
            directory.mkdir(parents=True, exist_ok=True)
            Image.fromarray(images[i]).save(directory / f"{i}.PNG")
            (directory / f"._{i}.PNG").write_bytes(b"of macOS")
    np.savez(tmp_path / "a.npz", **arrays)
    for kind in ("zip", "gztar"):
        shutil.make_archive(tmp_path / "png", kind, tmp_path, "png")
    for name in ("idx", "a.npz", "png", "png.zip", "png.tar.gz"):
        for dataset, rows in zip(
            data.load(tmp_path / name), parts.values(), strict=True
        ):
            np.testing.assert_array_equal(dataset.inputs.squeeze(), images[rows])
            np.testing.assert_array_equal(dataset.labels, labels[rows])
    Image.new("RGB", (9, 9)).save(tmp_path / "png/train/class 0/large.jpg")
    with pytest.raises(ValueError, match=r"must have one size.*large\.jpg"):
        data.load(tmp_path / "png")
    assert data.load(tmp_path / "png", side=4)[0].inputs.shape == (7, 4, 4, 3)
    (tmp_path / "idx/train-images-idx3-ubyte").write_bytes(idx(images)[:-1])
    with pytest.raises(ValueError, match="not a complete IDX file"):
        data.load(tmp_path / "idx")


def test_sizes_past_the_limits_are_refused_at_once(tmp_path):
    (tmp_path / "wide.txt").write_text("1 1:1 2000000000:1\n")
    with pytest.raises(ValueError, match="has 2000000000 columns; the limit"):
        data.load(tmp_path / "wide.txt")
    header = bytes([0, 0, 8, 3]) + b"".join(n.to_bytes(4) for n in (10**7, 28, 28))
    for name in ("images-idx3", "labels-idx1"):
        (tmp_path / f"train-{name}-ubyte").write_bytes(header)
    with pytest.raises(ValueError, match=r"\(10000000, 28, 28\); the limit"):
        data.load(tmp_path)
