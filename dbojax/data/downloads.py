"""Find the files of a named data set, or download them into a cache."""

import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from dbojax._helpers import _check


class Remote(NamedTuple):
    """A published file."""

    url: str  # a fragment, "#name", names the file if the address does not
    md5: str | None = None  # None if the publisher gives no such checksum
    sha256: str | None = None

    @property
    def name(self) -> str:
        """Name of the file."""
        return self.url.rpartition("/")[2].rpartition("#")[2]


def cache() -> Path:
    """Return the directory of downloads, which follows ``XDG_CACHE_HOME`` on Linux."""
    return Path(_check.require("pooch", "Downloading").os_cache("dbojax"))


def local(directory: str, *names: str) -> Path | None:
    """Return the first of these files that is in ``$DBOJAX_DATA/directory``."""
    if root := os.environ.get("DBOJAX_DATA"):
        paths = (Path(root, directory, name).expanduser() for name in names)
        return next((path for path in paths if path.is_file()), None)
    return None


def locate(directory: str, remotes: Sequence[Remote]) -> list[Path]:
    """Return the files from ``$DBOJAX_DATA``, else from the cache or the publisher.

    A file in ``$DBOJAX_DATA`` may be compressed with gzip or not, so its checksum is
    not checked. A download enters the cache only when it is complete and correct.
    """
    paths = []
    for remote in remotes:
        plain = remote.name.removesuffix(".gz")
        try:
            paths.append(
                local(directory, plain, f"{plain}.gz") or _download(directory, remote)
            )
        except (OSError, ValueError) as error:
            place = Path(os.environ.get("DBOJAX_DATA") or "$DBOJAX_DATA", directory)
            urls = "".join(f"\n  {each.url}" for each in remotes)
            raise FileNotFoundError(
                f"Could not download {remote.name}: {error}\nPut these files into "
                f"{place}, where the environment variable DBOJAX_DATA names a "
                f"directory of your choice:{urls}"
            ) from error
    return paths


def read[T](directory: str, remote: Remote, reader: Callable[[Path], T]) -> T:
    """Read a file that has no checksum. It stays in the cache only if that succeeds."""
    [path] = locate(directory, [remote])
    try:
        return reader(path)
    except ValueError:
        if path == cache() / directory / remote.name:
            path.unlink(missing_ok=True)
        raise


def _download(directory: str, remote: Remote) -> Path:
    files = _check.require("pooch", "Downloading").create(
        cache() / directory,
        base_url="",
        registry={remote.name: f"md5:{remote.md5}" if remote.md5 else remote.sha256},
        urls={remote.name: remote.url},
        retry_if_failed=3,
    )
    path = Path(files.fetch(remote.name, progressbar=sys.stderr.isatty()))
    if not path.stat().st_size:
        path.unlink()
        raise ValueError("the server sent nothing")
    return path
