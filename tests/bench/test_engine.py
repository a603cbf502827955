"""Runs at once: in batches, on several devices, and on an executor."""

import argparse
import collections
import dataclasses
import gc
import re
import threading
from concurrent.futures import Executor, Future, ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax import bench
from dbojax._tracing import executables as guard
from dbojax._tracing import jaxprs
from dbojax.bench import command, comparing, presets
from dbojax.bench.engine import executables, layout, parcels, stacking, training
from dbojax.bench.engine.training import Trainer
from dbojax.bench.registry import problems
from dbojax.bench.registry.trainers import Trainers
from dbojax.bench.report import tables
from dbojax.channels import _links
from tests.bench import toys

SIZES = {"upper_step": 0.5, "linear_step": 0.01}
RUNS = [
    (seed, SIZES | {"lower_step": step})
    for seed, step in ((0, 0.1), (1, 0.05), (1, 1e200))
]


def machine(monkeypatch, backend="cpu", devices=1, cores=1):
    available = jax.devices()[:devices]
    monkeypatch.setattr(jax, "default_backend", lambda: backend)
    monkeypatch.setattr(jax, "devices", lambda: available)
    monkeypatch.setattr(jax, "device_count", lambda: devices)
    monkeypatch.setattr(layout, "cores", lambda: cores)


def on_nodes(n):
    def task(seed):
        whole = toys.ridge(seed)
        batch = jax.tree.map(lambda leaf: leaf[:n], whole.batch)
        return dbo.tasks.from_problem(
            whole.problem, whole.x0, whole.y0, batch, whole.test
        )

    return task


def compressed(**changes):
    fields = {"methods": ["c_soba:linear_step=0.01"], "compressor": "random_k:2"}
    table = Trainers(toys.experiment(**fields | changes))
    return table[table.entries[0]], [table.run(*each) for each in RUNS]


def curves(trainer, runs, *more):
    return [each.curve for each in trainer.train(runs, *more)]


def assert_same(curves, wanted):
    for curve, other in zip(curves, wanted, strict=True):
        assert curve.keys() == other.keys()
        for name in curve.keys() - {"seconds"}:
            np.testing.assert_allclose(curve[name], other[name], 1e-10, err_msg=name)


@pytest.fixture
def compilations():
    """The names of the programs that are compiled, and of those that are traced."""
    seen = collections.Counter()

    def listen(event, seconds, fun_name="", **_):
        if event.endswith(("backend_compile_duration", "jaxpr_trace_duration")):
            seen[fun_name] += 1

    jax.monitoring.register_event_duration_secs_listener(listen)
    yield seen
    jax.monitoring.unregister_event_duration_listener(listen)


@pytest.mark.parametrize(
    ("backend", "devices", "n", "jobs", "seeds", "size", "option", "wanted"),
    [
        ("cpu", 1, 10, None, 3, 2**20, None, (4, 1, 0)),
        ("cpu", 1, 10, 1, 3, 640, "always", (1, 1, 0)),
        ("cpu", 1, 10, 13, 3, 640, None, (4, 3, 0)),
        ("cpu", 8, 4, None, 9, 2**20, None, (1, 1, 4)),
        ("cpu", 8, 4, None, 9, 640, None, (1, 1, 0)),
        ("gpu", 1, 10, None, 3, 2**20, "always", (1, 64, 0)),
        ("gpu", 8, 8, None, 20, 2**19, None, (1, 64, 8)),
        ("gpu", 8, 4, None, 3, 2**20, None, (1, 64, 4)),
        ("gpu", 8, 4, None, 3, 2**20 - 1, None, (1, 64, 0)),
        ("gpu", 8, 4, None, 3, 2**20, "never", (1, 64, 0)),
        ("gpu", 8, 10, 1, 3, 640, None, (1, 1, 0)),
        ("gpu", 8, 10, None, 8, 640, "always", (1, 64, 5)),
        ("tpu", 8, 4, None, 8, 2**20, None, (1, 64, 0)),
        ("tpu", 8, 4, 1, 8, 2**20, None, (1, 1, 4)),
    ],
)
def test_cores_and_devices_go_to_the_nodes_or_to_the_runs(
    monkeypatch, backend, devices, n, jobs, seeds, size, option, wanted
):
    machine(monkeypatch, backend, devices, cores=4)
    found = layout.layout_of(n, seeds, jobs, size, option)
    assert (*found[:2], found.mesh.size if found.mesh else 0) == wanted


