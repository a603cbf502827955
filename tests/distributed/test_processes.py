"""Runs over several processes, and runs that are killed."""

import os
import signal
import subprocess
import sys
import time
from unittest import mock

import jax
import numpy as np
import pytest
from jax._src import distributed

import dbojax as dbo
from dbojax._checkpoint import listing, paths
from dbojax.cli import main
from tests.helpers import runs as walks

FAILS = """
import os, sys, time
if os.environ["DBOJAX_PROCESS"].split()[1:] == ["3", "1"]:
    sys.exit(int(sys.argv[1]))
time.sleep(60)
"""
STARTS = """
import faulthandler
import jax.numpy as jnp, optax, dbojax as dbo
dbo.processes.start()
faulthandler.dump_traceback_later(200, exit=True)
mesh, inner, server = dbo.mesh(4), optax.adamw(0.01), dbo.channels.server()
tx = dbo.optim.local_updates(inner, optax.sgd(1.0), server, 10, nodes=4, mesh=mesh)
tx.init(dbo.place(dbo.replicate(jnp.zeros(3), 4), mesh))
"""
ENDS = """
import os, signal, sys, time
import dbojax, jax
dbojax.processes.start()
assert jax.device_count() == 2 * jax.local_device_count() == 4
if jax.process_index():
    if sys.argv[1] == "killed":
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(60)
    raise ValueError("this process has failed")
jax.distributed.shutdown()  # waits for the other one
"""


@pytest.fixture(autouse=True)
def _children_use_cpus(monkeypatch):
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")


def test_launch_ends_all_processes_when_one_fails(tmp_path):
    (tmp_path / "fails.py").write_text(FAILS)
    begin, before = time.monotonic(), signal.getsignal(signal.SIGTERM)
    status = main(["launch", "-n", "3", str(tmp_path / "fails.py"), "7"])
    signal.signal(signal.SIGTERM, before)
    assert status == 7
    assert time.monotonic() - begin < 30


@pytest.mark.parametrize(
    ("how", "status", "shown"),
    [("raises", 1, "this process has failed"), ("killed", -signal.SIGTERM, "")],
)
def test_a_process_that_ends_does_not_wait(how, status, shown, tmp_path, capfd):
    (tmp_path / "ends.py").write_text(ENDS)
    begin = time.monotonic()
    command = [str(tmp_path / "ends.py"), how]
    assert dbo.processes.launch(command, 2, devices=2) == status
    assert time.monotonic() - begin < 50
    assert shown in capfd.readouterr().err


def test_who_waits_says_so(monkeypatch, capsys):
    monkeypatch.setattr(dbo.processes, "_SILENT", 0.01)
    with dbo.processes._told_to_wait("first:1234"):
        time.sleep(0.2)
    assert "waiting for the other processes at first:1234" in capsys.readouterr().err


def walk(folder, result, *options):
    """A run in a process of its own, or in several."""
    command = [sys.executable, *options, walks.__file__, folder, result]
    return subprocess.Popen(list(map(str, command)))


def steps(folder):
    """The checkpoints of a run."""
    return sorted({entry.step for entry in listing.entries(paths.resolve(folder))})


def wait_for(condition, child):
    while not condition():
        assert child.poll() is None, "the run has ended early"
        time.sleep(0.001)


def same(ours, theirs, rtol=0.0):
    with np.load(ours) as one, np.load(theirs) as other:
        assert one.files == other.files
        for name in set(one.files) - {"seconds"}:
            np.testing.assert_allclose(one[name], other[name], rtol, rtol, err_msg=name)


def test_two_processes_give_the_same_as_one(tmp_path):
    one, two, moved = (tmp_path / name for name in ("one.npz", "two.npz", "moved.npz"))
    walks.main(tmp_path / "one", one)
    launch = ("-m", "dbojax", "launch", "-n", "2", "--devices", "4")
    assert walk(tmp_path / "two", two, *launch).wait() == 0
    same(two, one, 1e-12)
    # Killed on its way, with all its processes, a run continues in one.
    child = walk(tmp_path / "moved", moved, *launch)
    wait_for(lambda: len(steps(tmp_path / "moved")) > 1, child)
    child.terminate()
    assert child.wait() == 128 + signal.SIGTERM
    # A kill can fall between the two parts of a save. Make that the case every time.
    last = steps(tmp_path / "moved")[-1]
    entries = listing.entries(paths.resolve(tmp_path / "moved"))
    listing.remove([entry for entry in entries if entry.step == last][1:])
    with (
        pytest.warns(UserWarning, match=f"Saving step {last} moved"),
        pytest.warns(UserWarning, match=f"step {last} lacks some arrays"),
    ):
        walks.main(tmp_path / "moved", moved)
    same(moved, one, 1e-12)


