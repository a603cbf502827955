"""A site that leaves ends those that wait for it, and no others."""

import contextlib
import os
import socket
import subprocess
import sys

import pytest

LOST = """
import os, signal, sys, time
import jax, numpy as np, dbojax as dbo
_, directory, how, who = sys.argv

def lose(state, history):
    if len(history) == 4 and jax.process_index() == int(who):
        print("leaving", flush=True)
        if how == "exit":
            sys.exit("reason")
        if how == "stop":
            os.kill(os.getpid(), signal.SIGSTOP)
        raise SystemExit if how == "raise" else LookupError
    if len(history) == 5 and jax.process_index():
        time.sleep(0.5)  # the other one asks the coordinator in the meantime
    seen.append(len(history))

def main():
    dbo.processes.start(heartbeat_timeout_seconds=10 if how == "stop" else 100)
    try:
        sys.exit(3)
    except SystemExit as caught:  # it must not end the process later
        assert caught.code == 3
    step = lambda key, v, _: (v / 2 + v.mean() * jax.random.uniform(key), {})
    given = step, jax.random.key(0), dbo.place(np.arange(2.0), dbo.mesh(2)), (), 9
    try:
        resumed, _ = dbo.run(*given, every=1, callbacks=[lose], checkpoint=directory)
    except LookupError:
        return 7
    assert seen[0] == 3 and (resumed == dbo.run(*given)[0]).all()
    if jax.process_index():  # it still evaluates when the other one has left
        wait = lambda *_: time.sleep(2)
        dbo.run(step, jax.random.key(0), np.ones(2), (), 1, callbacks=[wait])

seen = []
if how == "resume":
    dbo.nodes._departures._PATIENCE = dbo.nodes._departures.GRACE = 0.1
sys.exit(main())
"""
ELSEWHERE = """
import sys, jax, numpy as np, dbojax as dbo
dbo.processes.start()

def leave(*_):
    if jax.process_index() == 1:
        print("leaving", flush=True)
        raise SystemExit(7)

data = dbo.place(np.arange(3.0), dbo.mesh(3))
if sys.argv[1] == "before":
    leave()
problem = dbo.Problem(lambda x, y, b: (y - b) ** 4, lambda x, y, b: (y - x) ** 2)
dbo.minimize(problem, 5.0, 0.0, data, callbacks=[leave])
"""
HOOKS = """
import atexit, sys
atexit.register(print, "earlier handler")
sys.excepthook, leave = lambda kind, error, trace: print("hook:", error), sys.exit
import dbojax as dbo
dbo.processes.start()
assert sys.exit is leave
atexit.register(print, "later handler")
raise RuntimeError("crash")
"""


@contextlib.contextmanager
def started(n, script, *arguments):
    """Start sites by hand, since a launcher would end them."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    command, sites = [sys.executable, "-c", script, *map(str, arguments)], []
    with contextlib.ExitStack() as stack:
        for rank in range(n):
            env = os.environ | {"DBOJAX_PROCESS": f"{address} {n} {rank}"}
            site = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True)
            sites.append(stack.enter_context(site))
            stack.callback(site.kill)
        yield sites


@pytest.mark.parametrize(
    ("how", "who", "status", "shown"),
    [
        ("exit", 0, 1, "reason"),
        ("return", 1, 7, "process 1 has left"),
        ("raise", 0, 0, "process 0 has left"),
        ("stop", 1, None, "heartbeat"),
    ],
    ids=["exit", "return", "raise", "stop"],
)
def test_a_lost_site_ends_the_other_and_the_run_resumes(
    how, who, status, shown, tmp_path, capfd
):
    with started(2, LOST, tmp_path, how, who) as sites:
        assert "leaving\n" in sites[who].stdout
        # By itself, JAX waits for 100 s or more.
        assert sites[1 - who].wait(60 if how == "stop" else 30)
        assert how == "stop" or sites[who].wait(10) == status
    assert shown in capfd.readouterr().err
    with started(2, LOST, tmp_path, "resume", -1) as sites:
        assert [site.wait(300) for site in sites] == [0, 0]


@pytest.mark.parametrize("when", ["before", "during"])
def test_one_of_three_sites_leaves_minimize(when):
    with started(3, ELSEWHERE, when) as sites:
        assert "leaving\n" in sites[1].stdout
        assert [site.wait(60) for site in sites] == [1, 7, 1]


def test_the_users_hook_and_exit_handlers_run():
    with started(1, HOOKS) as [site]:
        printed, _ = site.communicate(timeout=200)
    assert printed.endswith("hook: crash\nlater handler\nearlier handler\n")
    assert site.returncode == 1