def test_on_eight_gpus_only_large_nodes_or_the_option_get_a_mesh(monkeypatch):
    machine(monkeypatch, "gpu", devices=8)

    def collectives(table):
        step = table[table.entries[0]].parts(table.run(0, {})).step.program.jaxpr
        names = {each.primitive.name for each in jaxprs.equations(step)}
        return {name for name in names if re.match("ppermute|psum|all_|pm..$", name)}

    flags = argparse.ArgumentParser()
    command.add_arguments(flags)
    asked = command.experiments_of(flags.parse_args(["--shard-nodes", "always"]))
    tables = list(map(Trainers, bench.SYSTEMS[:2]))
    assert [table.problems.mesh for table in tables] == [None, None]
    assert not collectives(tables[1])
    assert collectives(Trainers(asked[1]))
    assert presets.stored(asked[1], ["c_soba"])
    assert comparing.groups_of(asked[1]) == comparing.groups_of(bench.SYSTEMS[1])

    task = tables[1].problems.instance(0).task
    entries = 10 * sum(a.size for a in jax.tree.leaves((task.x0, task.y0)))
    for large, devices in (entries, 5), (entries + 1, 1):
        monkeypatch.setattr(layout, "_LARGE", large)
        batch = problems.Problems(bench.SYSTEMS[1]).instance(0).task.batch
        assert {len(a.sharding.device_set) for a in jax.tree.leaves(batch)} == {devices}


@pytest.mark.parametrize("devices", [1, 2])
def test_seconds_leave_out_the_first_call_of_a_program(monkeypatch, devices):
    machine(monkeypatch, devices=devices)
    monkeypatch.setattr(guard, "_kept", {})
    clock, steps, bound = np.zeros(2), collections.Counter(), stacking.Call.bound

    def timed(call):
        def f(*arguments):
            """A step or a batch takes a second, and a program's first 1000 more."""
            count = int(arguments[-1] - arguments[-2]) if arguments[1:] else 0
            clock[:] += count + 1000 * (count and not steps[call.jitted.__name__])
            steps[call.jitted.__name__] += count
            return bound(call)(*arguments)

        return f

    monkeypatch.setattr(stacking.Call, "bound", timed)
    monkeypatch.setattr(training, "_clocks", clock.copy)
    trainer, runs = compressed(task=on_nodes(2), batch_size=3, shard_nodes="always")
    wanted = [20, 40] if devices == 1 else [10, 20]  # a mesh draws no batches ahead
    for run in runs[:2]:
        [trained] = trainer.train([run])
        assert trained.curve["seconds"] == trained.cpu_seconds == wanted
    assert steps["chunk"] == 1 + 2 * 20


def test_a_step_that_calls_python_is_not_repeated(monkeypatch):
    machine(monkeypatch)
    calls = []

    def counting(setting):
        def step(key, state, batch):
            jax.debug.callback(lambda: calls.append(1))
            return state, {"traffic": dbo.Traffic()}

        return dbo.Algorithm(collections.namedtuple("State", "x y"), step)

    table = Trainers(toys.experiment(methods=[counting]))
    table[table.entries[0]].train([table.run(0, {})])
    jax.effects_barrier()
    assert len(calls) == 20


def test_a_containers_limit_bounds_the_workers(tmp_path):
    (tmp_path / "memory.stat").write_text(f"anon {2**29}\nfile {2**33}\n")
    (tmp_path / "memory.max").write_text(f"{2**31}\n")
    assert layout.workers_in_memory(tmp_path) == 1
    (tmp_path / "memory.max").write_text("max\n")
    assert layout.workers_in_memory(tmp_path) > 1


