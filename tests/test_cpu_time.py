"""A test that exceeds the limit of CPU time is listed."""

import subprocess
import sys

TESTS = """
import subprocess, sys, time
from tests import cpu_time

cpu_time.LIMIT = 0.2
BUSY = "import time\\nwhile time.process_time() < 0.4: pass"

def test_child():
    subprocess.run([sys.executable, "-c", BUSY])

def test_sleeper():
    time.sleep(0.4)
"""


def test_child_processes_count_and_waiting_does_not(tmp_path):
    (tmp_path / "test_two.py").write_text(TESTS, "utf-8")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.cpu_time"]
    printed = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert "s  test_two.py::test_child" in printed
    assert "test_sleeper" not in printed
