"""Runs at once: on threads, in batches, and on several devices."""

import collections
import dataclasses
import gc
import re
import threading

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax import bench
from dbojax.bench.engine import stacking, workers
from dbojax.bench.engine.programs import Run
from dbojax.bench.engine.training import Trainer
from dbojax.bench.registry import problems
from tests.bench import toys

SIZES = {"upper_step": 0.5, "linear_step": 0.01}
RUNS = [
    Run(seed, SIZES | {"lower_step": step})
    for seed, step in ((0, 0.1), (1, 0.05), (1, 1e200))
]


def machine(monkeypatch, backend="cpu", devices=1, cores=2):
    available = jax.devices()[:devices]
    monkeypatch.setattr(jax, "default_backend", lambda: backend)
    monkeypatch.setattr(jax, "devices", lambda: available)
    monkeypatch.setattr(jax, "device_count", lambda: devices)
    monkeypatch.setattr(workers, "cores", lambda: cores)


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
    return Trainer(toys.experiment(**fields | changes))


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
    ("backend", "devices", "n", "jobs", "seeds", "wanted"),
    [
        ("cpu", 1, 10, None, 3, (4, 1, 0)),
        ("cpu", 1, 10, 1, 3, (1, 1, 0)),
        ("cpu", 1, 10, 13, 3, (4, 3, 0)),
        ("cpu", 8, 4, None, 9, (1, 1, 4)),
        ("gpu", 1, 10, None, 3, (1, 64, 0)),
        ("gpu", 8, 8, None, 20, (1, 64, 8)),
        ("gpu", 8, 4, None, 3, (1, 64, 4)),
        ("tpu", 8, 4, None, 8, (1, 64, 0)),
        ("tpu", 8, 4, 1, 8, (1, 1, 4)),
    ],
)
def test_cores_and_devices_go_to_the_nodes_or_to_the_runs(
    monkeypatch, backend, devices, n, jobs, seeds, wanted
):
    machine(monkeypatch, backend, devices, cores=4)
    layout = workers.layout_of(bench.Experiment(jobs=jobs, seeds=seeds), n)
    assert (*layout[:2], layout.mesh.size if layout.mesh else 0) == wanted


def test_threads_have_the_settings_of_their_caller():
    def settings():
        return jnp.zeros(()).dtype, jax.config.jax_default_matmul_precision

    with workers.Workers() as team:
        with jax.enable_x64(False), jax.default_matmul_precision("highest"):
            inside = team.pool("one", 1).submit(settings)
        outside = team.pool("one", 1).submit(settings)
        assert inside.result() == (np.float32, "highest")
        assert outside.result() == (np.float64, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("devices", "n", "batch_size"), [(1, 11, 3), (8, 11, None), (8, 11, 3), (8, 8, 3)]
)
def test_batched_runs_equal_single_ones_and_the_public_loop(
    monkeypatch, devices, n, batch_size
):
    machine(monkeypatch, devices=devices)
    task = on_nodes(n)
    trainer = compressed(task=task, batch_size=batch_size, jobs=3, steps=19)
    [entry], steps = trainer.entries, []
    together = trainer.train(entry, RUNS, steps.append)
    assert [curve["step"] for curve in together] == [[10, 19], [10, 19], [10]]
    assert sum(steps) == 3 * 19
    assert_same(together, [trainer.train(entry, [run], id)[0] for run in RUNS])

    program = trainer.compile(entry, *RUNS)
    used = jax.tree.leaves(program.output_shardings)[0].device_set
    assert len(used) == {(1, 11): 1, (8, 11): 3, (8, 8): 8}[devices, n]
    talks = re.search("all-reduce|all-gather|collective-permute", program.as_text())
    assert bool(talks) == (n == 8)  # runs exchange nothing, and nodes do

    own = task(0)
    method = dbo.algorithms.c_soba(
        own.problem, compressor=dbo.compressors.random_k(2), **RUNS[0].values
    )
    start = method.init(*dbo.replicate((own.x0, own.y0), n))
    batches = own.sampler(batch_size) if batch_size else own.batch
    state, history = dbo.run(method, jax.random.key(0), start, batches, 19)
    loss = float(toys.squared_error(None, state.y[0], own.test))
    assert together[0]["test_loss"][-1] == pytest.approx(loss, rel=1e-10)
    assert together[0]["total_megabytes"][-1] == history["total_bytes"][-1] / 1e6

    for platform in ("cuda", "tpu"):
        lowered = trainer.lower(entry, RUNS[0], [platform], width=3)
        assert len(lowered) == 3 + (bool(batch_size) and n == 11)
        assert not any("callback" in each.as_text() for each in lowered)


