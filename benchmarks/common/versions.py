"""Other versions of the package, for benchmarks that compare commits."""

import os
import shutil
import subprocess
from pathlib import Path

from benchmarks.common.report import ROOT


def checkout(commit: str, folder: Path) -> Path:
    """Return a new directory in ``folder`` with the package of a commit."""
    archive = folder / "package.zip"
    command = ["git", "archive", f"--output={archive}", commit, "dbojax"]
    if subprocess.run(command, cwd=ROOT, check=False).returncode:
        raise SystemExit(f"This needs a clone with the commit {commit}.")
    shutil.unpack_archive(archive, folder / "checkout")
    return folder / "checkout"


def environment(folder: Path) -> dict[str, str]:
    """Return that in which ``python -P`` imports the package from ``folder``."""
    return os.environ | {"PYTHONPATH": f"{folder}{os.pathsep}{ROOT}"}
