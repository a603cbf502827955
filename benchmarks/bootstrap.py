"""Let `benchmarks/demo.py` and `tests/run.py` start on a bare Python.

An interpreter that has the dependencies is used as it is, with its JAX and its devices.
Otherwise the script starts again in `.venv`, which is created and filled if needed.
"""

import importlib.metadata
import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
VENV = ROOT / ".venv"


def ensure(*extras):
    """Return if the dependencies of these extras are installed; else use `.venv`."""
    if sys.version_info < (3, 14):
        sys.exit(f"dbojax needs Python 3.14 or later, got {sys.version.split()[0]}.")
    lacking = ", ".join(sorted(set(missing(extras))))
    if not lacking:
        return
    project = f"{ROOT}[{','.join(extras)}]"
    if Path(sys.prefix).resolve() == VENV.resolve():
        print(f"Installing {project}: about 1 GB.", file=sys.stderr)
        _run(sys.executable, "-m", "pip", "install", "--quiet", "--editable", project)
        importlib.invalidate_caches()
        if lacking := ", ".join(missing(extras)):
            sys.exit(f"{VENV} still lacks {lacking}. Remove it, and start again.")
        python = sys.executable
    else:
        print(f"Using {VENV}, since {sys.executable} lacks {lacking}.", file=sys.stderr)
        python = VENV / ("Scripts/python.exe" if os.name == "nt" else "bin/python")
        if not python.exists():
            _run(sys.executable, "-m", "venv", VENV)
    sys.exit(subprocess.call([python, *sys.orig_argv[1:]]))


def missing(extras):
    """Yield the dependencies that are absent or older than their lower bound."""
    import tomllib  # not before Python 3.11

    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    optional = project["optional-dependencies"]
    lines = [*project["dependencies"], f"dbojax[{','.join(extras)}]"]
    while lines:
        name, inner, least = re.match(_REQUIREMENT, lines.pop()).groups()
        if name == "dbojax":
            lines += [line for extra in inner.split(",") for line in optional[extra]]
        elif _installed(name) < _numbers(least or "0"):
            yield name


_REQUIREMENT = r"([\w.-]+)(?:\[(.*?)\])?(?:[>=]=([\d.]+))?"


def _installed(name):
    try:
        return _numbers(importlib.metadata.version(name))
    except importlib.metadata.PackageNotFoundError:
        return []


def _numbers(version):
    return [int(number) for number in re.findall(r"\d+", version)]


def _run(*command):
    if subprocess.call(command, stdout=sys.stderr):
        sys.exit(f"This command failed: {' '.join(map(str, command))}")
