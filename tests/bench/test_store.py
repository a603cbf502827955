"""Stored runs and output directories: nothing stale returns, and nothing is lost."""

import dataclasses
import importlib.metadata
import json
import os
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax._src.compilation_cache import compress_executable

from dbojax import bench, cli
from dbojax.bench import command, directory, report
from dbojax.bench.engine import checkpoints, compilation_cache, store
from dbojax.bench.engine.training import Trainer
from tests.bench import toys

METHOD = """
import dbojax as dbo
from factor import FACTOR

def mine(s):
    {edit}
    return dbo.algorithms.soba(s.problem, channel=dbo.channels.server(),
        upper_step=s.upper_step, lower_step={scale} * FACTOR * s.lower_step)
"""


@pytest.fixture
def no_report(monkeypatch):
    monkeypatch.setattr(report, "write", lambda results, out: None)


def loss(results):
    return results.comparisons[0].outcomes[0].mean("validation_loss")


@pytest.mark.usefixtures("no_report")
def test_a_run_belongs_to_the_code_that_was_loaded(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    frozen = METHOD.format(edit="", scale=1e-9)
    edit = f"__import__('pathlib').Path(__file__).write_text({frozen!r})"
    (tmp_path / "mine.py").write_text(METHOD.format(edit=edit, scale=1))
    name = f"{tmp_path / 'mine.py'}:mine"
    experiment = toys.experiment(methods=[name], seeds=1, step_sizes={name: (1, 0.1)})

    def run(factor):
        (tmp_path / "factor.py").write_text(f"FACTOR = {factor}")
        monkeypatch.delitem(sys.modules, "factor", raising=False)
        return bench.run(experiment, out=tmp_path / "out")

    learning = run(1)  # the file is edited while it runs
    assert loss(run(1)) > 3 * loss(learning)
    assert (run(1).computed, run(1).reused) == (0, 1)
    assert loss(run(1e9)) == pytest.approx(loss(learning))  # an imported module changed


@pytest.mark.usefixtures("no_report")
def test_a_run_belongs_to_its_data_versions_and_precision(tmp_path, monkeypatch):
    def computed(**changes):
        return bench.run(toys.experiment(seeds=1, **changes), out=tmp_path).computed

    assert (computed(), computed(), computed(title="Other")) == (1, 0, 0)
    assert (computed(task=toys.ridge(0)), computed(task=toys.ridge(1))) == (1, 1)
    monkeypatch.setattr(os, "cpu_count", lambda: 64)  # a requeued job's next host
    assert computed(jobs=1) == 0
    assert computed(precision="float32") == 1
    version = importlib.metadata.version
    upgraded = lambda name: "9.9" if name == "optax" else version(name)  # noqa: E731
    monkeypatch.setattr(importlib.metadata, "version", upgraded)
    assert computed() == 1
    monkeypatch.setattr(jax, "device_count", lambda: 3)
    assert computed() == 1
    stored = [json.loads(p.read_text()) for p in tmp_path.glob("finished/run-*.json")]
    assert [each["environment"]["optax"] for each in stored].count("9.9") == 2


@pytest.mark.usefixtures("no_report")
def test_discarded_runs_stay_away_after_an_interruption(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(command, "cache_compilations", lambda: None)
    three, other = toys.experiment(seeds=3, jobs=1), toys.experiment(seeds=1, steps=10)
    monkeypatch.setattr(command, "experiments_of", lambda flags: [three])
    bench.run(three, other, out=tmp_path)
    train, started = Trainer.train, []

    def interrupted(*arguments):
        started.append(arguments)
        if len(started) == 2:
            with pytest.raises(ValueError, match="Another run is writing"):
                bench.run(other, out=tmp_path)
            raise KeyboardInterrupt
        return train(*arguments)

    monkeypatch.setattr(Trainer, "train", interrupted)
    assert cli.main(["bench", "--fresh", "--out", str(tmp_path)]) == 130
    log = capsys.readouterr().err
    assert log.splitlines()[-1].startswith("dbojax: interrupted.")
    assert "\r" not in log
    resumed = bench.run(three, other, out=tmp_path)
    assert (resumed.computed, resumed.reused) == (2, 2)
    assert "Runs: 2 computed, 2 reused." in str(resumed)


@pytest.mark.usefixtures("no_report")
@pytest.mark.parametrize("then", ["resume", "fresh", "damage"])
def test_a_long_run_resumes_between_its_scores(then, tmp_path, monkeypatch):
    experiment = toys.experiment(seeds=1, steps=20, evaluations=2)
    [whole] = bench.run(experiment).comparisons[0].outcomes[0].curves
    slices = []

    def three_steps(steps, seconds):
        slices.append(steps)
        if slices == [8, 2, 3]:
            raise KeyboardInterrupt
        return 3

    monkeypatch.setattr(checkpoints, "INTERVAL", 0)
    monkeypatch.setattr(checkpoints, "next_slice", three_steps)
    with pytest.raises(KeyboardInterrupt):
        bench.run(experiment, out=tmp_path)
    [arrays] = tmp_path.glob("finished/*.state/*/arrays.npz")
    if then == "damage":
        arrays.write_bytes(b"")
    results = bench.run(experiment, out=tmp_path, resume=then != "fresh")
    assert sum(slices[3:]) == (7 if then == "resume" else 20)
    [curve] = results.comparisons[0].outcomes[0].curves
    assert curve | {"seconds": 0} == whole | {"seconds": 0}
    assert not list(tmp_path.glob("finished/*.state"))


def test_a_run_that_calls_python_is_not_stored():
    def upper(x, y, rows):
        scale = jax.pure_callback(lambda: 1.0, jax.ShapeDtypeStruct((), float))
        return scale * toys.squared_error(x, y, rows)

    task = toys.ridge(0)._replace(problem=toys.PROBLEM._replace(upper=upper))
    experiment = toys.experiment(task=task, seeds=1, steps=2)
    assert bench.run(experiment, dataclasses.replace(experiment)).reused == 0


@pytest.mark.parametrize(
    "beside", ["finished/chapter1.txt", "finished/data.json", "experiment.toml"]
)
def test_a_users_file_is_not_replaced(beside, tmp_path):
    (tmp_path / "finished").mkdir()
    for name in beside, "results.csv":
        (tmp_path / name).write_text("mine")
    before = sorted(tmp_path.rglob("*"))
    with (
        pytest.raises(ValueError, match=r"holds results\.csv, which no benchmark"),
        directory.claimed(tmp_path, ["results.csv"]),
    ):
        pass
    assert sorted(tmp_path.rglob("*")) == before


def test_only_files_that_we_wrote_as_they_are_get_replaced(tmp_path):
    def write(content, *names):
        with directory.claimed(tmp_path, names) as claimed:
            for name in names:
                claimed.write(name, content)

    write("first", "a.md", "b.md")
    (tmp_path / "b.md").write_text("edited")
    write("second", "a.md", "b.md")
    assert [p.read_text() for p in (tmp_path / "earlier").iterdir()] == ["edited"]
    (tmp_path / "c.md").write_text("mine")
    with pytest.raises(ValueError, match=r"holds c\.md"):
        write("third", "a.md", "c.md")
    with directory.claimed(tmp_path) as claimed:
        for name in "a.md", "c.md":
            claimed.withdraw(name)
    assert sorted(p.name for p in tmp_path.glob("*.md")) == ["b.md", "c.md"]


def test_a_damaged_file_is_computed_again(tmp_path):
    runs = store.Store(tmp_path)
    assert runs.put("run.json", {}, (1, 2)) == [1, 2]
    [path] = (tmp_path / "finished").iterdir()
    path.write_text(path.read_text()[:-3])
    assert runs.get("run.json") is None
    assert runs.put("run.json", {}, 3) == runs.get("run.json")[0]


@pytest.mark.usefixtures("no_report")
def test_a_finished_run_keeps_the_model_that_was_scored(tmp_path):
    experiment = toys.experiment(methods=["d_soba"], step_sizes={"d_soba": (1.0, 0.1)})

    def reused():
        results = bench.run(experiment, out=tmp_path)
        [outcome] = results.comparisons[0].outcomes
        assert len(outcome.solutions) == 2
        for seed, (x, y) in enumerate(outcome.solutions):
            inputs, targets = map(np.asarray, toys.ridge(seed).test)
            assert x.shape == y.shape == (toys.N, 4)
            error = np.mean((y @ inputs.T - targets) ** 2)
            assert error == pytest.approx(outcome.final("test_loss")[seed])
        return results.reused

    assert (reused(), reused()) == (0, 2)
    damaged, _ = tmp_path.glob("finished/*.npz")
    damaged.write_bytes(damaged.read_bytes()[:-30])
    assert (reused(), reused()) == (1, 2)


def test_arrays_return_with_their_dtypes_and_equal_rows_are_stored_once(tmp_path):
    arrays = {
        "x": np.ones((50, 1000), jnp.bfloat16),
        "y": np.eye(2),
        "z": np.ones((2, 0)),
    }
    store.Store(tmp_path).put("run.json", {}, 1, arrays)
    _, found = store.Store(tmp_path).get("run.json")
    for name, array in arrays.items():
        np.testing.assert_array_equal(found[name], array, strict=True)
    assert (tmp_path / "finished/run.npz").stat().st_size < 4000


def test_the_compilation_cache_loses_cut_entries_and_the_least_recently_used(tmp_path):
    whole = compress_executable(np.random.default_rng(0).bytes(1000))
    contents = {"new": whole, "cut": whole[:100], "empty": b"", "old": whole}
    for age, (name, content) in enumerate(contents.items()):
        (tmp_path / f"{name}-cache").write_bytes(content)
        os.utime(tmp_path / f"{name}-cache", (1000 - age, 1000))
    (tmp_path / "notes.txt").write_text("mine")
    compilation_cache.tend(tmp_path, most_bytes=1500)
    assert {p.name for p in tmp_path.iterdir()} == {"new-cache", "notes.txt", "checked"}
    (tmp_path / "later-cache").write_bytes(whole[:-1])
    compilation_cache.tend(tmp_path)
    assert [path.name for path in tmp_path.glob("*-cache")] == ["new-cache"]
