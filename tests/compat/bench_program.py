"""A program that was written for `dbojax.bench` and `dbojax.bench.papers` of 2be1587.

Each function in `PARTS` is one part; this runs all of them:

    PYTHONPATH=. python bench_program.py
"""

import dataclasses
import math
import tempfile
from pathlib import Path

import numpy as np

import dbojax as dbo
from dbojax import bench
from dbojax.bench import papers

SMALL = {"nodes": 2, "samples": 120, "partition": "iid", "steps": 4, "evaluations": 2}
LINEAR = bench.Experiment(
    task="classification",
    model="linear",
    methods=["amsgrad"],
    seeds=1,
    step_sizes={"amsgrad": (0, 0.05)},
    **SMALL,
)


def own_method():
    """Run a method of the program's own with given step sizes, and read its outcome."""
    settings = []

    def build(setting):
        settings.append(setting)
        return dbo.algorithms.d_soba(
            setting.problem, channel=setting.channel, **setting.step_sizes
        )

    experiment = bench.Experiment(
        title="Mine",
        methods=[bench.Method("mine", build)],
        graph="complete",
        seeds=2,
        step_sizes={"mine": (0.1, 0.2), "frozen mine": (0, 0.2)},
        **SMALL,
    )
    results = bench.run(experiment)
    setting = settings[0]
    assert isinstance(setting, bench.Setting)
    assert (setting.nodes, setting.steps, setting.compressor) == (2, 4, None)
    assert isinstance(results, bench.Results)
    assert results.environment["dbojax"] == dbo.__version__

    [comparison] = results.comparisons
    assert isinstance(comparison, bench.Comparison)
    assert (comparison.title, comparison.score) == ("Mine", "test_accuracy")
    assert comparison.experiment.steps == 4
    assert {"validation_loss", "test_accuracy"} <= set(comparison.scores)
    assert 0 < comparison.target <= 1

    mine, frozen = comparison.outcome("mine"), comparison.outcome("frozen mine")
    assert isinstance(mine, bench.Outcome)
    assert (mine.name, mine.label, mine.control) == ("mine", "mine", False)
    assert (tuple(mine.step_sizes), len(mine.trials)) == ((0.1, 0.2), 0)
    assert (frozen.control, frozen.step_sizes[0]) == (True, 0)
    assert len(mine.curves) == len(mine.finished) == 2
    assert mine.column("step").tolist() == [[2, 2], [4, 4]]
    loss, sent = mine.column("validation_loss"), mine.column("megabytes")
    assert (loss[1] < loss[0]).all()
    np.testing.assert_allclose(mine.final("validation_loss"), loss[-1])
    np.testing.assert_allclose(mine.mean("validation_loss"), loss[-1].mean())
    assert 0 < mine.cost_to("test_accuracy", 0.0) == sent[0].mean() < sent[1].mean()
    assert mine.cost_to("test_accuracy", 0.0, cost="step") == 2
    assert mine.cost_to("test_accuracy", 1.5) == math.inf

    frame = results.to_frame()
    assert len(frame) == len(list(results.rows())) == 8
    last = frame[(frame.method == "mine") & (frame.step == 4)]
    assert (last.seed.tolist(), set(last.experiment)) == ([0, 1], {"Mine"})
    np.testing.assert_allclose(last.test_accuracy, mine.final("test_accuracy"))


def tuned(directory):
    """Tune a method of the package, and read the experiment back from the output."""
    experiment = dataclasses.replace(LINEAR, step_sizes={}, tune=2)
    [comparison] = bench.run(experiment, out=directory / "tuned").comparisons
    [outcome] = comparison.outcomes
    assert outcome.label == bench.METHODS["amsgrad"].label
    assert len(outcome.trials) == 2
    assert outcome.step_sizes in [trial.step_sizes for trial in outcome.trials]
    assert all(trial.loss > 0 for trial in outcome.trials)
    assert bench.read(directory / "tuned/experiment.toml") == [experiment]
    assert {type(each) for each in bench.SYSTEMS} == {bench.Experiment}


def square(of):
    return {"square": of**2}


def parts(size):
    of = {"short": 2, "default": 3, "full": 4}[size]
    return {"linear": LINEAR, "square": papers.Measurement(square, {"of": of})}


def report(results):
    outcome, value = results["linear"].outcome("amsgrad"), results["square"]["square"]
    loss = outcome.column("validation_loss")[:, 0]
    yield papers.Claim(
        "The loss decreases", bool(loss[-1] < loss[0]), f"To {loss[-1]}."
    )
    yield papers.Claim("The square is odd", value % 2 == 1, f"It is {value}.", "Even.")
    yield papers.Table.of(results["linear"], "A remark.")
    yield papers.Table(
        "Squares", "Of one number.", [["of", "square"], ["n", f"{value}"]]
    )
    yield papers.Figure("toy-loss", "The loss.", [lambda axes: axes.plot(loss)])


PAPER = papers.Paper("toy", "A toy paper", "Nobody (2025)", parts, report)


def own_paper(directory):
    """Reproduce a paper of the program's own, of which one claim fails."""
    out, started = directory / "paper", []
    found = papers.reproduce(PAPER, "short", out=out, progress=started.append)
    assert isinstance(found, papers.Reproduction)
    assert (found.paper.name, found.size) == ("toy", "short")
    assert len(started) >= 2
    assert isinstance(found.results["linear"], bench.Comparison)
    assert found.results["square"] == {"square": 4}
    assert [claim.held for claim in found.claims] == [True, False]
    assert found.claims[1].evidence == "It is 4."
    table, squares, figure = found.exhibits
    assert bench.METHODS["amsgrad"].label in table.cells[1][0]
    assert "A remark." in table.caption
    assert (squares.title, figure.name) == ("Squares", "toy-loss")
    for text in (
        found.as_text(),
        found.as_markdown(),
        (out / "toy.md").read_text("utf-8"),
    ):
        assert "The square is odd" in text
    for name in ("toy.tex", "toy-loss.png", "toy-loss.pdf", "linear/results.csv"):
        assert (out / name).stat().st_size > 0


PARTS = own_method, tuned, own_paper

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as top:
        for part in PARTS:
            part(*[Path(top)] * part.__code__.co_argcount)
