"""The data, the defaults and the record of the standard tasks."""

import dataclasses
import functools
from pathlib import Path

import flax.linen as nn
import numpy as np
import pytest

import dbojax as dbo
from dbojax import bench
from dbojax.bench import Experiment, running, tuning
from dbojax.bench.papers import reproducing
from dbojax.bench.registry.problems import Problems, recipe_of
from dbojax.bench.registry.tasks import TASKS
from dbojax.bench.registry.trainers import Trainers

pytestmark = pytest.mark.usefixtures("bench_on_one_device")
EXAMPLES = Path(__file__).parents[2] / "examples/tasks"
SEEDS = 0, 1, tuning.SEED
ROWS = dbo.data.Dataset(np.arange(600.0)[:, None], np.arange(600) % 3, 3, "rows")


def problems(**options):
    return Problems(Experiment(**{"nodes": 2} | options), on_devices=False)


@pytest.mark.parametrize("case", ["fractions", "counts", "clients"])
def test_no_seed_trains_or_validates_on_a_test_row(case, tmp_path):
    options = {"data": ROWS, "split": (301, 100) if case == "counts" else ()}
    if case == "clients":
        lines = (f"{k},{k % 3},{'ab'[k % 2]}\n" for k in range(600))
        (tmp_path / "t.csv").write_text("x,y,site\n" + "".join(lines))
        options = {"data": tmp_path / "t.csv", "label": "y", "partition": "column:site"}
    splits = list(map(problems(**options).split, SEEDS))
    for train, validation, test in splits:
        assert sorted([*train, *validation, *test]) == list(range(600))
        assert set(test) == set(splits[0][2])
    assert len({(len(a), len(b)) for a, b, _ in splits}) == 1
    assert len({frozenset(train) for train, *_ in splits}) == len(SEEDS)
    sizes = [301, 100, 199] if case == "counts" else [240, 240, 120]
    assert list(map(len, splits[0])) == sizes


def test_no_seed_trains_or_validates_on_a_test_class():
    labels = np.arange(400) % 50
    data = dbo.data.Dataset(labels[:, None], labels, 50, "classes")
    found, tested = problems(task="few_shot", data=data, partition="iid"), set()
    for classes in map(found._classes, SEEDS):
        values = np.unique(
            np.concatenate(
                [
                    np.ravel(a)
                    for a in (*classes[1:3], classes.train.inputs[classes.train.mask])
                ]
            )
        )
        tested.add(frozenset(np.searchsorted(values, np.ravel(classes.test))))
    assert list(map(len, tested)) == [10]


def test_beside_a_test_set_the_split_may_leave_rows_unused():
    found = problems(data=(ROWS, ROWS), split=(200, 50), center="standard")
    assert found.sizes == (200, 50, 600)
    train = found.instance(0).task.batch.lower
    inputs = np.asarray(train.inputs)[np.asarray(train.mask) > 0]
    assert (len(inputs), inputs.mean(), inputs.std()) == pytest.approx((200, 0, 1))


@pytest.mark.parametrize(
    ("split", "message"),
    [
        *(
            (sizes, "`split` must be two")
            for sizes in [(9,), (0.7, 0.7), (9, 0.1), (0, 9)]
        ),
        ((500, 101), "`split` needs 601 examples"),
        ((500, 100), "`split` leaves no test rows"),
    ],
)
def test_a_wrong_split_is_refused(split, message):
    with pytest.raises(ValueError, match=message):
        problems(data=ROWS, split=split)


def test_a_task_has_the_defaults_of_its_function():
    assert not any(isinstance(f.build, functools.partial) for f in TASKS.values())
    by_name, by_function = (
        recipe_of(Experiment(task=task))
        for task in ("cleaning", dbo.tasks.hyper_cleaning)
    )
    assert by_name.family == by_function.family
    assert by_name.defaults == {"corruption": 0.5, "ridge": 0.002, "intercept": False}


@pytest.mark.parametrize(
    ("options", "center", "hold_out"),
    [
        ({"task": "cleaning"}, "mean", 0.2),
        ({"data": ROWS}, "none", 0.2),
        ({"true_scores": True, "center": "none"}, "none", 0),
        ({"samples": 40}, "mean", 0),
        ({"task": "condensation", "model": "linear"}, "none", 0),
    ],
)
def test_images_are_centered_and_an_x_that_overfits_stops_early(
    options, center, hold_out
):
    found = problems(**options)
    assert (found.resolved["center"], found.resolved["hold_out"]) == (center, hold_out)
    task = found.instance(0).task
    assert (task.tuning_score == "held_out_loss") == bool(hold_out)
    assert (abs(task.batch.lower.inputs.sum()) < 1e-3) == (center == "mean")


