"""The five systems on a user's table, and the simple baselines of their tasks."""

import re

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression, Ridge

from dbojax import bench
from dbojax.bench import _systems, presets, report
from dbojax.bench._outcomes import Comparison, Reference
from dbojax.bench.registry import baselines
from dbojax.bench.registry.entries import entries_of
from dbojax.bench.registry.problems import Problems
from dbojax.bench.report import page, tables
from dbojax.tasks.classification import _pooled
from tests.bench import toys

pytestmark = pytest.mark.usefixtures("bench_on_one_device")


@pytest.fixture
def table(tmp_path):
    """The options that read either label of a table with heavy-tailed features."""
    rng = np.random.default_rng(0)
    inputs = rng.standard_t(3, (600, 4))
    frame = pd.DataFrame(50 + inputs, columns=[*"abcd"])
    frame["kind"] = np.array([*"pqrs"])[inputs.argmax(1)]
    frame["price"] = 900 + 30 * inputs[:, 0] + rng.normal(0, 10, 600)
    frame["site"] = rng.choice([*"uvw"], 600)
    frame.to_csv(file := tmp_path / "t.csv", index=False)
    return {
        label: {"data": str(file), "label": label, "ignore": [other]}
        for label, other in (("kind", "price"), ("price", "kind"))
    }


def test_options_reach_the_pairs_that_take_them(table):
    options = {"graph": "complete", "model": "mlp:4", "partition": "column:site"}
    experiments = _systems.selected(**table["kind"], **options)
    assert not _systems.left_out(experiments)
    assert [e.model for e in experiments] == [None, "mlp:4", "mlp:4", "linear", "mlp:4"]
    assert [e.graph for e in experiments] == ["complete", *[None] * 4]
    assert Problems(experiments[3]).nodes == 3
    for e in experiments:
        dense, plus, *_ = entries_of(e)
        assert dense.compressor is None is not plus.compressor
        assert plus.title.startswith(e.title)
        assert not presets.stored(e, [dense.name])
    experiments = _systems.selected(**table["price"])
    [sentence] = _systems.left_out(experiments)
    assert len(experiments) == 4
    assert sentence.startswith("(FG)²U+ is left out")


def compared(pair, plus, dense, megabytes=17.2, **options):
    rows = [
        toys.outcome(pair.dense, *dense, megabytes=megabytes, **options),
        toys.outcome(pair.plus, *plus, **options),
    ]
    task = presets.SYSTEMS[presets.PAIRS.index(pair)]
    simple = Reference("line", (0.5, 0.5, 0.8))
    return Comparison(task, "t.csv", "", rows, goal=0.8, _baseline=simple)


def summary(results):
    lines = str(results).splitlines()[-6:]
    assert max(map(len, lines)) <= 100
    return [re.split(r"  +", line.strip()) for line in lines[1:]]


LATE, EARLY, NEVER = [[0.5, 0.9]] * 3, [[0.9, 0.9]] * 3, [[0.5, 0.6]] * 3
UNEVEN = [[0.5, 0.76], [0.5, 0.76], [0.5, 1.0]]
PLUS, DENSE = (LATE, UNEVEN, LATE, NEVER, NEVER), (EARLY, LATE, NEVER, LATE, NEVER)
RESULTS = bench.Results(
    list(map(compared, presets.PAIRS, PLUS, DENSE, strict=True)), {}
)


def test_the_summary_ends_the_terminal_and_opens_the_files():
    rows = summary(RESULTS)
    assert rows[0] == ["C²DFB+", "cleaning", "90.0", "90.0", "60.0", "17 ×", "8.6 ×"]
    assert [r[-1] for r in rows[1:]] == [
        "only dense",
        'only "+"',
        "only dense",
        "both miss",
    ]
    passing = [compared(pair, [[0.9, 0.7]] * 3, LATE) for pair in presets.PAIRS]
    assert summary(bench.Results(passing, {}))[0][-1] == "*34 ×"
    html = page.render(RESULTS, "", b"png")
    for text in report.as_markdown(RESULTS), RESULTS.to_latex(), html:
        assert text.index("both miss") < text.index("Task cleaning")
    assert html.index("base64,cG5n") < html.index("<form>")
    assert "to the goal" not in str(bench.Results(RESULTS.comparisons[:1] * 2, {}))


