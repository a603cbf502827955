"""The commands' cache of compiled programs on the disk."""

import contextlib
import os
import time
from pathlib import Path

import jax

from dbojax._helpers import _private_jax
from dbojax.data import downloads

_MOST_BYTES = 2**30
_CHECKED = "checked"  # the time of this file is that of the last check


def cache_compilations() -> None:
    """Keep compiled programs in the package's cache, unless JAX has its own."""
    if jax.config.jax_compilation_cache_dir is None:  # type: ignore[attr-defined]
        directory = downloads.cache() / "xla"
        with contextlib.suppress(OSError):  # e.g. read-only, or tended by another
            tend(directory)
        jax.config.update("jax_compilation_cache_dir", str(directory))
        jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.1)


def tend(directory: Path, most_bytes: int = _MOST_BYTES) -> None:
    """Delete damaged entries, and the least recently used ones.

    JAX never replaces an entry that a killed process has cut, and warns in each later
    run. Its own limit of size reads the whole directory for each new entry, under a
    lock that all workers share.
    """
    mark = directory / _CHECKED
    since, size = mark.stat().st_mtime if mark.exists() else 0, 0
    began = time.time()
    entries = {path: path.stat() for path in directory.glob("*-cache")}
    for path in sorted(entries, key=lambda path: -entries[path].st_atime):
        size += entries[path].st_size
        if size > most_bytes or (entries[path].st_mtime >= since and _is_cut(path)):
            path.unlink(missing_ok=True)
    if entries:
        mark.touch()
        os.utime(mark, (began - 2, began - 2))  # times of files can be that coarse


def _is_cut(path: Path) -> bool:
    decode, content = _private_jax.cache_decoder(), path.read_bytes()
    try:
        return not decode(content)
    except Exception:  # each of JAX's three codecs has errors of its own
        return True