def test_a_worker_gets_a_shared_object_once_and_known_compressors_stay_known():
    shared, kept = parcels.Shared(), {}
    shared.rows, shared.cache["trace"] = np.zeros(10**5), threading.Lock()
    known = dbo.compressors.blockwise(), dbo.compressors.identity(), _links.DENSE
    first, *others = parcels.unpack(*parcels.pack([shared, *known]), kept)
    assert (first.rows.size, first.cache) == (10**5, {})
    assert all(a is b for a, b in zip(others, known, strict=True))
    data, new = parcels.pack([shared], kept)
    assert (len(data) < 200, new) == (True, {})
    assert parcels.unpack(data, new, kept) == [first]
    with pytest.raises(parcels.Missing):
        parcels.unpack(data, new, {})


class Unreliable(Executor):
    """Each call gets a new thread, which holds nothing. Some calls are lost."""

    def __init__(self, is_lost):
        self.is_lost, self.calls = is_lost, 0

    def submit(self, f, *arguments):
        self.calls += 1
        if self.is_lost(self.calls):
            (future := Future()).set_exception(ConnectionError("The host is gone."))
            return future
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(f, *arguments)


def test_any_executor_gives_the_same_table_and_a_lost_run_is_repeated_once(tmp_path):
    experiment = toys.experiment(tune=3, seeds=3, controls="first", jobs=1)
    with jax.enable_x64(False):  # which other threads do not inherit
        wanted = bench.run(experiment).comparisons[0].outcomes
        found = bench.run(experiment, executor=Unreliable(lambda call: call == 9))
        for ours, other in zip(found.comparisons[0].outcomes, wanted, strict=True):
            assert ours.trials == other.trials
            assert_same(ours.curves, other.curves)
            assert ours.solutions[2][1].dtype == np.float32
        failing = Unreliable(lambda call: call in (6, 7))
        with pytest.raises(ChildProcessError, match=r"on soba, seed 1000000 .*is gone"):
            bench.run(experiment, executor=failing, out=tmp_path)
    assert len(list(tmp_path.glob("finished/run-*.json"))) >= 6  # the other row's
    with pytest.raises(ValueError, match="`executor` must be"):
        bench.run(experiment, executor="dask")


def test_a_jitted_function_arrives_whole():
    sent = jax.jit(lambda v, k: jax.nn.relu(v)[:k], static_argnums=1), jnp.tanh
    f, tanh = parcels.unpack(parcels.pack(sent)[0], {}, {})
    assert f.eval_shape(np.ones(3), 2).shape == (2,)
    assert jax.eval_shape(tanh, np.ones(3)).shape == (3,)


def test_executables_are_freed_before_the_mappings_run_out(monkeypatch):
    monkeypatch.setattr(guard, "_kept", {})
    client, argument = jax.devices()[0].client, jnp.ones(3)
    functions = [jax.jit(lambda v, k=k: v**k) for k in range(5)]
    for f in functions[:4]:
        executables.compiled(f, argument)
    before = len(client.live_executables())
    monkeypatch.setattr(guard, "_free_mappings", lambda: 100)
    last = executables.compiled(functions[4], argument)
    assert len(client.live_executables()) <= before - 3
    assert last(argument).sum() == 3


@pytest.mark.slow
@pytest.mark.parametrize(("devices", "n", "batch_size"), [(8, 11, 3), (8, 8, 3)])
def test_batched_runs_equal_single_ones_and_the_public_loop(
    monkeypatch, devices, n, batch_size
):
    machine(monkeypatch, devices=devices)
    task = on_nodes(n)
    options = {"jobs": 3, "steps": 19, "shard_nodes": "always"}
    trainer, runs = compressed(task=task, batch_size=batch_size, **options)
    steps = []
    together = curves(trainer, runs, steps.append)
    assert [curve["step"] for curve in together] == [[10, 19], [10, 19], [10]]
    assert sum(steps) == 3 * 19
    assert_same(together, [curves(trainer, [run])[0] for run in runs])

    program = trainer.executables(*runs)[0]
    used = jax.tree.leaves(program.output_shardings)[0].device_set
    assert len(used) == {11: 3, 8: 8}[n]
    talks = re.search("all-reduce|all-gather|collective-permute", program.as_text())
    assert bool(talks) == (n == 8)  # runs exchange nothing, and nodes do

    own = task(0)
    method = dbo.algorithms.c_soba(
        own.problem, compressor=dbo.compressors.random_k(2), **RUNS[0][1]
    )
    start = method.init(*dbo.replicate((own.x0, own.y0), n))
    batches = own.sampler(batch_size) if batch_size else own.batch
    state, history = dbo.run(method, jax.random.key(0), start, batches, 19)
    loss = float(toys.squared_error(None, state.y[0], own.test))
    assert together[0]["test_loss"][-1] == pytest.approx(loss, rel=1e-10)
    assert together[0]["total_megabytes"][-1] == history["total_bytes"][-1] / 1e6

    for platform in ("cuda", "tpu"):
        lowered = trainer.lower(runs, [platform])
        assert len(lowered) == 3 + (bool(batch_size) and n == 11)
        assert not any("callback" in each.as_text() for each in lowered)


