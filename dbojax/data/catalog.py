"""Data sets by name: where they are published, and how they are read."""

import functools
import pickle
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from dbojax._helpers import _check
from dbojax.data import (
    _directories,
    datasets,
    downloads,
    features,
    formats,
    image_files,
    table_files,
)
from dbojax.data.downloads import Remote
from dbojax.data.formats import Labeled

# The training and test data. A copy that is not the canonical one has its own name.
Copy = tuple[str, list[Labeled]]

_IDX_FILES = [
    f"{part}-{kind}-ubyte.gz"
    for part in ("train", "t10k")
    for kind in ("images-idx3", "labels-idx1")
]
_IDX_SETS = {
    "mnist": (
        "https://ossci-datasets.s3.amazonaws.com/mnist/",
        "f68b3c2dcbeaaa9fbdd348bbdeb94873",
        "d53e105ee54ea40749a09fcbcd1e9432",
        "9fb629c4189551a2d022fa330f9573f3",
        "ec29112dd5afa0611ce80d1b7f02629c",
    ),
    "fashion_mnist": (
        "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com/",
        "8d4fb7e6c68d591d4c3dfef9ec88bf0d",
        "25c81989df183df01b3e8a0aad5dffbe",
        "bef4ecab320f06d8554ea6380940ec79",
        "bb300cfdad3c16e7a12a480ee83cd310",
    ),
}
_DEBIAN_FASHION = Path("/usr/share/datasets/fashion-mnist")  # dataset-fashion-mnist
_CIFAR10 = Remote(
    "https://www.cs.toronto.edu/~kriz/cifar-10-python.tar.gz",
    "c58f30108f718f92721af3b95e74349a",
)
_OMNIGLOT = "https://raw.githubusercontent.com/brendenlake/omniglot/master/python/"
_BACKGROUND = Remote(
    f"{_OMNIGLOT}images_background.zip", "68d2efa1b9178cc56df9314c21c6e718"
)
_EVALUATION = Remote(
    f"{_OMNIGLOT}images_evaluation.zip", "6b91aef0f799c5bb55b94e3f2daec811"
)
_NEWSGROUPS = Remote(  # scikit-learn's copy
    "https://ndownloader.figshare.com/files/5975967#20news-bydate.tar.gz",
    sha256="8f1b2514ca22a5ade8fbb9cfa5727df95fa587f4c87b786e15c759fa66d95610",
)
_LIBSVM = "https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/binary/"


def _digits() -> Copy:
    digits = datasets.digits()
    return "digits", [Labeled(digits.inputs.reshape(-1, 8, 8, 1), digits.labels)]


def _idx(name: str) -> Copy:
    address, *checksums = _IDX_SETS[name]
    remotes = list(
        map(Remote, (address + file for file in _IDX_FILES), checksums, strict=True)
    )
    paths = downloads.locate(name, remotes)
    return name, [formats.idx(*paths[:2]), formats.idx(*paths[2:])]


def _fashion_mnist() -> Copy:
    if _DEBIAN_FASHION.is_dir() and not downloads.local("fashion_mnist", *_IDX_FILES):
        return "fashion_mnist", formats.idx_directory(_DEBIAN_FASHION)
    return _idx("fashion_mnist")


def _cifar10() -> Copy:
    lossy = downloads.local("cifar10_jpeg", "cifar10-jpeg.tar.gz")
    if lossy and not downloads.local("cifar10", _CIFAR10.name):
        return "cifar10_jpeg", image_files.read(lossy)
    [path] = downloads.locate("cifar10", [_CIFAR10])
    # Unpickling runs code, so only the published bytes are read, wherever they lie.
    checksum = _check.require("pooch", "CIFAR-10").file_hash(str(path), "md5")
    _check.that(checksum == _CIFAR10.md5, f"{path} differs from {_CIFAR10.url}.")
    with _directories.files(path) as files:
        batches: dict[str, Any] = {
            file.name: pickle.loads(read(), encoding="latin1")
            for file, read in files.items()
            if "_batch" in file.name
        }

    def part(prefix: str) -> Labeled:
        own = [batches[name] for name in sorted(batches) if name.startswith(prefix)]
        rows, labels = (np.concatenate([b[k] for b in own]) for k in ("data", "labels"))
        return Labeled(rows.reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1), labels)

    return "cifar10", [part("data"), part("test")]


