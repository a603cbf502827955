"""Names of a module that are imported on first use."""

import pkgutil
import sys
from collections.abc import Mapping
from typing import Any


def export(module: str, paths: Mapping[str, str]) -> None:
    """Add names for ``"module:attribute"`` or ``"module:"``; earlier ones stay.

    ``dir`` then lists only the module's public names.
    """
    names = vars(sys.modules[module])
    known = names["_lazy_paths"] = {**paths, **names.get("_lazy_paths", {})}

    def look_up(name: str) -> Any:
        if name not in known:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return names.setdefault(name, pkgutil.resolve_name(known[name]))

    def offered() -> list[str]:  # by tab completion
        inner = (n for n in names if f"{module}.{n}" in sys.modules and n[0] != "_")
        special = (n for n in names if n.startswith("__"))
        return sorted({*names.get("__all__", names), *inner, *special})

    names["__getattr__"], names["__dir__"] = look_up, offered
