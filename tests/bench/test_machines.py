"""Workers fit their machine. Cgroups, Windows and Ray are stand-ins here."""

import os
import pickle
import runpy
import subprocess
import sys
import types
from unittest import mock

import jax
import loky
import numpy as np
import psutil
import pytest

import dbojax as dbo
from dbojax.bench import running
from dbojax.bench.engine import (
    dispatch,
    executors,
    layout,
    own_code,
    parcels,
    serving,
    stacking,
)
from dbojax.distributed import _ray_tasks, flower

GIB = 2**30


def write(top, files):
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(f"{text}\n")


@pytest.mark.parametrize(
    "files",
    [
        {
            "own": "0::/job/step",
            "job/memory.max": 3 * GIB,
            "job/memory.stat": f"anon {GIB}",
            "job/step/memory.max": "max",
            "job/step/memory.stat": "anon 0",
        },
        {
            "own": "4:memory:/job/step\n3:cpu,cpuacct:/a:b\n0::/",
            "memory/job/memory.limit_in_bytes": 2 * GIB,
            "memory/job/memory.stat": "total_rss 0",
        },
        {"memory.high": 2 * GIB, "memory.stat": "anon 0"},
    ],
)
def test_the_memory_limits_of_all_enclosing_cgroups_hold(tmp_path, monkeypatch, files):
    write(tmp_path, files)
    monkeypatch.setattr(layout, "_OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(psutil, "virtual_memory", lambda: mock.Mock(available=64 * GIB))
    assert layout.workers_in_memory(tmp_path) == 2


@pytest.mark.parametrize(("hard", "count"), [(20, 0), (256, 21), (4096, 128)])
def test_only_the_hard_limit_of_open_files_bounds_the_workers(monkeypatch, hard, count):
    resource = pytest.importorskip("resource")
    monkeypatch.setattr(resource, "getrlimit", lambda _: (20, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda *_: None)
    monkeypatch.setattr(psutil.Process, "num_fds", lambda _: 10)
    monkeypatch.setattr(layout, "workers_in_memory", lambda: 128)
    monkeypatch.setattr(executors, "_unused", [])
    with executors.processes(128) as lent:
        assert len(lent) == count


def test_results_move_to_the_device_that_scores():
    elsewhere = jax.device_put(np.zeros(2), jax.devices()[1])
    array, shape = stacking.on_one_device((elsewhere, jax.ShapeDtypeStruct((2,), int)))
    assert array.devices() == shape.sharding.device_set == {jax.devices()[0]}
    assert stacking.on_one_device(array) is array


def test_libraries_are_installed_wherever_they_lie(tmp_path, monkeypatch):
    files = {
        "lib": "lib/__init__.py",
        "single": "single.py",
        "of_cluster": "site-packages/of_cluster.py",
        "lib_of_mine": "lib_of_mine.py",
    }
    write(tmp_path, {"lib-1.dist-info/RECORD": "lib/__init__.py,,\nsingle.py,,"})
    for directory in tmp_path, tmp_path / "site-packages":
        monkeypatch.syspath_prepend(directory)
    for name, file in files.items():
        monkeypatch.setitem(sys.modules, name, module := types.ModuleType(name))
        module.__file__ = str(tmp_path / file)
    assert own_code.modules().keys() & files.keys() == {"lib_of_mine"}


CLASSES = """
import dataclasses, mailbox, pickle, sys, typing, chex, equinox, jax
from flax import struct
from jax import tree_util as tu
from dbojax.bench.engine import parcels

@tu.register_dataclass
@dataclasses.dataclass
class Data:
    w: float
    name: str = dataclasses.field(default="a", metadata={"static": True})

@tu.register_dataclass
@dataclasses.dataclass
class Sub(Data):
    more: None = None

@struct.dataclass
class Struct:
    w: float

class Node(struct.PyTreeNode):
    w: float
    name: str = struct.field(False, default="a")

class Module(equinox.Module):
    w: float
    name: str = equinox.field(static=True, default="a")

@chex.dataclass
class Chex:
    w: float

class Named(typing.NamedTuple):
    w: float

@tu.register_pytree_node_class
class Plain:
    def __init__(self, w): self.w = w
    def tree_flatten(self): return [self.w], None
    @classmethod
    def tree_unflatten(cls, _, children): return cls(*children)

@tu.register_pytree_with_keys_class
class Keyed(Plain):
    def tree_flatten_with_keys(self): return [(tu.GetAttrKey("w"), self.w)], None

class Hidden(Plain): pass
keys, make = Keyed.tree_flatten_with_keys, Hidden.tree_unflatten
tu.register_pytree_with_keys(Hidden, keys, make, Plain.tree_flatten)

classes = Data, Sub, Struct, Node, Module, Chex, Named, Plain, Keyed, Hidden
trees = [cls(w=1.0) for cls in classes]
Error = mailbox.Error  # a library's class
tu.register_pytree_node(Error, lambda e: (e.args, 0), lambda _, a: Error(*a))
pickle.dump({
    type(tree).__name__: parcels.pack((tree, *jax.tree.flatten_with_path(tree)))[0]
    for tree in [*trees, mailbox.Error(1.0)]
}, sys.stdout.buffer)
"""


@pytest.fixture(scope="module")
def pickled():
    return pickle.loads(subprocess.check_output([sys.executable, "-c", CLASSES]))


@pytest.mark.parametrize(
    "name",
    [
        "Data",
        "Sub",
        "Struct",
        "Node",
        "Module",
        "Chex",
        "Named",
        "Plain",
        "Keyed",
        "Error",
    ],
)
def test_a_pytree_class_arrives_with_its_registration(pickled, name):
    for _ in range(2):
        tree, leaves, structure = parcels.unpack(pickled[name], {}, {})
        assert jax.tree.flatten_with_path(tree) == (leaves, structure)
        assert jax.tree.leaves(jax.tree.map(lambda a: 2 * a, tree)) == [2]


def test_a_class_that_would_lose_its_keys_is_refused(pickled):
    with pytest.raises(pickle.UnpicklingError, match=r"Hidden.*register_dataclass"):
        parcels.unpack(pickled["Hidden"], {}, {})


def test_without_sigkill_any_death_may_be_for_lack_of_memory(monkeypatch):
    death = loky.BrokenProcessPool("A worker process was unexpectedly terminated.")
    monkeypatch.setattr("signal.SIGKILL", 9, raising=False)
    assert not dispatch._may_lack_memory(death)
    assert dispatch._may_lack_memory(MemoryError())
    monkeypatch.delattr("signal.SIGKILL")
    assert dispatch._may_lack_memory(death)


def test_a_worker_of_an_unknown_pool_is_not_stalled():
    worker = executors.Process({})
    worker._pool = object()
    assert not worker.is_stalled()


@pytest.mark.parametrize("kind", ["CPU", "GPU", "TPU"])
def test_a_ray_task_owns_its_accelerator(monkeypatch, kind):
    ray = mock.MagicMock(cluster_resources=lambda: {"CPU": 8.0} | {kind: 4.0})
    monkeypatch.setattr(_ray_tasks._check, "require", lambda *_: ray)
    worker, shared = executors.Worker(_ray_tasks.RayExecutor()), parcels.Shared()
    asked = ray.remote.call_args.kwargs
    assert worker.executor.slots == 4
    assert asked["num_gpus"] == (kind == "GPU")
    assert asked["resources"].get("TPU", 0) == (kind == "TPU")
    worker.request(shared)
    assert asked["max_calls"] == len(worker.request(shared).parcels) == (kind != "CPU")


def test_the_caller_of_ray_leaves_the_accelerators_alone():
    config = mock.Mock(values={"jax_platforms": None})
    with mock.patch.dict(os.environ, clear=True), mock.patch("jax.config", config):
        _ray_tasks.spare_accelerators()
        assert os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] == "false"
        _ray_tasks.spare_accelerators(for_good=True)
    config.update.assert_called_once_with("jax_platforms", "cpu")


def test_an_executor_and_its_caller_preallocate_nothing(monkeypatch):
    name, seen = "XLA_PYTHON_CLIENT_PREALLOCATE", []

    def jobs_of(*_):  # which starts JAX
        seen.append(os.environ.pop(name, None))
        raise InterruptedError

    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(running, "jobs_of", jobs_of)
    for executor in None, mock.Mock():
        with pytest.raises(InterruptedError):
            running.run(dbo.bench.Experiment(), executor=executor)
    assert seen == [None, "false"]
    request = executors.Worker(mock.Mock()).request(type)
    serving.serve(request)
    assert name not in os.environ  # a thread of the caller
    serving.serve(request._replace(caller=("another host", 1)))
    assert os.environ[name] == "false"


def test_a_process_of_flower_preallocates_nothing_unless_asked(monkeypatch):
    name = "XLA_PYTHON_CLIENT_PREALLOCATE"

    def after_import(**variables):
        with mock.patch.dict(os.environ, variables, clear=True):
            runpy.run_path(flower.__file__)
            return os.environ.get(name)

    monkeypatch.delitem(sys.modules, "flwr", raising=False)
    assert after_import() is None
    monkeypatch.setitem(sys.modules, "flwr", types.ModuleType("flwr"))
    assert after_import() == "false"
    assert after_import(**{name: "true"}) == "true"
