"""Run tests from a bare checkout: `python3 tests/run.py [pytest's options]`.

Without options, it runs the tests that are marked `core`. Options select as in pytest.
It uses `.venv` if the interpreter lacks a dependency.
"""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
# A file's tests share compiled programs, cached tasks and fixtures: on one worker.
# Files go out in the order of pyproject.toml; otherwise those of few tests
# come last, long as they may take, and one worker idles.
TOGETHER = ["--dist", "loadfile", "--no-loadscope-reorder"]
WORKERS = ["-n", "logical", "--maxprocesses", "4"]  # each takes gigabytes of memory


def core_files():
    """Return the files with core tests, since importing all others takes a minute."""
    files = sorted(ROOT.glob("tests/**/test_*.py"))
    return [file for file in files if "mark.core" in file.read_text("utf-8")]


def main(options):
    sys.path[0] = str(ROOT)
    from benchmarks.bootstrap import ensure

    ensure("test")
    pytest = [sys.executable, "-m", "pytest", "-q", *WORKERS, *TOGETHER]
    options = options or ["-m", "core", *core_files()]
    return subprocess.call([*pytest, *options], cwd=ROOT)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
