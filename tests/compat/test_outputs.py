"""Output directories of 2be1587 (v0_3) to 902eaf66 (v0_15).

From v0_6 on, they lack their figures. Their runs are kept, but computed again.
"""

import itertools
import json
import math
import shutil
import zipfile
from pathlib import Path

import pytest

import dbojax.cli
from dbojax import bench
from dbojax.bench import papers
from tests.compat import outputs, paper

pytestmark = pytest.mark.usefixtures("bench_on_one_device")
DATA = Path(__file__).parent
RELEASES = [f"v0_{minor}" for minor in range(3, 16)]
POISON = 0.4321  # a valid loss and accuracy that no run gives


@pytest.fixture(params=RELEASES)
def top(request, tmp_path):
    shutil.unpack_archive(DATA / request.param / "outputs.zip", tmp_path)
    return tmp_path


def poison(out):
    """Replace the scores of all stored runs; return the bytes of each file."""

    def poisoned(scores):
        for name, value in scores.items():
            if name.endswith(("loss", "accuracy", "square")):
                scores[name] = [POISON] * len(value) if type(value) is list else POISON
        return scores

    files = sorted(set(out.rglob("finished/*.json")) - set(out.rglob("files.json")))
    assert files
    for file in files:
        stored = json.loads(file.read_bytes(), object_hook=poisoned)
        file.write_text(json.dumps(stored), "utf-8")
        assert str(POISON) in file.read_text("utf-8")
    return {file: file.read_bytes() for file in files}


def emptied(file):
    """Return the rows of a table, and empty it so that it has to be written again."""
    rows = outputs.rows(file)
    file.write_bytes(b"")
    return rows


def assert_computed_again(new, old):
    """Compare the columns and the runs of two tables; the scores may differ."""

    def runs(rows):
        return {(r["experiment"], r["method"], r["seed"], r["step"]) for r in rows}

    assert set(old[0]) <= set(new[0])
    assert runs(old) <= runs(new)
    for row in new:
        assert str(POISON) not in row.values()
        assert math.isfinite(float(row["validation_loss"]))


def test_experiment_files_are_read(top):
    [single] = bench.read(top / "single/experiment.toml")
    assert (single.task, single.model, single.seeds) == ("classification", "linear", 2)
    assert list(single.step_sizes["amsgrad"]) == [0, 0.05]
    tuned, given = bench.read(top / "several/experiment.toml")
    assert (tuned.title, tuned.tune, tuned.batch_size) == ("Tuned", 2, 8)
    assert (list(given.methods), given.graph) == (["d_soba"], "complete")
    assert set(given.step_sizes) == {"d_soba", "frozen d_soba"}


@pytest.mark.parametrize("top", RELEASES[-1:], indirect=True)
def test_a_directory_with_untrained_scores_is_plotted_and_kept(top):
    tables = {file: file.read_bytes() for file in top.glob("several/*.csv")}
    assert top / "several/untrained.csv" in tables
    figure = top / "figure.png"
    flags = ["--y", "validation_loss", "--out", str(figure)]
    assert dbojax.cli.main(["plot", str(top / "several"), *flags]) == 0
    assert figure.stat().st_size
    assert {file: file.read_bytes() for file in tables} == tables


@pytest.mark.parametrize("top", RELEASES[2:], indirect=True)
@pytest.mark.parametrize("label", outputs.TARGETS)
def test_stored_models_predict_the_same(label, top):
    released = json.loads((top / "predictions.json").read_bytes())[label]
    today = outputs.predictions(top / label, top / "new.csv")
    for new, old in zip(today, released, strict=True):
        assert len(set(old)) > 1
        assert new == (old if label == "stage" else pytest.approx(old))


@pytest.mark.parametrize(
    ("top", "name"),
    [
        *itertools.product([RELEASES[0], RELEASES[-1]], ["several"]),
        *itertools.product(RELEASES, ["single"]),
    ],
    indirect=["top"],
)
def test_an_experiment_file_runs_in_its_output_directory(name, top):
    out = top / name
    stored, released = poison(out), emptied(out / "results.csv")
    arguments = ["bench", str(out / "experiment.toml"), "--out", str(out)]
    assert dbojax.cli.main(arguments) == 0
    assert {file: file.read_bytes() for file in stored} == stored
    assert_computed_again(outputs.rows(out / "results.csv"), released)
    for trial in outputs.rows(out / "tuning.csv"):
        assert str(POISON) not in trial.values()


def test_a_paper_is_reproduced_in_its_output_directory(top):
    out = top / "paper"
    stored, released = poison(out), emptied(out / "linear/results.csv")
    found = papers.reproduce(paper.PAPER, out=out)
    assert {file: file.read_bytes() for file in stored} == stored
    assert found.results["square"] == {"square": 9}
    assert_computed_again(outputs.rows(out / "linear/results.csv"), released)


@pytest.mark.parametrize("task", outputs.TASKS.split())
def test_a_task_has_the_same_columns(task, tmp_path):
    today = set(outputs.columns(task, tmp_path))
    for release in RELEASES:
        with zipfile.ZipFile(DATA / release / "outputs.zip") as archive:
            assert set(json.loads(archive.read("columns.json"))[task]) <= today
