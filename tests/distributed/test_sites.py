"""Sites compare their arguments, and listen on loopback."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.distributed import hosts

LAUNCH = [sys.executable, "-m", "dbojax", "launch", "-n", "2", "--devices", "1"]
LISTENS = """
import os, socket, subprocess, dbojax as dbo
os.environ.pop("JAX_COORDINATOR_BIND_ADDRESS")  # as if started by hand
assert socket.gethostbyname(socket.gethostname()) == "192.0.2.7"
dbo.processes.start()
subprocess.run(["ss", "-Hltn"])
dbo.nodes._sites.gather(None)
"""
SECOND_ADDRESS = """
ip address add 192.0.2.7/32 dev lo
hostname site
printf '127.0.0.1 localhost\\n192.0.2.7 site\\n' > hosts
mount --bind hosts /etc/hosts
exec "$@"
"""


@pytest.mark.slow
def test_differences_are_reported_before_the_first_step():
    at_two_sites("ef_soba", "c2dfb", "fg2u", "rabo", "cd_adam", "others")


@pytest.mark.slow
def test_each_site_reads_its_own_model():
    at_two_sites("own_models")


def at_two_sites(*checks):
    command = [*LAUNCH, str(Path(__file__).with_name("two_sites.py")), *checks]
    subprocess.run(
        hosts.isolated(command) if hosts.can_isolate() else command,
        check=True,
        timeout=900,
    )


def test_local_processes_listen_on_loopback_alone(tmp_path):
    if not hosts.can_isolate():
        pytest.skip("needs a network namespace")
    (tmp_path / "listens.py").write_text(LISTENS)
    named = ["unshare", "--uts", "--mount", "sh", "-ec", SECOND_ADDRESS, "sh"]
    command = hosts.isolated([*named, *LAUNCH, "listens.py"])
    print(
        lines := subprocess.check_output(command, cwd=tmp_path, text=True, timeout=300)
    )
    addresses = [line.split()[3] for line in lines.splitlines() if "LISTEN" in line]
    assert len(addresses) >= 3  # the coordinator, and Gloo in each process
    assert all("127.0.0.1" in address for address in addresses)
