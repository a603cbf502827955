"""Write and read one part: a directory with ``manifest.json`` and ``arrays.npz``."""

import contextlib
import errno
import functools
import io
import logging
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from typing import IO, Any

import numpy as np
from etils import epath

from dbojax._checkpoint import _bucket, paths
from dbojax._checkpoint.manifest import Manifest, Part, as_block, as_bytes, checksum

UNCOMMITTED = ".orbax-checkpoint-tmp"  # follows the name of a part that is not whole
_COMMITTED = "commit_success.txt"  # in a bucket, Orbax writes this file last


def write(path: epath.Path, manifest: Manifest, arrays: Sequence[np.ndarray]) -> None:
    """Commit a part atomically; ``arrays`` has an array for each piece."""

    def files(directory: epath.Path) -> None:
        # NumPy's format would lose dtypes such as bfloat16.
        members: Any = {str(i): as_bytes(array) for i, array in enumerate(arrays)}
        with durable(directory / "arrays.npz", "wb") as file:
            np.savez(_Stream(file) if paths.is_remote(path) else file, **members)
        with durable(directory / "manifest.json", "wb") as file:
            file.write(manifest.dumps().encode())

    # Orbax logs through absl, also during its import. That would configure a root
    # logger that has no handler.
    silent = logging.NullHandler()
    logging.root.addHandler(silent)
    try:
        from dbojax._checkpoint import _orbax

        is_remote = paths.is_remote(path)  # Orbax then sends requests of its own
        with _bucket.requests(path) if is_remote else contextlib.nullcontext():
            _orbax.commit(path, files)
    finally:
        logging.root.removeHandler(silent)


class _Stream(io.RawIOBase):
    """A file that admits that it cannot seek, unlike those of TensorFlow."""

    def __init__(self, file: IO[bytes]):
        self.file = file

    def write(self, data: Any) -> int:
        self.file.write(content := bytes(data))
        return len(content)


@contextlib.contextmanager
def durable(path: epath.Path, mode: str) -> Iterator[IO[bytes]]:
    """Open a file whose content survives a power failure once it is closed."""
    with path.open(mode) as file:
        yield file
        if not paths.is_remote(path):
            file.flush()
            os.fsync(file.fileno())


def remove(path: epath.Path) -> None:
    """Delete a part, so that a kill leaves it whole or uncommitted.

    Another process may be deleting it, too.
    """
    with contextlib.suppress(FileNotFoundError):
        if not path.is_dir():
            path.unlink()
        elif paths.is_remote(path):
            (path / _COMMITTED).unlink(missing_ok=True)
            path.rmtree()
        else:
            uncommitted = path.with_name(path.name + UNCOMMITTED)
            shutil.rmtree(uncommitted, ignore_errors=True)
            os.rename(path, uncommitted)  # `epath` would check the target first
            shutil.rmtree(uncommitted, ignore_errors=True)


def move(path: epath.Path, target: epath.Path) -> None:
    """Move a part, so that a kill leaves it whole in at least one place.

    Another process may be moving it, too.
    """
    target.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(FileNotFoundError, FileExistsError):
        if paths.is_remote(path):  # a bucket cannot rename a directory
            _copy(path, target)
            remove(path)
        else:
            path.rename(target)


def _copy(path: epath.Path, target: epath.Path) -> None:
    if not path.is_dir():
        path.copy(target, overwrite=True)
        return
    for child in sorted(path.iterdir(), key=lambda child: child.name == _COMMITTED):
        _copy(child, target / child.name)


def is_committed(path: epath.Path) -> bool:
    """Return whether a part was written to its end, here under its final name."""
    return paths.exists(path / _COMMITTED if paths.is_remote(path) else path)


def open_part(path: epath.Path) -> Part:
    """Read and verify the manifest of a part."""
    with _bucket.requests(path):  # on a disk, too, a failed read is no damage
        text = (path / "manifest.json").read_text("utf-8")
    manifest = Manifest.loads(text)
    return Part(manifest, functools.partial(_read, path, manifest))


def is_failed_read(error: BaseException) -> bool:
    """Return whether an error says nothing about a part, which may thus be intact.

    Any other error of reading a part means that it is damaged.
    """
    absent = FileNotFoundError | IsADirectoryError | NotADirectoryError
    is_damage = isinstance(error, absent)
    # EINVAL is a wrong offset in an archive.
    return isinstance(error, OSError) and not is_damage and error.errno != errno.EINVAL


class _Source:
    """An open file that remembers its failure, which `zipfile` would call damage."""

    def __init__(self, file: IO[bytes]):
        self.file, self.failure = file, None

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.file, name)
        return functools.partial(self._call, found) if callable(found) else found

    def _call(self, method: Callable, *args: Any) -> Any:
        try:
            return method(*args)
        except Exception as error:  # those of a bucket are of any class
            self.failure = error
            raise


@contextlib.contextmanager
def archive(path: epath.Path) -> Iterator[Any]:
    """Yield the members of an ``.npz`` file, with errors for `is_failed_read`."""
    with path.open("rb") as file:
        source: Any = _Source(file)
        try:
            with np.load(source) as members:
                yield members
            return
        except Exception as error:  # damaged files raise all kinds
            if source.failure:
                raise source.failure from None
            damage = error
    raise damage  # in a bucket, an error inside `open` counts as a failed request


def _read(
    path: epath.Path, manifest: Manifest, positions: Sequence[int]
) -> list[np.ndarray]:
    arrays = []
    with archive(path / "arrays.npz") as members:
        for position in positions:
            piece, data = manifest.pieces[position], members[str(position)]
            leaf = manifest.leaves[piece.leaf]
            if checksum(data) != piece.checksum:
                raise ValueError(f"`{leaf.name}` does not match its checksum.")
            arrays.append(as_block(data, leaf, piece.box))
    return arrays
