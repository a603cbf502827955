"""Readers of arrays in files: IDX, LIBSVM and NumPy's archives."""

import bz2
import contextlib
import gzip
import io
import lzma
import math
import tarfile
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple

import numpy as np

from dbojax._helpers import _check

MOST_ENTRIES = 2**30  # of a dense data set: 4 GB in float32
MOST_COLUMNS = 2**24  # of a sparse one, whose models are dense
PACKED = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
DAMAGED = (
    *(EOFError, zlib.error, lzma.LZMAError),
    *(gzip.BadGzipFile, zipfile.BadZipFile, tarfile.TarError),
)
_NPZ_NAMES = ("inputs", "labels"), ("x", "y"), ("images", "labels"), ("data", "target")


class Labeled(NamedTuple):
    """Samples as a file has them."""

    inputs: Any  # (m, ...), a NumPy array or a SciPy matrix
    labels: np.ndarray  # (m,), numbers or names


@contextlib.contextmanager
def opened(path: Path) -> Iterator[IO[bytes]]:
    """Open a file that may be compressed; decompression errors name the file."""
    with PACKED.get(path.suffix.lower(), open)(path, "rb") as file:
        try:
            yield file
        except (*DAMAGED, OSError) as error:
            raise ValueError(f"{path} is damaged or incomplete: {error}") from error


def content_of(path: Path, limit: int) -> bytes:
    """Return the decompressed content of a file of at most ``limit`` bytes."""
    message = f"{path} exceeds the limit of {limit} bytes."
    _check.that((size := path.stat().st_size) <= limit, message)
    is_known = size and path.suffix.lower() not in PACKED  # a pipe has no size
    with opened(path) as file:
        content = file.read(size if is_known else limit + 1)
    _check.that(len(content) <= limit, message)
    return content


def check_size(shape: Sequence[int], path: Path) -> None:
    """Reject a dense array before it fills the memory."""
    _check.that(
        math.prod(shape) <= MOST_ENTRIES,
        f"{path} has the shape {tuple(shape)}; the limit is {MOST_ENTRIES} entries.",
    )


def idx(images: Path, labels: Path) -> Labeled:
    """Read gray images ``(m, height, width, 1)`` and labels in MNIST's format."""
    return Labeled(_idx_array(images, 3)[..., None], _idx_array(labels, 1))


def _idx_array(path: Path, axes: int) -> np.ndarray:
    message = f"{path} is not a complete IDX file of unsigned bytes with {axes} axes."
    with opened(path) as file:
        header = file.read(4 + 4 * axes)
        _check.that(header[:4] == bytes([0, 0, 8, axes]), message)
        _check.that(len(header) == 4 + 4 * axes, message)
        shape = np.frombuffer(header[4:], ">u4").tolist()
        check_size(shape, path)
        content = file.read(math.prod(shape) + 1)
    _check.that(len(content) == math.prod(shape), message)
    return np.frombuffer(content, np.uint8).reshape(shape)


def idx_directory(path: Path) -> list[Labeled]:
    """Read the IDX files of a directory: training data, and test data if it has any."""

    def named(part: str, kind: str) -> Path | None:
        files = sorted(path.glob(f"*{part}-{kind}[-.]idx*"))
        return next(filter(Path.is_file, files), None)

    parts = []
    for part in ("train", "t10k", "test"):
        images, labels = named(part, "images"), named(part, "labels")
        if images and labels:
            parts.append(idx(images, labels))
        elif images or labels or not parts:
            raise ValueError(
                f"{path} needs the files {part}-images-idx3-ubyte and "
                f"{part}-labels-idx1-ubyte, plain or with .gz."
            )
    return parts[:2]


def libsvm_files(paths: Sequence[Path]) -> tuple[list[Labeled], list[np.ndarray], int]:
    """Read lines ``label index:value ...``, all with the columns of the first file.

    Returns:
        The samples of each file, their ``qid`` if they have any, and the number of
        entries that lie outside of these columns.
    """
    rows, labels, queries = zip(*map(_libsvm_file, paths), strict=True)
    # Indices count from 1, unless the first file has the index 0.
    first = int(rows[0].nnz > 0 and rows[0].indices.min() > 0)
    width, entries = rows[0].shape[1], sum(each.nnz for each in rows)
    _check.that(
        width - first <= MOST_COLUMNS,
        f"{paths[0]} has {width - first} columns; the limit is {MOST_COLUMNS}.",
    )
    for each in rows:
        each.resize(each.shape[0], width)
    rows = [each[:, first:] for each in rows]
    lost = entries - sum(each.nnz for each in rows)
    return list(map(Labeled, rows, labels, strict=True)), list(queries), lost


def _libsvm_file(path: Path) -> tuple[Any, np.ndarray, np.ndarray]:
    read = _check.require("sklearn.datasets", "A LIBSVM file").load_svmlight_file
    content = content_of(path, MOST_ENTRIES).removeprefix(b"\xef\xbb\xbf")
    try:
        file = io.BytesIO(content)
        return read(file, dtype=np.float32, zero_based=True, query_id=True)
    except (ValueError, OverflowError) as error:
        raise ValueError(
            f"{path} is not in the LIBSVM format, `label index:value ...`: {error}. "
            "For a table, name its column of labels with `label`."
        ) from error


def npz(path: Path) -> list[Labeled]:
    """Read ``inputs`` and ``labels``, or ``x_train``, ``y_train``, ``x_test``, ..."""
    _check.that(zipfile.is_zipfile(path), f"{path} is not a complete .npz file.")
    with opened(path) as file, np.load(file, allow_pickle=False) as arrays:
        size = sum(member.file_size for member in arrays.zip.infolist())
        limit = 8 * MOST_ENTRIES
        _check.that(size <= limit, f"{path} exceeds the limit of {limit} bytes.")
        names = {name.lower(): name for name in arrays}

        def part(form: str) -> Labeled | None:
            for pair in _NPZ_NAMES:
                keys = [names.get(form.format(name)) for name in pair]
                if all(keys):
                    return Labeled(*(arrays[key] for key in keys))
            return None

        train = part("{}") or part("{}_train") or part("train_{}")
        test = part("{}_test") or part("test_{}")
    if train is None:
        raise ValueError(
            f"{path} needs the arrays `inputs` and `labels`, or `x_train` and "
            f"`y_train`; it has {list(names.values())}."
        )
    return [train] if test is None else [train, test]
