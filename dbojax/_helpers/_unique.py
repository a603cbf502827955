"""The compressors that the package knows by identity, which survive a pickle."""

import pkgutil
from typing import Any

_PATHS = "channels._codec:DENSE", "compressors:identity", "compressors:blockwise"


def at(path: str) -> Any:
    """Return a compressor of this process; a factory gives its default."""
    found = pkgutil.resolve_name(f"dbojax.{path}")
    return found() if callable(found) else found


def reduced(self: Any, protocol: Any, /) -> Any:
    """Pickle one of these compressors as its path, and any other by value."""
    paths = tuple(path for path in _PATHS if at(path) is self)
    return (at, paths) if paths else tuple.__reduce_ex__(self, protocol)
