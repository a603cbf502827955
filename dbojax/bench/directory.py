"""An output directory: one writer at a time, and no file of a user is lost."""

import contextlib
import hashlib
import importlib.metadata
import itertools
import json
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from etils import epath

import dbojax
from dbojax._checkpoint import lock
from dbojax._helpers import _check
from dbojax._helpers._text import for_terminal
from dbojax.bench import _earlier

RUNS = "finished"  # also holds the lock, and the list of our files
EARLIER = "earlier"  # gets the files that would otherwise be replaced
_LIST = "files.json"
_VERSIONS = "/"  # in that list, where no file can have this name


def versions() -> dict[str, str]:
    """Return the versions of the installed packages on which results depend."""
    found = {"dbojax": dbojax.__version__}
    for name in "jax", "jaxlib", "optax", "flax", "numpy":
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            found[name] = importlib.metadata.version(name)
    return found


class Directory:
    """A claimed directory. It knows its own files by name and by content.

    After an upgrade it knows only their names, so that they are kept like edited ones.
    """

    def __init__(self, path: Path):
        self.path = path
        try:
            self._digests = json.loads((path / RUNS / _LIST).read_bytes())
        except FileNotFoundError, NotADirectoryError, ValueError:
            self._digests = None
        self._versions = [*versions().values()]
        if self._digests and self._digests.get(_VERSIONS) != self._versions:
            self._digests = {name: [] for name in self._digests}

    def check(self, names: Iterable[str]) -> None:
        """Check that a benchmark wrote each of these files that exists."""
        theirs = [name for name in names if (self.path / name).exists()]
        if self._digests is not None:
            theirs = [name for name in theirs if name not in self._digests]
        elif theirs and _earlier.is_unlisted(self.path):
            self._digests, theirs = {name: [] for name in theirs}, []
        _check.that(
            not theirs,
            f"{self.path} holds {', '.join(theirs)}, which no benchmark wrote. Choose "
            "another directory with `out`.",
        )

    def _list(self, digests: dict[str, list[str]]) -> None:
        self._digests = digests | {_VERSIONS: self._versions}
        replace(self.path / RUNS / _LIST, json.dumps(self._digests).encode())

    def write(self, name: str, content: str | bytes) -> None:
        """Write a file. One that we did not write as it is moves to ``earlier/``."""
        content = content.encode() if isinstance(content, str) else content
        path, digests = self.path / name, self._digests or {}
        before = _digest(path.read_bytes()) if path.is_file() else None
        if before and before not in digests.get(name, ()):
            self._move(path)
        # Both versions are ours, wherever a kill falls.
        self._list(digests | {name: [_digest(content), *digests.get(name, ())[:1]]})
        replace(path, content, self.path / RUNS)

    def withdraw(self, name: str) -> None:
        """Remove a file of earlier results; if it was edited, it moves instead."""
        path, digests = self.path / name, self._digests or {}
        if path.is_file() and _digest(path.read_bytes()) in digests.get(name, ()):
            path.unlink()
        elif path.is_file() and name in digests:
            self._move(path)

    def _move(self, path: Path) -> None:
        (self.path / EARLIER).mkdir(exist_ok=True)
        names = (f"{EARLIER}/{path.stem}.{k}{path.suffix}" for k in itertools.count(1))
        name = next(name for name in names if not (self.path / name).exists())
        path.rename(self.path / name)
        print(
            for_terminal(f"The earlier {path.name} is now {self.path / name}."),
            file=sys.stderr,
        )


@contextlib.contextmanager
def claimed(path: Path | None, names: Iterable[str] = ()) -> Iterator[Directory | None]:
    """Lock a directory in which these files will be written; None stays None."""
    if path is None:
        yield None
        return
    names = list(names)
    Directory(path).check(names)  # a refusal leaves no trace
    (path / RUNS).mkdir(parents=True, exist_ok=True)
    with lock.claimed(epath.Path(path / RUNS)):
        directory = Directory(path)
        directory.check(names)
        yield directory


def replace(path: Path, content: bytes, scratch: Path | None = None) -> None:
    """Write a file so that a kill leaves the old content or the new one."""
    partial = (scratch or path.parent) / f"{path.name}.partial"
    partial.write_bytes(content)
    partial.replace(path)


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