@pytest.mark.slow
def test_processes_with_a_folder_each_give_the_same_as_one(tmp_path):
    one, two = tmp_path / "one.npz", tmp_path / "two.npz"
    walks.main(tmp_path / "one", one)
    launch = ("-m", "dbojax", "launch", "-n", "2", "--devices", "4")
    child = walk(tmp_path / "{}", two, *launch)
    wait_for(lambda: len(steps(tmp_path / "1")) > 1, child)
    child.terminate()
    assert child.wait() == 128 + signal.SIGTERM
    assert walk(tmp_path / "{}", two, *launch).wait() == 0
    same(two, one, 1e-12)
    with pytest.raises(ValueError, match="lacks some arrays"):
        walks.main(tmp_path / "0", two)


@pytest.mark.slow
def test_a_second_start_with_a_compilation_cache_ends(tmp_path, monkeypatch):
    (script := tmp_path / "script.py").write_text(STARTS)
    monkeypatch.setenv("JAX_COMPILATION_CACHE_DIR", str(cache := tmp_path / "cache"))
    monkeypatch.setenv("JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS", "0")
    for _ in range(2):
        assert not dbo.processes.launch([str(script)], 2, devices=1)
        assert any(cache.glob("*-cache"))


def options_for(monkeypatch, **variables):
    """What `start` would pass to JAX, given the variables of a launcher."""
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    return dbo.processes._from_environment(None)


@pytest.mark.parametrize(
    ("size", "rank", "local_size", "local_rank"),
    [
        ("PMI_SIZE", "PMI_RANK", "MPI_LOCALNRANKS", "MPI_LOCALRANKID"),
        [
            f"OMPI_COMM_WORLD_{name}"
            for name in ["SIZE", "RANK", "LOCAL_SIZE", "LOCAL_RANK"]
        ],
    ],
    ids=["MPICH", "Open MPI 5"],
)
def test_mpirun_joins_its_processes(monkeypatch, size, rank, local_size, local_rank):
    here = {size: "4", rank: "3", local_size: "4", local_rank: "3"}
    options = options_for(monkeypatch, **here)
    assert options["coordinator_address"].startswith("127.0.0.1:")
    assert (options["num_processes"], options["process_id"]) == (4, 3)
    assert options["local_device_ids"] == [3]
    with pytest.raises(ValueError, match="Set `JAX_COORDINATOR_ADDRESS=host:1234`"):
        options_for(monkeypatch, **{local_size: "2"})
    monkeypatch.setenv("JAX_COORDINATOR_ADDRESS", "first:1234")
    assert options_for(monkeypatch)["coordinator_address"] == "first:1234"


BY_HAND = {"DBOJAX_PROCESS": "127.0.0.1:1234 4 3"}  # also that of `launch`
ONE_PER_HOST = {"JAX_COORDINATOR_ADDRESS": "192.0.2.1:1234"} | {
    f"OMPI_COMM_WORLD_{name}": value
    for name, value in {"SIZE": 4, "RANK": 3, "LOCAL_SIZE": 1, "LOCAL_RANK": 0}.items()
}
OPEN_MPI_4 = {"OMPI_MCA_orte_hnp_uri": "1.0;tcp://192.0.2.1:1234"}
IN_SLURM = {
    f"SLURM_{name}": "localhost" if name == "STEP_NODELIST" else "0"
    for name in ("JOB_ID", "STEP_NODELIST", "NTASKS", "PROCID", "LOCALID")
}
SRUN = IN_SLURM | {"SLURM_NTASKS": 4, "SLURM_PROCID": 3, "SLURM_STEP_NUM_TASKS": 4}
TWO_PER_HOST = SRUN | {"SLURM_STEP_NUM_NODES": 2, "SLURM_LOCALID": 1}
TORCHRUN = {"TORCHELASTIC_RUN_ID": "a", "MASTER_ADDR": "192.0.2.1", "MASTER_PORT": 80}
TORCHRUN |= {"WORLD_SIZE": 4, "RANK": 3, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1}


@pytest.mark.parametrize(
    ("variables", "options", "gpus"),
    [
        (BY_HAND, {}, "3"),
        (BY_HAND, {"local_device_ids": [0, 1]}, "0,1"),
        (BY_HAND | {"JAX_LOCAL_DEVICE_IDS": "5"}, {}, "5"),
        (BY_HAND | {"CUDA_VISIBLE_DEVICES": "4,5,6,7"}, {}, "3"),
        (BY_HAND | {"CUDA_VISIBLE_DEVICES": "7"}, {}, "all"),
        ({"DBOJAX_PROCESS": "localhost:1234 1 0"}, {}, "all"),
        ({"DBOJAX_PROCESS": "192.0.2.1:1234 4 3"}, {}, "all"),
        (
            {},
            {"coordinator_address": "[::1]:1", "num_processes": 2, "process_id": 1},
            "1",
        ),
        (ONE_PER_HOST, {}, "all"),
        (ONE_PER_HOST | OPEN_MPI_4, {}, "all"),
        (ONE_PER_HOST | IN_SLURM, {}, "all"),
        (ONE_PER_HOST | OPEN_MPI_4 | {"OMPI_COMM_WORLD_LOCAL_SIZE": 2}, {}, "0"),
        (SRUN | {"SLURM_STEP_NUM_NODES": 4}, {}, "all"),
        (TWO_PER_HOST, {}, "1"),
        (TWO_PER_HOST | {"CUDA_VISIBLE_DEVICES": "1"}, {}, "all"),  # `--gpus-per-task`
        (TORCHRUN | IN_SLURM, {}, "all"),
        (TORCHRUN | {"LOCAL_WORLD_SIZE": 2, "LOCAL_RANK": 1}, {}, "1"),
    ],
)
def test_a_process_gets_its_own_gpus(variables, options, gpus, monkeypatch):
    """JAX's own code reads the arguments, until it would connect."""
    config, connect = mock.MagicMock(), mock.Mock(side_effect=InterruptedError)
    monkeypatch.setattr(os, "environ", {k: str(v) for k, v in variables.items()})
    monkeypatch.setattr("jax._src.distributed.config", config)
    monkeypatch.setattr("jax._src.distributed._get_mtls_kwargs", connect)
    monkeypatch.setattr(jax.distributed, "initialize", distributed.State().initialize)
    with pytest.raises(InterruptedError):
        dbo.processes.start(**options)
    settings = dict(call.args for call in config.update.call_args_list)
    assert settings.get("jax_cuda_visible_devices", "all") == gpus


