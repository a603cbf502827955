"""Keep compiled programs for as long as the process has room for them.

On a CPU, a step of a method takes up to a thousand memory mappings. Linux allows 65 530
by default, and XLA crashes when none is left.
"""

import gc
import math
from collections.abc import Callable, Hashable
from pathlib import Path
from typing import Any

_SPARE = 8000  # mappings for the next program, which may be that of a large model
_RECENT = 16  # programs that one call may use in turn; they go only at `_LEAST`
_LEAST = 2000
_MOST = 2048  # programs, as in JAX's own caches

# By key: the first such key, and its program. The one that was used last is at the end.
_kept: dict[Hashable, tuple[Hashable, Any]] = {}


def kept[T](key: Hashable, make: Callable[[], T], most: int = _MOST) -> T:
    """Return what an earlier call has made for an equal key, or else ``make()``.

    JAX frees the executables of a jitted function with that function. So make a new one
    for each program, and hold it only while it is used.

    Args:
        key: tells the programs apart.
        make: returns a jitted function, or an executable that alone refers to its own.
        most: the largest number of programs in the process.
    """
    if (found := _kept.pop(key, None)) is None:
        _drop(len(_kept) + 1 - most)
        if not make_room(_SPARE, _RECENT):
            make_room(_LEAST)
        found = key, make()
    # A later key was never compiled, so it still holds the user's function and arrays.
    first, made = found
    _kept[first] = found
    return made


def make_room(mappings: int, spared: int = 0) -> bool:
    """Drop old programs until this many mappings are free; return whether they are.

    The newest ``spared`` programs stay, and so do the user's own jitted functions.
    """
    while _free_mappings() < mappings:
        if len(_kept) <= spared:
            return False
        _drop(math.ceil((len(_kept) - spared) / 8))
        gc.collect()
    return True


def _drop(count: int) -> None:
    for key in list(_kept)[: max(count, 0)]:
        _kept.pop(key, None)


def _free_mappings() -> float:
    try:
        limit = int(Path("/proc/sys/vm/max_map_count").read_text())
        return limit - Path("/proc/self/maps").read_bytes().count(b"\n")
    except OSError:  # other systems have no such limit
        return math.inf
