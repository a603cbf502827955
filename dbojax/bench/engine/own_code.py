"""The modules that belong to the user, as opposed to installed libraries."""

import contextlib
import csv
import functools
import os
import site
import sys
import sysconfig
from pathlib import Path
from types import ModuleType

# Workers import these, wherever they are installed.
_IMPORTED = {"dbojax", "jax", "jaxlib", "optax", "flax", "numpy", "scipy", "__main__"}


def modules() -> dict[str, ModuleType]:
    """Return the imported modules that no installer has placed."""
    paths = [os.path.abspath(entry) for entry in sys.path]
    sites = [
        path for path in paths if path.endswith(("site-packages", "dist-packages"))
    ]
    sites += sysconfig.get_path("stdlib"), site.getusersitepackages()
    sites += site.getsitepackages()
    installed = tuple(os.path.join(path, "") for path in sites)
    for path in set(paths) - set(sites):
        with contextlib.suppress(OSError):
            installed += _recorded(path, os.stat(path).st_mtime_ns)
    return {
        name: module
        for name, module in list(sys.modules.items())
        if type(module) is ModuleType
        and name == module.__name__
        and name.partition(".")[0] not in _IMPORTED
        and not (vars(module).get("__file__") or installed[0]).startswith(installed)
    }


@functools.lru_cache(256)
def _recorded(directory: str, changed: int) -> tuple[str, ...]:
    """Return the paths of what e.g. ``pip install --target`` has put in a directory."""
    del changed  # a key of the cache
    names = set()
    for record in Path(directory).glob("*.dist-info/RECORD"):
        rows = csv.reader(record.read_text("utf-8", "replace").splitlines())
        names |= {row[0].partition("/")[:2] for row in rows if row}
    return tuple(
        os.path.join(directory, name) + os.sep * bool(slash)
        for name, slash in names
        if name
    )
