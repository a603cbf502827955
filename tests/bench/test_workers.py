"""Runs in worker processes. Each test has a child with one device and two cores."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time

import psutil
import pytest

pytestmark = [
    pytest.mark.skipif(
        sys.platform != "linux" or len(os.sched_getaffinity(0)) < 2,
        reason="needs Linux and two cores",
    ),
]

# No script here has a `__main__` guard.
PRELUDE = """
import dataclasses, json, os, signal, sys, threading, traceback, warnings
os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])
signal.signal(signal.SIGINT, signal.default_int_handler)
import jax, jax.numpy as jnp, numpy as np, pytest, dbojax as dbo
from dbojax import bench
from tests.bench import toys
bench.report.write = lambda results, out: None
table = lambda results: [row | {"seconds": 0} for row in results.rows()]
"""


@contextlib.contextmanager
def started(directory, code, *arguments):
    (directory / "script.py").write_text(PRELUDE + code)
    env = {k: v for k, v in os.environ.items() if k != "PJRT_NPROC"}
    env["JAX_COMPILATION_CACHE_DIR"] = str(directory.parent / "workers-xla")
    env["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
    command = [sys.executable, "script.py", *arguments]
    with (directory / "log").open("w") as log:
        child = psutil.Popen(
            command, cwd=directory, env=env, stderr=subprocess.STDOUT, stdout=log,
            process_group=0,
        )  # fmt: skip
    try:
        yield child
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        child.wait()
        print((directory / "log").read_text())


def until(condition, limit=300):
    deadline = time.monotonic() + limit
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return result


def workers(child):
    found = []
    with contextlib.suppress(psutil.Error):
        found += (p for p in child.children() if "LokyProcess" in " ".join(p.cmdline()))
    return found


def have_ended(processes):
    def is_gone(process):
        with contextlib.suppress(psutil.NoSuchProcess):
            return process.status() == psutil.STATUS_ZOMBIE
        return True

    return all(map(is_gone, processes))


LONG = """
bench.engine.executors.STALLED = 4.0
experiment = toys.experiment(tune=3, seeds=12, steps=8000, controls="first")
if sys.argv[1:]:
    results = bench.run(experiment, out="out")
    whole = bench.run(dataclasses.replace(experiment, jobs=1))
    assert table(results) == table(whole)
    assert results.comparisons[0].shared and not whole.comparisons[0].shared
    json.dump([results.computed, results.reused], open("counts", "w"))
else:
    bench.run(experiment, out="out")
"""


@pytest.mark.slow
def test_no_run_is_lost_and_no_process_stays_whatever_is_killed(tmp_path):
    def finished():
        return len(list(tmp_path.glob("out/finished/run-*.json")))

    def progress(runs):
        wanted = finished() + runs
        until(lambda: finished() >= wanted)

    with started(tmp_path, LONG) as child:
        progress(2)
        stopped, killed = until(lambda: len(workers(child)) == 2 and workers(child))
        stopped.suspend()
        killed.terminate()
        until(lambda: have_ended([stopped]))
        progress(2)
        left = child.children(recursive=True)
        os.killpg(child.pid, signal.SIGINT)
        assert child.wait(15)
        until(lambda: have_ended(left), 15)
    assert "KeyboardInterrupt" in (tmp_path / "log").read_text()
    with started(tmp_path, LONG) as child:
        progress(2)
        left = child.children(recursive=True)
        child.kill()
        until(lambda: have_ended(left), 15)
    before = finished()
    with started(tmp_path, LONG, "to the end") as child:
        assert child.wait(300) == 0
    assert json.loads((tmp_path / "counts").read_text()) == [2 * 15 - before, before]


NOTEBOOK = """
import importlib, flax.linen as nn
open("own.py", "w").write("def scale(): return 1.0")
sys.dont_write_bytecode = True
import own

class Model(nn.Module):
    @nn.compact
    def __call__(self, rows):
        return nn.Dense(1, param_dtype=float)(rows)[:, 0]

def task(model, seed):
    data = toys.ridge(seed)
    def loss(x, y, rows):
        return jnp.mean((model.apply(y, rows[0]) - rows[1]) ** 2) + x**2
    y0 = model.init(jax.random.key(seed), data.test[0])
    problem = dbo.Problem(loss, loss)
    return dbo.tasks.from_problem(problem, 0.0, y0, data.batch, data.test)

def mine(s):
    if os.getpid() != caller:
        print("built in a worker")
        warnings.warn("from a worker")
    step = own.scale() * factor() * s.lower_step
    return bench.METHODS["soba"].build(dataclasses.replace(s, lower_step=step))

def factor(): return 1.0