@pytest.mark.slow
def test_a_batch_beyond_the_memory_is_halved(monkeypatch):
    machine(monkeypatch)
    (trainer, runs), bound, widths = compressed(jobs=8), stacking.Call.bound, []
    wanted = curves(trainer, runs)

    def within(most, message="RESOURCE_EXHAUSTED: Out of memory allocating 9 bytes."):
        def limited(call):
            widths.append(call.stack.count)
            if call.stack.count > most:
                raise ValueError(message)  # as a program does that has run before
            return bound(call)

        monkeypatch.setattr(stacking.Call, "bound", limited)
        widths.clear()
        return curves(trainer, runs)

    with pytest.raises(ValueError, match="INTERNAL"):
        within(2, "INTERNAL: another fault")
    assert_same(within(2), wanted)
    assert sorted(set(widths)) == [1, 2, 3]
    within(2)
    assert max(widths) == 2  # the size that failed is not tried again
    with pytest.raises(ValueError, match="Out of memory"):
        within(0)


@pytest.mark.slow
def test_results_do_not_depend_on_jobs_and_nothing_is_compiled_twice(
    monkeypatch, compilations
):
    machine(monkeypatch)
    monkeypatch.setattr(guard, "_kept", {})
    experiment = toys.experiment(
        methods=["soba", "ma_soba"], tune=9, seeds=3, controls="first", batch_size=2,
        steps=22,
    )  # fmt: skip
    widths, train = set(), Trainer.train

    def noted(self, runs, *more):
        widths.add(len(runs))
        return train(self, runs, *more)

    monkeypatch.setattr(Trainer, "train", noted)
    results = [bench.run(experiment)]
    assert widths == {1}
    # The scores with and without test data; one trace of each method.
    counts = {"jit(chunk)": 2, "jit(draws)": 1, "jit(scores_of)": 2, "_step": 2}
    assert all(compilations[name] <= most for name, most in counts.items())
    assert compilations["jit(chunk)"] == 2
    results += [bench.run(dataclasses.replace(experiment, jobs=j)) for j in (1, 16)]
    assert max(widths) >= 3
    assert {(each.computed, each.reused) for each in results} == {(3 * 12, 0)}
    for outcomes in zip(
        *(each.comparisons[0].outcomes for each in results), strict=True
    ):
        for outcome in outcomes[1:]:
            assert [t[0] for t in outcome.trials] == [t[0] for t in outcomes[0].trials]
            assert_same(outcome.curves, outcomes[0].curves)
    told = ["`--jobs 1" in tables.legend(*each.comparisons) for each in results]
    assert told == [False, False, True]


def test_more_seeds_keep_no_more_arrays_and_an_error_ends_the_rest(monkeypatch):
    machine(monkeypatch)
    monkeypatch.setattr(problems, "_SMALL", 0)
    held, train = {}, Trainer.train

    def counted(self, runs, *more):
        if runs[0].instance.seed == 20:
            raise ZeroDivisionError
        held[runs[0].instance.seed], rows = 0, (toys.N, 6, 4)
        if runs[0].instance.seed in (0, 18):
            gc.collect()
            held[runs[0].instance.seed] = sum(
                a.shape == rows for a in jax.live_arrays()
            )
        return train(self, runs, *more)

    monkeypatch.setattr(Trainer, "train", counted)
    with pytest.raises(ZeroDivisionError):
        bench.run(toys.experiment(seeds=40))
    assert max(held) < 25
    assert 0 < held[18] <= held[0] + 2 * 5  # two arrays for each seed
