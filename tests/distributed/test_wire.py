"""The example of a slow link in four processes: the kernel's bytes, and a kill."""

import json
import subprocess
import sys

import numpy as np
import pytest

from tests.distributed import hosts

PROCESS = """
import json, os, runpy, signal, sys
import jax, numpy as np, pytest, dbojax as dbo
from jax.experimental.multihost_utils import sync_global_devices
from dbojax._runner.callbacks import Watcher
from examples.slow_link import train as example
from tests.distributed import hosts

_, root, how = sys.argv
opened = set()
sys.addaudithook(lambda event, args: event == "open" and opened.add(str(args[0])))
dbo.processes.start()
me = jax.process_index()

def sent():
    sync_global_devices("counting")
    return hosts.loopback()

def die(state, history):
    if me == 2 and len(history) == 150:
        os.kill(os.getpid(), signal.SIGKILL)

def trained(name):
    sys.argv[1:], before = [f"{root}/{name}"], sent()
    names = runpy.run_path(example.__file__, run_name="__main__")
    leaves = [a.addressable_data(0) for a in jax.tree.leaves(names["state"])]
    return leaves, names["history"], sent() - before

if how == "killed":
    dbo.progress = lambda: Watcher(die)
(resumed, _, rest), (whole, history, size) = trained("killed"), trained("whole")
assert all(map(np.array_equal, resumed, whole))
assert {name[-9:] for name in opened if name[-9:-5] == "site"} == {f"site{me}.npz"}

def valid(x, y, batch):
    return batch.mean((y - batch.data) ** 2)

sizes, mesh = (2, 3, 0, 1), dbo.mesh(4)
problem = dbo.Problem(valid, lambda x, y, batch: valid(x, y, batch) + x * y**2)
data = dbo.shards([np.ones(k) for k in sizes], [np.full(k, 3.0) for k in sizes])
result = dbo.minimize(problem, 1.0, 0.0, dbo.place(data, mesh), bounds=(0, None))
assert abs(float(result.x) - 2) < 0.05
with pytest.raises(AssertionError, match="same in all processes"):
    dbo.place(np.full(3, me), mesh, 4)
rows = dbo.place(np.float32([1, 1, 1, 0]), mesh)  # a NaN in one process stops all
with pytest.raises(dbo.DivergedError):
    dbo.run(lambda key, v, _: (v / v, {}), jax.random.key(0), rows, (), 2)
last = (history[name][-1].item() for name in ("total_bytes", "accuracy"))
print(json.dumps([rest, size, *last]))
"""


@pytest.mark.release
def test_the_example_sends_what_it_reports_and_survives_a_kill(tmp_path):
    if not hosts.can_isolate():
        pytest.skip("needs a network namespace")
    rng = np.random.default_rng(0)
    centers = rng.standard_normal((10, 784), "f4") / 2
    for site in range(4):
        labels = rng.integers(10, size=400, dtype="i4")
        images = centers[labels] + rng.standard_normal((400, 784), "f4")
        arrays = {"train_images": images[:300], "train_labels": labels[:300]}
        arrays |= {"test_images": images[300:], "test_labels": labels[300:]}
        for name in ("killed", "whole"):
            (tmp_path / name).mkdir(exist_ok=True)
            np.savez(tmp_path / name / f"site{site}.npz", **arrays)
    (script := tmp_path / "process.py").write_text(PROCESS)
    launch = [sys.executable, "-m", "dbojax", "launch", "-n", "4", "--devices", "1"]
    command = hosts.isolated([*launch, script, tmp_path])
    assert subprocess.call([*command, "killed"], timeout=1200)
    printed = subprocess.check_output([*command, "resumed"], timeout=1200)
    rest, size, reported, accuracy = json.loads(printed.splitlines()[-1])
    assert 0.75 < size / reported < 1.3
    assert 0.4 < rest / size < 0.7
    assert accuracy > 0.95