def run(jobs, method=mine):
    experiment = toys.experiment(task=task, model=Model(), methods=[method], jobs=jobs,
                                 step_sizes={method.__name__: (0.1, 0.01)})
    with jax.enable_x64():
        results = bench.run(experiment)
    y = results.comparisons[0].outcomes[0].solutions[0][1]
    assert y["params"]["Dense_0"]["bias"].dtype == np.float64
    return table(results)

caller = os.getpid()
with pytest.warns(UserWarning, match="from a worker"):
    first = run(2)
assert first == run(1)
def factor(): return 2.0
open("own.py", "w").write("def scale(): return 3.00")
importlib.reload(own)
assert run(2) == run(1) != first

lock = threading.Lock()
def locked(s):
    with lock:
        return mine(s)
assert [row | {"method": "mine"} for row in run(2, locked)] == run(1)

def failing(s, rounds=1):
    if os.getpid() != caller and rounds > 1:  # in a trial, after the check
        1 / 0  # the user's line
    return mine(s)
with pytest.raises(ZeroDivisionError) as caught:
    bench.run(toys.experiment(methods=[failing], grid={"rounds": [1, 2]}, jobs=2))
assert "the user's line" in str(caught.value.__cause__)

def crashing(s):
    if os.getpid() != caller:
        os._exit(3)
    return mine(s)
with pytest.raises(ChildProcessError, match="Two workers failed on crashing"):
    run(2, crashing)
"""


@pytest.mark.slow
def test_a_notebooks_objects_run_in_workers_as_they_are_now(tmp_path):
    with started(tmp_path, NOTEBOOK) as child:
        assert child.wait(400) == 0
    log = (tmp_path / "log").read_text()
    assert "built in a worker" in log
    assert (log.count("in this process"), "locked runs in this" in log) == (1, True)


ROUNDED = """
import resource, psutil
from benchmarks.performance.accelerator_rounding import rounding_of

@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Model:
    w: jax.Array

def task(seed):
    data = toys.ridge(seed)
    problem = dbo.Problem(*(lambda x, y, b, f=f: f(x, y.w, b) for f in data.problem))
    return dbo.tasks.from_problem(problem, data.x0, Model(data.y0), data.batch)

def losses(jobs):
    results = bench.run(toys.experiment(task=task, jobs=jobs))
    assert results.comparisons[0].shared == (jobs > 1)
    return np.array([row["validation_loss"] for row in results.rows()])

hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (psutil.Process().num_fds() + 12, hard))
exact = losses(2)
assert abs(losses(1) - exact).max() < 1e-6  # this process now has exact programs
with rounding_of("tpu"):
    here = losses(1)
    assert abs(losses(2) - here).max() < 1e-6 < 1e-5 < abs(exact - here).max()
"""


@pytest.mark.slow
def test_workers_get_descriptors_own_pytrees_and_the_emulated_rounding(tmp_path):
    with started(tmp_path, ROUNDED) as child:
        assert child.wait(300) == 0


HUNGRY = """
def hungry(s):
    soba = bench.METHODS["soba"].build(s)
    def step(key, state, batch):
        i = jax.random.randint(key, (), 2, 9)
        large = jnp.ones(3 * 10**8)
        large = jax.lax.fori_loop(0, i, lambda j, a: a.at[j].add(1), large)
        return soba.step(key, state._replace(x=state.x + 0 * large[i]), batch)
    return soba._replace(step=step)

bench.engine.execution._SETUP = 0  # both workers begin at once
sizes = {"hungry": (1.0, 0.1)}
experiment = toys.experiment(methods=[hungry], step_sizes=sizes, steps=3, jobs=2)
assert bench.run(experiment).computed == 2
"""


@pytest.mark.slow
def test_fewer_workers_run_under_a_limit_for_all_of_them_together(tmp_path):
    """The test is the kernel: it kills the largest process when the limit is passed."""
    limit, kills = 2.2e9, set()  # a step holds 1.2 GB, and a worker 0.5
    with started(tmp_path, HUNGRY) as child:

        def has_ended():
            with contextlib.suppress(psutil.Error):
                sizes = {each: each.memory_info().rss for each in workers(child)}
                if sum(sizes.values()) > limit and not kills & sizes.keys():
                    kills.add(largest := max(sizes, key=sizes.get))
                    largest.kill()
            return child.poll() is not None

        until(has_ended)
        assert (child.returncode, len(kills)) == (0, 1)


SIGNALED = """
import _thread
endless = toys.experiment(seeds=int(sys.argv[1]), steps=10**9, evaluations=10**5)
bench.engine.execution.Engine._advance = lambda *_: threading.Thread(
    target=_thread.interrupt_main).start()  # which wakes no lock, as on Windows
with pytest.raises(KeyboardInterrupt):
    bench.run(endless)
"""


@pytest.mark.slow
def test_an_interrupt_that_wakes_no_lock_ends_a_benchmark(tmp_path):
    with started(tmp_path, SIGNALED, "2") as child:
        assert child.wait(200) == 0