def test_papers_and_earlier_files_keep_their_protocol(tmp_path):
    (file := tmp_path / "experiment.toml").write_text('record.dbojax = "0.15.0"')
    for kept in *bench.read(file), reproducing._as_run(Experiment(), tune=False):
        assert (kept.center, kept.hold_out) == ("none", 0)


@pytest.mark.parametrize("batch_size", [None, 4])
def test_the_examples_cnn_gets_images_keys_and_a_start_for_each_seed(
    batch_size, monkeypatch
):
    monkeypatch.chdir(EXAMPLES.parents[1])
    [experiment] = bench.read(EXAMPLES / "representation.toml")
    changes = {"methods": ["soba"], "nodes": 2, "samples": 100, "hold_out": 0.2}
    table = Trainers(dataclasses.replace(experiment, batch_size=batch_size, **changes))
    runs = [table.run(seed, {"upper_step": 0.1, "lower_step": 0.1}) for seed in (0, 1)]
    kernels = [run.instance.task.x0["conv"]["kernel"] for run in runs]
    assert (kernels[0] != kernels[1]).all()
    parts = table[table.entries[0]].parts(runs[0])
    assert "random_bits" in str(parts.step.program.jaxpr)
    assert "random_bits" not in str(parts.score.program.jaxpr)


def test_a_model_in_a_file_need_not_take_the_shape(tmp_path):
    (tmp_path / "mine.py").write_text("""
from flax import nnx
class Net(nnx.Module):
    def __init__(self, rngs, width=3):
        self.linear = nnx.Linear(64, width, rngs=rngs)
    def __call__(self, images):
        return self.linear(images.reshape(len(images), -1))
""")
    model = f"{tmp_path}/mine.py:Net:width=5"
    task = problems(task="representation", model=model, samples=100).instance(0).task
    assert task.y0["kernel"].shape == (5, 10)


def test_a_linen_cnn_gets_images():
    model = nn.Sequential([nn.Conv(2, (3, 3)), lambda h: h.reshape(len(h), -1)])
    task = problems(task="representation", model=model, samples=100).instance(0).task
    assert task.y0["kernel"].shape == (8 * 8 * 2, 10)


@pytest.mark.parametrize("name", ["cleaning", "coefficients"])
def test_an_example_with_a_download_fits_together_on_other_data(name):
    [experiment] = bench.read(EXAMPLES / f"{name}.toml")
    small = dataclasses.replace(experiment, data=ROWS, split=())
    assert len(next(running.jobs_of(small)).rows) == 3


def test_the_record_repeats_a_table_after_the_defaults_have_changed(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(bench.report.figures, "panels", lambda *_: [])
    options = {"steps": 2, "seeds": 1, "nodes": 2, "samples": 200, "controls": "none"}
    experiment = Experiment(
        task="cleaning", methods=["soba"], step_sizes={"soba": (10, 0.1)}, **options
    )
    first = bench.run(experiment, out=tmp_path)
    table, record = (
        (tmp_path / n).read_text() for n in ("summary.tex", "experiment.toml")
    )
    setting = "corruption 0.5, ridge 0.002, no unregularized intercept"
    assert setting in " ".join(table.split())
    assert (
        "{} training, {} validation and {} test".format(*first.comparisons[0]._sizes)
        in record
    )

    monkeypatch.setattr(dbo.tasks.hyper_cleaning, "__defaults__", (None, 0.9, 1.0, 0))
    changed = {"fractions": (0.6, 0.2, 0.2), "hold_out": 0.5, "centers": False}
    monkeypatch.setitem(TASKS, "cleaning", TASKS["cleaning"]._replace(**changed))
    again = bench.run(*bench.read(tmp_path / "experiment.toml"), out=tmp_path)
    assert (again.computed, again.reused) == (0, 1)
    assert (tmp_path / "summary.tex").read_text() == table
    assert (tmp_path / "experiment.toml").read_text() == record


def test_the_record_has_stored_step_sizes_and_spares_the_keywords_of_methods():
    experiment = dataclasses.replace(bench.SYSTEMS[3], methods=["fg2u"])
    recorded = next(running.jobs_of(experiment))._recorded()
    assert recorded.step_sizes == {"fg2u": (0.1, 3.16)}
    assert recorded.task == "linear_distillation:inner_steps=10"
    assert recorded.keywords == {"per_class": 1}
