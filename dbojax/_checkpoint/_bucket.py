"""Paths in a bucket, whose failures are ``OSError``, like those of a disk.

etils reaches a bucket through TensorFlow if that is installed, and else through gcsfs.
Both have errors of their own, e.g. for the statuses 429 and 503.
"""

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from typing import IO, Any

from etils import epath
from etils.epath import backend, gpath


@contextlib.contextmanager
def requests(path: epath.Path) -> Iterator[None]:
    """Raise an ``OSError`` for any error of the storage that holds a path."""
    try:
        yield
    except OSError, ImportError, UnicodeDecodeError:
        raise
    except Exception as error:  # the libraries' errors share no other class
        raise OSError(f"{os.fspath(path)}: {error!r}") from error


def _guarded(method: Callable) -> Any:
    @functools.wraps(method)
    def call(path: epath.Path, *args: Any, **options: Any) -> Any:
        with requests(path):
            result = method(path, *args, **options)
            return iter(list(result)) if isinstance(result, Iterator) else result

    return call


class Path(gpath.PosixGPath):
    """A path ``gs://...``. Its parents and children are of this class, too."""

    copy = _guarded(gpath.PosixGPath.copy)
    exists = _guarded(gpath.PosixGPath.exists)
    is_dir = _guarded(gpath.PosixGPath.is_dir)
    iterdir = _guarded(gpath.PosixGPath.iterdir)
    mkdir = _guarded(gpath.PosixGPath.mkdir)

    @_guarded
    def unlink(self, missing_ok: bool = False) -> None:
        """Delete this object. The ``rm`` of fsspec would take run[1] for run1."""
        with contextlib.suppress(*[FileNotFoundError] * missing_ok):
            if self._backend is backend.fsspec_backend:
                backend.fsspec_backend.fs(self).rm_file(os.fspath(self))
            else:
                super().unlink()

    @_guarded
    def rmtree(self, missing_ok: bool = False) -> None:
        """Delete the objects below this path, which is no pattern either."""
        if self._backend is backend.fsspec_backend:
            for name in backend.fsspec_backend.fs(self).find(os.fspath(self)):
                Path(f"gs://{name}").unlink(missing_ok=True)
        else:
            super().rmtree(missing_ok)

    @contextlib.contextmanager
    def open(self, *args: Any, **options: Any) -> Iterator[IO]:  # type: ignore[override]
        """Yield the file. TensorFlow sends no request before the file is used."""
        with requests(self), super().open(*args, **options) as file:
            yield file