def test_torchrun_joins_its_processes(monkeypatch):
    torchrun = {"TORCHELASTIC_RUN_ID": "a", "MASTER_ADDR": "first", "MASTER_PORT": "80"}
    assert options_for(monkeypatch, **torchrun, WORLD_SIZE="1", RANK="0") is None
    # As under `srun torchrun`, with one process per host that uses all its GPUs.
    options = options_for(monkeypatch, **STEP, WORLD_SIZE="4", RANK="3", LOCAL_RANK="1")
    expected = {"coordinator_address": "first:80", "num_processes": 4, "process_id": 3}
    assert options == expected | {"local_device_ids": []}
    options = options_for(
        monkeypatch, TORCHELASTIC_USE_AGENT_STORE="True", LOCAL_WORLD_SIZE="2"
    )
    assert options["coordinator_address"] == "first:81"
    assert options["local_device_ids"] == [1]


@pytest.mark.parametrize("given", ["first 2 0", "first:1 2", "first:1 2 2", "2 0 a:1"])
def test_a_wrong_line_says_what_to_type(monkeypatch, given):
    with pytest.raises(ValueError, match=r"train\.py`; got '"):
        options_for(monkeypatch, DBOJAX_PROCESS=given)


STEP = {"SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_NODELIST": "localhost"}
MPICH = {"PMI_SIZE": "4", "PMI_RANK": "3", "MPI_LOCALNRANKS": "2"}
OPEN_MPI = {
    f"OMPI_COMM_WORLD_{name}": value
    for name, value in {"SIZE": "4", "RANK": "3", "LOCAL_SIZE": "2"}.items()
}


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        (STEP | MPICH | {"MPI_LOCALRANKID": "1"}, (3, [1])),
        (STEP | OPEN_MPI | {"OMPI_COMM_WORLD_LOCAL_RANK": "1"}, (3, [1])),
        (
            STEP | MPICH | {"MPI_LOCALRANKID": "1", "JAX_LOCAL_DEVICE_IDS": "2"},
            (3, None),
        ),
        # `srun --mpi=pmi2`, whose variables JAX reads
        (STEP | {"PMI_SIZE": "2", "PMI_RANK": "1"}, (None, None)),
        (STEP | MPICH | {"DBOJAX_PROCESS": "localhost:1 2 0"}, (0, None)),
    ],
)
def test_the_innermost_launcher_gives_the_rank(monkeypatch, variables, expected):
    options = options_for(monkeypatch, **variables)
    assert (options.get("process_id"), options.get("local_device_ids")) == expected


def test_ranks_under_wrapper_scripts_agree_on_a_port(monkeypatch):
    """MPICH starts each rank in a new session."""
    show = "import dbojax; print(dbojax.processes._shared_port())"
    wrapped = ["sh", "-c", '"$@"; true', "sh", sys.executable, "-c", show]
    port = subprocess.check_output(wrapped, start_new_session=True)
    assert int(port) == 61440 + os.getpid() % 4096
    monkeypatch.setenv("JAX_COORDINATOR_PORT", "1234")
    assert dbo.processes._shared_port() == 1234


def test_this_jax_has_the_private_names():
    _, cpu_client = dbo._helpers._private_jax.gloo()
    assert callable(cpu_client)
    assert callable(dbo._helpers._private_jax.exit_handler())


@pytest.mark.parametrize(
    ("address", "is_bound"),
    [("192.0.2.1:1234", True), ("[2001:db8::1]:1234", True), ("host.invalid:1", False)],
)
def test_a_numeric_address_of_the_coordinator_is_bound(address, is_bound, monkeypatch):
    options = {}

    def initialize(**given):  # nothing is contacted
        options.update(given)
        raise InterruptedError

    monkeypatch.setattr(jax.distributed, "initialize", initialize)
    monkeypatch.setattr(os, "environ", {"DBOJAX_PROCESS": f"{address} 2 0"})
    with pytest.raises(InterruptedError):
        dbo.processes.start()
    assert options.get("coordinator_bind_address") == (address if is_bound else None)
