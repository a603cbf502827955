"""Image folders as data sets ship them."""

import shutil
import zlib

import numpy as np
import pytest
from PIL import Image

from dbojax import data

NOISE = np.random.default_rng(0).random((2, 4, 4, 3))


def folder(root, *directories):
    """Give each directory an image whose pixels are its number."""
    for number, directory in enumerate(directories):
        (root / directory).mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2), number).save(root / directory / "0.png")
    return root


def numbers(dataset):
    return dataset and dataset.inputs[:, 0, 0, 0].tolist()


@pytest.mark.parametrize(
    ("directories", "test", "note"),
    [
        ("train/a train/b validation/a validation/b", [2, 3], ""),
        ("x/Training_set/a x/Training_set/b x/test_set/b", [2], ""),
        ("s_train/s_train/a s_train/s_train/b s_test/s_test/a pred", [2], "in pred"),
        ("a/train b/train a/test", [2], ""),
        ("a b test/a", [2], ""),
        ("train/a/images train/b/images val/images", None, "in val/images"),
        ("train/a train/b test", None, "1 images without a part or a class, in test"),
        ("train/a train/b test/unknown val/b", [3], "in test/unknown"),
        ("a b test", None, "in test"),
        ("train/a train/b test/a val/a", [2], "for validation"),
    ],
)
def test_parts_are_no_classes(tmp_path, directories, test, note):
    found = data.read(folder(tmp_path, *directories.split()))
    assert (found.classes, numbers(found.train)) == (["a", "b"], [0, 1])
    assert numbers(found.test) == test
    assert note in " ".join(found.notes) if note else not found.notes


@pytest.mark.parametrize("names", ["car train", "control test", "images text"])
def test_classes_may_be_named_like_parts(tmp_path, names):
    assert data.read(folder(tmp_path, *names.split())).classes == names.split()


def test_images_without_classes_are_refused(tmp_path):
    with pytest.raises(ValueError, match="no directories of classes"):
        data.read(folder(tmp_path, "train", "test"))


def test_links_are_followed_and_skipped_files_are_named(tmp_path):
    root = folder(tmp_path, "set/a", "elsewhere") / "set"
    (root / "b").symlink_to(tmp_path / "elsewhere")
    (root / "a/cycle").symlink_to(root)
    (root / "a/1.png").symlink_to("0.png")
    frame = Image.new("L", (2, 2))
    frame.save(root / "a/2.jfif", "JPEG")
    frame.save(root / "a/3.tif", save_all=True, append_images=[frame])
    (root / "a/4.heic").touch()
    with pytest.warns(UserWarning, match=r"1 \.heic, e\.g\. a/4.*first frame of a/3"):
        assert np.bincount(data.load(root)[0].labels).tolist() == [4, 1]
    archive = shutil.make_archive(tmp_path / "set", "tar", tmp_path, ".")
    assert len(data.read(archive).train.labels) == 5
    (root / "a/5.png").symlink_to("gone.png")
    with pytest.raises(ValueError, match=r"5\.png is a broken link"):
        data.load(root)


def loaded(root, arrays, suffix="png", save=None):
    for label, array in zip("ab", arrays, strict=True):
        (file := root / label / f"0.{suffix}").parent.mkdir()
        save(array, file) if save else Image.fromarray(array).save(file)
    return data.load(root)[0].inputs.squeeze()


@pytest.mark.parametrize(
    ("largest", "dtype", "suffix"),
    [(250, "u2", "png"), (4095, "u2", "tif"), (1e6, "i4", "tif"), (-3, "f4", "tif")],
)
def test_deep_images_keep_their_values(tmp_path, largest, dtype, suffix):
    arrays = (largest * NOISE[..., 0]).astype(dtype)
    np.testing.assert_array_equal(loaded(tmp_path, arrays, suffix), arrays)
    assert data.load(tmp_path, side=2)[0].inputs.std() > 0


def test_bright_16_bit_images_have_8_bits(tmp_path):
    arrays = (65535 * NOISE[..., 0]).astype("u2")
    np.testing.assert_array_equal(loaded(tmp_path, arrays), arrays >> 8)


def test_mixed_depths_share_a_scale(tmp_path):
    arrays = np.full((2, 2), 51, "u1"), np.full((2, 2), 0.2, "f4")
    np.testing.assert_allclose(loaded(tmp_path, arrays, "tif"), 51, 1e-6)


def test_16_bit_colors_keep_their_low_bytes(tmp_path):
    def save(array, file):  # Pillow cannot
        header = (4).to_bytes(4) * 2 + bytes([16, 2, 0, 0, 0])
        rows = zlib.compress(b"".join(b"\0" + row.tobytes() for row in array))
        chunks = (
            (len(c) - 4).to_bytes(4) + c + zlib.crc32(c).to_bytes(4)
            for c in (b"IHDR" + header, b"IDAT" + rows, b"IEND")
        )
        file.write_bytes(b"\x89PNG\r\n\x1a\n" + b"".join(chunks))

    arrays = (1000 * NOISE).astype(">u2")
    np.testing.assert_array_equal(loaded(tmp_path, arrays, save=save), arrays)


@pytest.mark.parametrize(("ink", "channels"), [(0, 4), (0, 2), (255, 4)])
def test_drawings_on_transparency_stay_visible(tmp_path, ink, channels):
    drawn = NOISE[..., 0] > 0.5
    arrays = np.full((*drawn.shape, channels), ink, "u1")
    arrays[..., -1] = 255 * drawn
    found = loaded(tmp_path, arrays).reshape(*drawn.shape, -1)[..., 0]
    np.testing.assert_array_equal(found, np.where(drawn, ink, 255 - ink))


@pytest.mark.parametrize("order", [(0, 1, 2, 3), (0, 3, 1, 2), None])
def test_side_resizes_arrays(tmp_path, order):
    def arranged(images):
        return images.transpose(order) if order else images[..., 0]

    np.savez(tmp_path / "a.npz", x=arranged(NOISE.repeat(2, 1).repeat(2, 2)), y=[0, 1])
    found = data.load(tmp_path / "a.npz", side=4)[0].inputs
    np.testing.assert_allclose(found, arranged(NOISE), 1e-6)


def test_side_without_images_is_reported(tmp_path):
    (tmp_path / "a.svm").write_text("0 1:1\n1 1:2\n")
    with pytest.warns(UserWarning, match="`side` has no effect"):
        data.load(tmp_path / "a.svm", side=4)


@pytest.mark.parametrize("form", ["{site}/{part}/{kind}", "all/{part}/{site}/{kind}"])
def test_a_directory_for_each_client(tmp_path, form):
    places = ["s1 train a", "s1 train b", "s2 train b", "s2 test a"]
    keys = "site", "part", "kind"
    names = (form.format(**dict(zip(keys, p.split(), strict=True))) for p in places)
    found = data.read(folder(tmp_path, *names), clients="directory")
    assert (found.classes, found.train.labels.tolist()) == (["a", "b"], [0, 1, 1])
    assert [*found.clients, *found.test_clients] == ["s1", "s1", "s2", "s2"]
