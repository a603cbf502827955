"""Resolve the directory that a user names: a path, ``~``, ``file://`` or ``gs://``."""

import os
import re
import sys
from urllib.parse import urlsplit
from urllib.request import url2pathname

from etils import epath
from etils.epath import backend

from dbojax._checkpoint import _bucket
from dbojax._helpers import _check

# `pathlib` reduces "://" to ":/". A single letter is a Windows drive.
_URL = re.compile(r"([a-zA-Z][\w+.-]+):/+(.*)")


def resolve(directory: str | os.PathLike) -> epath.Path:
    """Return an absolute path, since a script may change its working directory."""
    given = os.fsdecode(directory)
    url = _URL.fullmatch(given)
    plain = not url and os.path.expanduser(given) == given
    _check.that(
        plain or not os.path.isdir(given),
        f"{given!r} is also the literal name of {os.path.abspath(given)}, which dbojax "
        "0.2 created. Move its checkpoints to the intended place, and remove it.",
    )
    if url is None:
        return _local(os.path.abspath(os.path.expanduser(given)))
    if url[1] == "gs":
        return _bucket.Path(f"gs://{url[2]}")
    parts = urlsplit(given, allow_fragments=False)
    local = parts.scheme == "file" and parts.netloc in ("", "localhost")
    _check.that(
        local and not parts.query,
        f"A checkpoint directory must be a path, file:///path or gs://bucket/path, got "
        f"{given!r}. Mount other storage as a file system.",
    )
    return _local(url2pathname(parts.path))


def _local(absolute: str) -> epath.Path:
    """Return a path on a disk; `epath` alone would take /gs/run for gs://run."""
    path = epath.Path(absolute)
    return epath.Path(f"/..{absolute}") if "://" in os.fspath(path) else path


def children(directory: epath.Path) -> list[epath.Path]:
    """Return what a directory holds now. In a bucket, an empty one does not exist."""
    if is_remote(directory) and "gcsfs" in sys.modules:
        # It would never see what other processes have written since its first look.
        with _bucket.requests(directory):
            backend.fsspec_backend.fs(directory).invalidate_cache()
    return sorted(directory.iterdir()) if exists(directory) else []


def exists(path: epath.Path) -> bool:
    """Return whether a path exists. Unlike its method, raise if the disk fails."""
    if is_remote(path):
        return path.exists()
    try:
        os.stat(path)
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def is_remote(path: epath.Path) -> bool:
    """Return whether a path is in an object store, without locks or appends."""
    return os.fspath(path).startswith("gs://")