@pytest.mark.slow
def test_a_batch_beyond_the_memory_is_halved(monkeypatch):
    machine(monkeypatch)
    trainer, bound, widths = compressed(jobs=8), stacking.Call.bound, []
    [entry] = trainer.entries
    wanted = trainer.train(entry, RUNS, id)

    def within(most, message="RESOURCE_EXHAUSTED: Out of memory allocating 9 bytes."):
        def limited(call):
            widths.append(call.stack.count)
            if call.stack.count > most:
                raise jax.errors.JaxRuntimeError(message)
            return bound(call)

        monkeypatch.setattr(stacking.Call, "bound", limited)
        widths.clear()
        return trainer.train(entry, RUNS, id)

    with pytest.raises(jax.errors.JaxRuntimeError, match="INTERNAL"):
        within(2, "INTERNAL: another fault")
    assert_same(within(2), wanted)
    assert sorted(set(widths)) == [1, 2, 3]
    within(2)
    assert max(widths) == 2  # the size that failed is not tried again
    with pytest.raises(jax.errors.JaxRuntimeError, match="Out of memory"):
        within(0)


@pytest.mark.slow
def test_results_do_not_depend_on_jobs_and_nothing_is_compiled_twice(
    monkeypatch, compilations
):
    machine(monkeypatch)
    experiment = toys.experiment(
        methods=["soba", "ma_soba"], tune=9, seeds=3, controls="first", batch_size=2,
        steps=22,
    )  # fmt: skip
    threads, train = set(), Trainer.train

    def noted(self, entry, runs, *more):
        threads.add((threading.get_ident(), len(runs)))
        return train(self, entry, runs, *more)

    monkeypatch.setattr(Trainer, "train", noted)
    results = [bench.run(experiment)]
    assert len(threads) == 2
    # The scores with and without test data; one trace of each method.
    counts = {"jit(chunk)": 2, "jit(draws)": 1, "jit(scores_of)": 2, "_step": 2}
    assert all(compilations[name] <= most for name, most in counts.items())
    assert compilations["jit(chunk)"] == 2
    results += [bench.run(dataclasses.replace(experiment, jobs=j)) for j in (1, 16)]
    assert max(width for _, width in threads) == 8
    assert {(each.computed, each.reused) for each in results} == {(3 * 12, 0)}
    for outcomes in zip(
        *(each.comparisons[0].outcomes for each in results), strict=True
    ):
        for outcome in outcomes[1:]:
            assert [t[0] for t in outcome.trials] == [t[0] for t in outcomes[0].trials]
            assert_same(outcome.curves, outcomes[0].curves)
    told = ["`--jobs 1`" in bench.tables.legend(*each.comparisons) for each in results]
    assert told == [True, False, True]


@pytest.mark.slow
def test_more_seeds_keep_no_more_arrays_and_an_error_ends_all_threads(monkeypatch):
    machine(monkeypatch)
    monkeypatch.setattr(problems, "_SMALL", 0)
    held, train = {}, Trainer.train

    def counted(self, entry, runs, *more):
        if runs[0].seed == 20:
            raise ZeroDivisionError
        held[runs[0].seed], rows = 0, (toys.N, 6, 4)
        if runs[0].seed in (0, 18):
            gc.collect()
            held[runs[0].seed] = sum(a.shape == rows for a in jax.live_arrays())
        return train(self, entry, runs, *more)

    monkeypatch.setattr(Trainer, "train", counted)
    with pytest.raises(ZeroDivisionError):
        bench.run(toys.experiment(seeds=40))
    assert max(held) < 25
    assert 0 < held[18] <= held[0] + 2 * 5  # two arrays for each seed
    assert not [each for each in threading.enumerate() if "dbojax" in each.name]
