"""Other versions of the package, for benchmarks that compare commits."""

import hashlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from benchmarks.common.report import ROOT


def checkout(commit: str, folder: Path) -> Path:
    """Return a new directory in ``folder`` with the package of a commit."""
    archive = folder / "package.zip"
    command = ["git", "archive", f"--output={archive}", commit, "dbojax"]
    if subprocess.run(command, cwd=ROOT, check=False).returncode:
        raise SystemExit(f"This needs a clone with the commit {commit}.")
    shutil.unpack_archive(archive, folder / "checkout")
    return folder / "checkout"


def unpacked(commit: str | None, folder: Path) -> Path:
    """Return a directory with a commit's package, or a copy of the working tree's."""
    folder.mkdir()
    if commit:
        return checkout(commit, folder)
    shutil.copytree(ROOT / "dbojax", folder / "dbojax")
    return folder


def digest(parts: Iterable[str]) -> str:
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16]


def results_directory(folder: Path, out: Path) -> Path:
    """Return a directory in ``out`` that is named by the package in ``folder``."""
    package = sorted((folder / "dbojax").rglob("*.py"))
    directory = out / digest(file.read_text("utf-8") for file in package)
    directory.mkdir(parents=True, exist_ok=True)
    return directory


def environment(folder: Path) -> dict[str, str]:
    """Return that in which ``python -P`` imports the package from ``folder``."""
    return os.environ | {"PYTHONPATH": f"{folder}{os.pathsep}{ROOT}"}


def run_worker(
    module: str, jobs: Any, folder: Path, out: Path, **variables: str
) -> None:
    """Run a module on a CPU with the package in ``folder``; it reads JSON from stdin.

    All versions share the compiled programs in ``out``.
    """
    variables |= {
        "JAX_PLATFORMS": "cpu",
        "JAX_ENABLE_X64": "0",
        "JAX_COMPILATION_CACHE_DIR": str(out / "executables"),
    }
    worker = subprocess.run(
        [sys.executable, "-P", "-m", module],
        input=json.dumps(jobs).encode(),
        env=environment(folder) | variables,
        check=False,
    )
    if worker.returncode:
        raise SystemExit("The programs were cut short. The same command resumes.")
