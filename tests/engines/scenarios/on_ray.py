"""A Ray cluster of three hosts, one of which is killed and returns."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

from ray.cluster_utils import Cluster
from waiting import HOME, add_host, kill_host, record, signal, until

HERE = Path(__file__).parent
DRIVER = f"""
import ray, dbojax as dbo
ray.init()
dbo.distributed.ray_train.trainer(
    "{HERE}/c2dfb.py", ["disturbed", "--pause"], nodes=12, workers=(2, 3),
    elastic_resize_monitor_interval_s=5,
).fit()
"""


def wait(*names):
    def happened():
        assert driver.poll() is None, "The driver has ended."
        return all((HOME / name).exists() for name in names)

    until(happened, names)


cluster = Cluster(shutdown_at_exit=False)
add_host(cluster, "a", include_dashboard=False)
add_host(cluster, "b")
add_host(cluster, "c")
cluster.wait_for_nodes(timeout=600)
with open("driver.log", "w") as log:
    env = os.environ | {"RAY_ADDRESS": cluster.address}
    driver = subprocess.Popen(
        [sys.executable, "-c", DRIVER], stdout=log, stderr=log, env=env
    )
wait("paused a", "paused b", "paused c")
# A worker's title overwrites its environment.
workers = map(json.loads, (HOME / "workers.jsonl").read_text().splitlines())
kill_host("b", *(worker["pid"] for worker in workers if worker["host"] == "b"))
record("events", event="killed", time=time.time())
signal("killed")
wait("paused without the host")
record("events", event="returned", time=time.time())
add_host(cluster, "b")
assert driver.wait(900) == 0
subprocess.run([sys.executable, HERE / "c2dfb.py", "undisturbed"], check=True)
sys.stdout.flush()
os._exit(0)  # the end of the namespace stops the cluster