def _omniglot() -> Copy:
    files = (f"images_background_small{number}.zip" for number in (1, 2))
    small = [path for file in files if (path := downloads.local("omniglot", file))]
    if small and not downloads.local("omniglot", _BACKGROUND.name):
        return "omniglot_small", [_characters(small)]
    [path] = downloads.locate("omniglot", [_BACKGROUND])
    return "omniglot", image_files.read(path, side=28)


def _characters(archives: Sequence[Path]) -> Labeled:
    """Join Omniglot's small background sets, which have two alphabets in common."""
    images: dict[str, np.ndarray] = {}
    for archive in archives:
        [(inputs, labels)] = image_files.read(archive, side=28)
        for label in np.unique(labels):  # "archive/alphabet/character"
            images[label.partition("/")[2]] = inputs[labels == label]
    labels = np.repeat(list(images), list(map(len, images.values())))
    return Labeled(np.concatenate(list(images.values())), labels)


def _omniglot_evaluation() -> Copy:
    [path] = downloads.locate("omniglot", [_EVALUATION])
    return "omniglot_evaluation", image_files.read(path, side=28)


def newsgroups() -> tuple[str, list[tuple[Any, np.ndarray]]]:
    """Return the name of the copy, and its training and test posts with labels."""
    parts = "train", "test"
    paths = [downloads.local("20newsgroups", f"{p}.tsv", f"{p}.tsv.gz") for p in parts]
    archive = downloads.local("20newsgroups", _NEWSGROUPS.name)
    if all(paths) and not archive:
        tables = [table_files.read(path, "label") for path in paths if path]
        texts = [table.columns[table.name_of("text")] for table in tables]
        labels = [np.array(table.columns[table.name_of("label")]) for table in tables]
        return "20newsgroups_tsv", list(zip(texts, labels, strict=True))
    return "20newsgroups", _posts(*downloads.locate("20newsgroups", [_NEWSGROUPS]))


def _newsgroups() -> Copy:
    name, posts = newsgroups()
    texts, labels = zip(*posts, strict=True)
    return name, list(map(Labeled, features.tfidf(*texts), labels, strict=True))


def _posts(path: Path) -> list[tuple[list[str], np.ndarray]]:
    """Return the training and test posts with labels, in scikit-learn's order."""
    parts: dict[str, list] = {"20news-bydate-train": [], "20news-bydate-test": []}
    wrong = f"{path} is not the archive at {_NEWSGROUPS.url}"
    with _directories.files(path) as files:
        for file, read in files.items():
            *_, part, group, name = "", "", *file.parts
            if part in parts:
                parts[part].append((group, name, read().decode("latin1")))
    _check.that(all(parts.values()), f"{wrong}: it lacks {' or '.join(parts)}.")
    groups = sorted({group for posts in parts.values() for group, _, _ in posts})
    for posts in parts.values():
        posts.sort()
        for seed in 0, 42:
            np.random.RandomState(seed).shuffle(posts)
    return [
        ([text for *_, text in posts], np.array([groups.index(p[0]) for p in posts]))
        for posts in parts.values()
    ]


def _libsvm(file: str) -> Copy:
    parts, _, _ = downloads.read(
        "libsvm", Remote(_LIBSVM + file), lambda path: formats.libsvm_files([path])
    )
    return file.partition(".")[0], parts


NAMED: dict[str, Callable[[], Copy]] = {
    "digits": _digits,
    "mnist": functools.partial(_idx, "mnist"),
    "fashion_mnist": _fashion_mnist,
    "cifar10": _cifar10,
    "omniglot": _omniglot,
    "omniglot_evaluation": _omniglot_evaluation,
    "20newsgroups": _newsgroups,
    **{
        file.partition(".")[0]: functools.partial(_libsvm, file)
        for file in ("phishing", "mushrooms", "a9a", "w8a", "ijcnn1.bz2")
    },
}
