"""Scripts on several machines, of which some fail."""

import os
import socket
import subprocess
import sys
import threading
import time

import pytest

from dbojax.distributed import supervisor as machines

# Saves a step every 0.1 s. Machine 1 fails at its first start, after step 3.
SCRIPT = """
import os, sys, time
from pathlib import Path
address, size, rank = os.environ["DBOJAX_PROCESS"].split()
folder, note = Path(sys.argv[1]), Path(os.environ["DBOJAX_SAVED"])
with open(folder / rank, "a") as log:
    log.write(size + " ")
first = len((folder / rank).read_text().split()) == 1
for step in range(1, int(sys.argv[2])):
    time.sleep(0.1)
    note.write_text(str(step))
    if step == 3 and rank == "1" and first:
        sys.exit(5)
sys.exit(int(sys.argv[3]))
"""


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Start a watcher for each machine; return a function that waits for them."""
    monkeypatch.setattr(machines, "_PAUSE", 0.05)
    monkeypatch.setattr(machines, "_SETTLE", 0.2)
    (tmp_path / "script.py").write_text(SCRIPT)
    probes = [socket.socket() for _ in range(3)]
    for probe in probes:
        probe.bind(("127.0.0.1", 0))
    addresses = [f"127.0.0.1:{probe.getsockname()[1]}" for probe in probes]
    for probe in probes:
        probe.close()
    codes, threads = [], []

    def start(*arguments, **options):
        command = [str(tmp_path / "script.py"), str(tmp_path), *map(str, arguments)]

        def watch():
            codes.append(machines.keep_running(addresses, command, **options))

        threads.append(threading.Thread(target=watch))
        threads[-1].start()

    def end():
        for thread in threads:
            thread.join(60)
        logs = [tmp_path / str(rank) for rank in range(3)]
        return codes, [log.read_text().split() for log in logs if log.exists()]

    return start, end


@pytest.mark.slow
def test_all_start_again_if_one_fails(run):
    start, end = run
    for _ in range(3):
        start(8, 0)
    assert end() == ([0, 0, 0], [["3", "3"]] * 3)


@pytest.mark.slow
def test_a_late_machine_joins_after_a_save(run, tmp_path):
    start, end = run
    for _ in range(2):
        start(30, 0, wait=0.5)
    log, deadline = tmp_path / "1", time.monotonic() + 60
    while not log.exists() or len(log.read_text().split()) < 2:
        assert time.monotonic() < deadline, "the script was not restarted"
        time.sleep(0.01)
    start(30, 0)
    codes, starts = end()
    assert codes == [0, 0, 0]
    assert starts == [["2", "2", "3"], ["2", "2", "3"], ["3"]]


def test_a_script_that_keeps_failing_ends(run):
    start, end = run
    start(1, 7, least=1, wait=0)
    assert end() == ([7], [["1"] * 3])


def test_wrong_addresses_are_explained():
    with pytest.raises(ValueError, match="different addresses, at least 1; got"):
        machines.keep_running(["a", "a"], ["script.py"])
    with pytest.raises(ValueError, match="belongs to this machine, or all are in use"):
        machines.keep_running(["192.0.2.77"], ["script.py"])
    with pytest.raises(ValueError, match=r"'localhost' is 127\S+ on this machine"):
        machines.keep_running(["localhost:0", "192.0.2.77"], ["script.py"])
    with pytest.raises(SystemExit, match="2"):
        machines.main(["192.0.2.77", "script.py"])


@pytest.mark.slow
@pytest.mark.skipif(
    sys.platform != "linux" or os.geteuid() != 0, reason="makes a network; needs root"
)
def test_three_machines_go_on_when_the_fourth_is_killed():
    found = subprocess.run(
        [sys.executable, "-m", "benchmarks.performance.fault_tolerance", "--short"],
        capture_output=True,
        text=True,
    )
    assert found.returncode == 0, found.stderr
