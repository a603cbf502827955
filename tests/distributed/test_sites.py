"""Sites compare their arguments, end when one is lost, and listen on loopback."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.performance.network import hosts

pytestmark = pytest.mark.slow
LAUNCH = [sys.executable, "-m", "dbojax", "launch", "-n", "2", "--devices", "1"]
LOST = """
import os, signal, sys
import jax, numpy as np, dbojax as dbo
_, directory, how, who = sys.argv
dbo.processes.start(heartbeat_timeout_seconds=10 if how == "stop" else 100)
try:
    sys.exit(3)
except SystemExit as caught:  # it must not end the process later
    assert caught.code == 3

def lose(state, history):
    if len(history) == 4 and jax.process_index() == int(who):
        sys.exit("reason") if how == "exit" else os.kill(os.getpid(), signal.SIGSTOP)
    seen.append(len(history))

step = lambda key, v, _: (v / 2 + v.mean() * jax.random.uniform(key), {})
seen = []
given = step, jax.random.key(0), dbo.place(np.arange(2.0), dbo.mesh(2)), (), 9
resumed, _ = dbo.run(*given, every=1, callbacks=[lose], checkpoint=directory)
assert seen[0] == 3 and (resumed == dbo.run(*given)[0]).all()
"""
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


def test_differences_are_reported_before_the_first_step():
    checks = "ef_soba", "c2dfb", "fg2u", "rabo", "cd_adam", "others"
    command = [*LAUNCH, str(Path(__file__).with_name("two_sites.py")), *checks]
    subprocess.run(
        hosts.isolated(command) if hosts.can_isolate() else command,
        check=True,
        timeout=900,
    )


@pytest.mark.parametrize(("how", "who"), [("exit", 0), ("stop", 1)])
def test_a_lost_site_ends_the_other_and_the_run_resumes(how, who, tmp_path, capfd):
    (script := tmp_path / "lost.py").write_text(LOST)
    given = [script, tmp_path / "run"]
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    sites = [
        subprocess.Popen(
            [sys.executable, *given, how, str(who)],
            env=os.environ | {"DBOJAX_PROCESS": f"{address} 2 {rank}"},
        )
        for rank in range(2)
    ]
    try:
        assert sites[1 - who].wait(90)  # by itself, JAX waits for 100 s or more
        assert how == "stop" or sites[who].wait(10) == 1
    finally:
        for site in sites:
            site.kill()
            site.wait()
    assert ("reason" if how == "exit" else "heartbeat") in capfd.readouterr().err
    subprocess.run([*LAUNCH, *given, "resume", "-1"], check=True, timeout=300)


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