def test_the_figure_has_the_numbers_of_the_summary():
    first, second = bench.Results(RESULTS.comparisons[:2], {}).figure("systems").axes
    title = first.get_legend().get_title().get_text()
    assert title == "saving in equal steps: 17 ×\nto the goal: 8.6 ×"
    lines, labels = second.get_legend_handles_labels()
    assert labels == ["EF-SOBA+: 84.0", "SOBA: 90.0", "simple baseline: 60.0"]
    assert [line.get_ydata()[-1] for line in lines] == pytest.approx([84, 90, 60])
    assert first.get_ylim()[1] > 100
    with pytest.raises(ValueError, match="not those of the five systems"):
        bench.Results(RESULTS.comparisons[:1], {}).figure("systems")


def test_a_regression_shows_r2_and_one_power_of_ten():
    errors = [[0.9e9], [1.0e9], [1.1e9]], [[7e8], [8e8], [9e8]]
    options = {"score": "test_mse", "start": 5e9, "constant": 4e9}
    found = [compared(pair, *errors, **options) for pair in presets.PAIRS[::4]]
    rows = summary(bench.Results(found, {}))
    assert rows[3] == ["(FG)²U+", "not run"]
    assert rows[4][:4] == ["CD-Adam+", "regression", "75.0", "80.0"]
    columns = {name: own for name, *own in zip(*tables.cells(found[1]), strict=True)}
    assert columns["test MSE (1e9)"] == ["0.80 ± 0.10", "1.00 ± 0.10"]
    assert columns["test R² (%)"] == ["80.0 ± 2.5", "75.0 ± 2.5"]
    assert tables.caption(found[1]).startswith("Task regression with")


@pytest.mark.parametrize("label", ["kind", "price"])
@pytest.mark.parametrize("task", ["cleaning", "representation"])
def test_linear_baselines_equal_those_of_scikit_learn(task, label, table, monkeypatch):
    monkeypatch.setattr(baselines, "_RIDGES", (30.0, 0.1, 10.0))
    problems = Problems(bench.Experiment(task=task, **table[label]))
    train, validation, test = problems._shards(0)[:3]
    parts = [validation] if task == "cleaning" else [train, validation]
    inputs, labels = map(np.concatenate, zip(*map(_pooled, parts), strict=True))
    strength = 0.1 * len(labels)
    model = (LogisticRegression if label == "kind" else Ridge)(alpha=strength)
    errors = model.fit(inputs, labels).predict(test.inputs) - np.asarray(test.labels)
    wanted = np.mean(errors == 0 if label == "kind" else errors**2)
    assert problems.baseline(0) == pytest.approx(wanted, rel=2e-3)
    if label == "price":
        assert problems.constant(0) == {"test_mse": pytest.approx(test.labels.var())}


def test_distillation_learns_on_a_table_beside_its_baseline(table, monkeypatch):
    given = toys.experiment(
        task="distillation",
        model="linear",
        methods=["unrolled"],
        step_sizes={"unrolled": (0.1, 1.0)},
        **{"steps": 30, "seeds": 1, "nodes": 2} | table["kind"],
    )
    [found] = bench.run(given).comparisons
    [simple] = found._baseline.scores
    assert min(found.outcomes[0].mean("test_accuracy"), simple) > 0.9
    assert f"validation loss, scores {100 * simple:.3g} %." in tables.caption(found)
    monkeypatch.setattr(baselines, "LARGEST", 1000)
    caption = tables.caption(*bench.run(given).comparisons)
    assert "baseline is left out" in caption
    assert "class means" not in caption
