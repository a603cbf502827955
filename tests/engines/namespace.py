"""Ray and Flower contact outside addresses by default, so they run in a namespace."""

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent


def isolated(engine, home, scenario):
    """Run a scenario; with `DBOJAX_ENGINES`, one that cannot run is a failure."""
    stop = pytest.fail if os.environ.get("DBOJAX_ENGINES") else pytest.skip
    if importlib.util.find_spec(engine) is None:
        stop(f"{engine} is not installed.")
    probe = ["unshare", "--net", "--uts", "--pid", "--mount-proc", "--fork", "true"]
    probe[1:1] = ["--map-root-user"] * bool(os.getuid())
    probed = subprocess.run(["env", *probe], capture_output=True, text=True)
    if probed.returncode:
        stop(f"Namespaces cannot be made here. {probed.stderr}")
    script = HERE / "scenarios" / scenario
    command = ["bash", HERE / "isolated.sh", sys.prefix, home, "python", script]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=3000)
    print(ended.stdout)
    logs = (f"{log.name}:\n{log.read_text()[-3000:]}" for log in home.glob("*.log"))
    assert ended.returncode == 0, "\n".join([*logs, ended.stderr[-5000:]])


def lines(path):
    """Return the records of a JSON Lines file."""
    return [json.loads(line) for line in path.read_text().splitlines()]
