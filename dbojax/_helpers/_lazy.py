"""Names of a module that are imported on first use."""

from __future__ import annotations

import pkgutil
import sys
from collections.abc import Mapping
from typing import Any


def export(module: str, paths: Mapping[str, str]) -> None:
    """Add names for ``"module:attribute"`` or ``"module:"``; earlier ones stay."""
    names = vars(sys.modules[module])
    known = names["_lazy_paths"] = {**paths, **names.get("_lazy_paths", {})}

    def look_up(name: str) -> Any:
        if name not in known:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return names.setdefault(name, pkgutil.resolve_name(known[name]))

    names["__getattr__"] = look_up
    names["__dir__"] = lambda: sorted({*names, *names.get("__all__", ())})
