"""Eight sources of text and a target, from Python and the installed packages."""

import importlib.metadata
import re
import sysconfig
from collections.abc import Iterable
from pathlib import Path

import numpy as np

from dbojax._helpers import _check

_FILES = 120  # of one source, at most


def sources() -> dict[str, list[str]]:
    """Return the documents of each source; ``shuffled`` is a damaged ``manual``."""
    from pydoc_data.topics import topics

    names = "absl-py", "etils", "jax", "numpy", "optax", "scipy", "tqdm"
    packages = [importlib.metadata.distribution(name) for name in names]
    files = [file for package in packages for file in package.files or ()]
    licenses = [f for f in files if f.name.upper().startswith(("LICEN", "COPYING"))]
    descriptions = [package.read_text("METADATA") or "" for package in packages]
    manual = [_compact(text) for text in topics.values()]
    return {
        "scipy": code("scipy", "*.py"),
        "stdlib": _read(Path(sysconfig.get_path("stdlib")).glob("*.py")),
        "type_stubs": code("numpy", "*.pyi"),
        "c_headers": code("numpy", "*.h"),
        "manual": manual,
        "readmes": [_compact(text.partition("\n\n")[2]) for text in descriptions],
        "licenses": _read(Path(str(file.locate())) for file in licenses),
        "shuffled": list(map(shuffled, manual)),
    }


def target() -> list[str]:
    """Return source files of scikit-learn."""
    return code("sklearn", "*.py")


def code(package: str, pattern: str) -> list[str]:
    """Return files of an installed package, without its tests."""
    root = Path(_check.require(package, "The example", "bench").__file__).parent
    files = root.rglob(pattern)
    return _read(file for file in files if "test" not in str(file.relative_to(root)))


def _read(files: Iterable[Path]) -> list[str]:
    long = sorted(f for f in files if f.is_file() and f.stat().st_size > 1000)
    chosen = np.random.default_rng(0).permutation(len(long))[:_FILES]
    return [_compact(long[i].read_text("utf-8", "ignore")) for i in chosen]


def _compact(text: str) -> str:
    """Remove indentation, of which GPT-2 makes one token per space."""
    return re.sub(r"[ \t]+", " ", text)


def shuffled(text: str) -> str:
    """Put words and punctuation in a random order."""
    pieces = re.findall(r" ?[A-Za-z]+| ?\d+| ?\S|\n", text)
    order = np.random.default_rng(0).permutation(len(pieces))
    return "".join(pieces[i] for i in order)
