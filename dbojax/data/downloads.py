"""Find the files of a named data set, or download them into a cache."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import secrets
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple, TypeVar

from dbojax._helpers import _check, _files, _progress

_CHUNK = 2**16  # bytes
_PAUSES = 0.5, 2.0, 5.0  # seconds before each new try that follows one without progress
_TRANSIENT = 408, 416, 429  # besides the server's own errors, from 500 on

T = TypeVar("T")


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
    One that breaks off continues; with a checksum, also in a later call.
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


def read(directory: str, remote: Remote, reader: Callable[[Path], T]) -> T:
    """Read a file that has no checksum. It stays in the cache only if that succeeds."""

    def attempt(last: bool) -> T:
        [path] = locate(directory, [remote])
        try:
            return reader(path)
        except (OSError, ValueError, EOFError) as error:
            # A failing disk has an errno, unlike a damaged archive.
            is_damaged = getattr(error, "errno", None) in (None, errno.EINVAL)
            if not is_damaged or path != cache() / directory / remote.name:
                raise
            path.unlink(missing_ok=True)
            if last:
                raise
            return attempt(last=True)

    return attempt(last=False)


def _download(directory: str, remote: Remote) -> Path:
    path = cache() / directory / remote.name
    if path.is_file() and not _fault(path, remote):
        return path
    path.parent.mkdir(parents=True, exist_ok=True)
    begun = path.with_name(f"{path.name}.part")
    has_checksum = remote.md5 or remote.sha256
    with _claimed(begun) as own:
        if not has_checksum:  # nothing would show a changed file
            own.write_bytes(b"")
        print(f"Downloading {remote.url} to {path}", file=sys.stderr)
        try:
            _complete(own, remote)
            return own.replace(path)
        finally:
            continues = own.exists() and own.stat().st_size and has_checksum
            if continues and (own == begun or not begun.exists()):
                own.replace(begun)
            else:
                own.unlink(missing_ok=True)


@contextlib.contextmanager
def _claimed(begun: Path) -> Iterator[Path]:
    """Yield the begun file, or a new one while another process writes to that."""
    own = begun.with_suffix(f".{secrets.token_hex(4)}.part")
    with begun.open("ab") as held:
        # However the process ends, the file keeps its name, and the lock is free.
        if (is_locked := _files.lock(held)) is not None:
            status = os.fstat(held.fileno())
            is_there = begun.exists() and os.path.samestat(status, begun.stat())
            yield begun if is_locked and is_there else own
            return
    with contextlib.suppress(OSError):  # without locks, the file's name is the claim
        begun.replace(own)
    yield own


def _complete(path: Path, remote: Remote) -> None:
    """Download the rest of a file, for as long as new tries get further."""
    pauses, longest = iter(_PAUSES), 0
    while True:
        try:
            with path.open("ab") as file:
                _append(file, remote.url)
            if fault := _fault(path, remote):
                path.write_bytes(b"")
                raise ValueError(fault)
            return
        except (OSError, ValueError) as error:  # those of requests are OSErrors
            status = getattr(getattr(error, "response", None), "status_code", 500)
            if (size := path.stat().st_size) > longest:
                pauses, longest = iter(_PAUSES), size
            pause = next(pauses, None)
            if pause is None or (status < 500 and status not in _TRANSIENT):
                raise
            time.sleep(pause)


def _append(file: IO[bytes], url: str) -> None:
    """Request what a file lacks. A server that cannot resume sends all of it."""
    get: Any = _check.require("requests", "Downloading").get
    headers = {"Accept-Encoding": "identity"}  # so that positions are those of the file
    if start := file.tell():
        headers["Range"] = f"bytes={start}-"
    with get(url, headers=headers, stream=True, timeout=30) as response:
        if response.status_code in (200, 416):  # 416: the file is too long to continue
            start = file.truncate(file.seek(0))
        response.raise_for_status()
        length = response.headers.get("Content-Length")
        total = None if length is None else round((start + int(length)) / 1e3)
        with _progress.own_bar(total, round(start / 1e3), "kilobyte") as bar:
            for chunk in response.iter_content(_CHUNK):
                file.write(chunk)
                bar.update(round(file.tell() / 1e3) - bar.n)
        if length is not None and response.raw.tell() < int(length):
            raise ConnectionError("the connection broke off")


def _fault(path: Path, remote: Remote) -> str | None:
    """Return why a file is not the published one, if that can be seen."""
    with path.open("rb") as file:
        if file.read(1024).lstrip(b"\xef\xbb\xbf \t\r\n")[:1] in (b"", b"<"):
            return "the server sent a web page or nothing, as before a login"
        for kind, published in ("md5", remote.md5), ("sha256", remote.sha256):
            file.seek(0)
            if published and hashlib.file_digest(file, kind).hexdigest() != published:
                return f"its {kind} checksum is not the published one"
    return None
