"""A tuned sweep on one host, and on a Ray cluster of two, one of which is killed."""

import json
import os
import subprocess
import sys
from pathlib import Path

from ray.cluster_utils import Cluster
from waiting import HOME, add_host, kill_host, until

OWN = """
import json, os
import dbojax as dbo

def mine(setting):
    with open(os.path.expanduser("~/workers.jsonl"), "a") as file:
        print(json.dumps([os.environ.get("HOST"), os.getpid()]), file=file)
    return dbo.bench.METHODS["d_soba"].build(setting)
"""
FLAGS = "--task quadratic --methods own.py:mine --sweep graph=ring,complete --tune 6"
COMMAND = [sys.executable, "-m", "dbojax", "bench", *FLAGS.split(), "--steps", "20000"]


def traced_on(host):
    lines = (HOME / "workers.jsonl").read_text().splitlines()
    return {pid for name, pid in map(json.loads, lines) if name == host}


Path("own.py").write_text(OWN)
subprocess.run([*COMMAND, "--jobs", "1", "--out", "one"], check=True)
cluster = Cluster(shutdown_at_exit=False)
add_host(cluster, "a", include_dashboard=False)
add_host(cluster, "b")
cluster.wait_for_nodes(timeout=600)
env = os.environ | {"RAY_ADDRESS": cluster.address}
driver = subprocess.Popen([*COMMAND, "--executor", "ray", "--out", "ray"], env=env)


def is_under_way():
    assert driver.poll() is None, "The command has ended."
    finished = list(HOME.glob("ray/finished/run-*.json"))
    return len(finished) >= 3 and traced_on("a") and traced_on("b")


until(is_under_way, "runs on both hosts")
kill_host("b", *traced_on("b"))
assert len(list(HOME.glob("ray/finished/run-*.json"))) < 18, "The kill came too late."
assert driver.wait(900) == 0
sys.stdout.flush()
os._exit(0)  # the end of the namespace stops the cluster
