"""The five systems on a user's table, and the simple baselines of their tasks."""

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression, Ridge

from dbojax import bench, cli
from dbojax.bench import _systems, presets
from dbojax.bench.registry import baselines
from dbojax.bench.registry.entries import entries_of
from dbojax.bench.registry.problems import Problems
from dbojax.bench.report import tables
from dbojax.bench.results import Comparison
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
    assert [e.model for e in experiments] == [None, "mlp:4", "mlp:4", None, "mlp:4"]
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


def test_the_figure_has_the_bytes_and_the_scores_of_each_pair():
    def compared(pair, end, megabytes):
        dense = toys.outcome(pair.dense, [0.5, 0.6], megabytes=megabytes)
        rows = [dense, toys.outcome(pair.plus, [0.5, end])]
        return Comparison(bench.Experiment(), "", "", rows)

    pairs = list(map(compared, presets.PAIRS, (0.7, 0.9), (17.2, 0.5)))
    axes = bench.Results(pairs, {}).figure("systems").axes
    titles = [ax.get_legend().get_title().get_text() for ax in axes]
    assert titles == ["17 × fewer bytes", "2 × more bytes"]
    assert axes[1].get_legend_handles_labels()[1] == ["EF-SOBA+: 90 %", "SOBA: 60 %"]
    assert axes[0].get_ylim()[1] > 90
    with pytest.raises(ValueError, match="not those of the five systems"):
        bench.Results(pairs[:1], {}).figure("systems")


@pytest.mark.parametrize("label", ["kind", "price"])
@pytest.mark.parametrize("task", ["cleaning", "representation"])
def test_linear_baselines_equal_those_of_scikit_learn(task, label, table, monkeypatch):
    monkeypatch.setattr(baselines, "_RIDGES", (30.0, 0.1, 10.0))
    problems = Problems(bench.Experiment(task=task, **table[label]))
    train, validation, test = problems._shards(0)[:3]
    parts = [validation] if task == "cleaning" else [train, validation]
    inputs, labels = map(np.concatenate, zip(*map(_pooled, parts), strict=True))
    strength = 0.1 * len(labels)
    model = LogisticRegression(C=1 / strength) if label == "kind" else Ridge(strength)
    errors = model.fit(inputs, labels).predict(test.inputs) - np.asarray(test.labels)
    wanted = np.mean(errors == 0 if label == "kind" else errors**2)
    assert problems.baseline(0) == pytest.approx(wanted, rel=2e-3)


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


@pytest.mark.slow
def test_the_command_reports_on_a_regression(table, tmp_path, capsys):
    flags = "--label price --steps 2 --tune 1 --seeds 1 --controls none --jobs 1"
    paths = "--data", table["price"]["data"], "--out", str(out := tmp_path / "out")
    assert cli.main(["bench", "--systems", *flags.split(), *paths]) == 0
    printed = capsys.readouterr().out
    assert "(FG)²U+ is left out" in printed
    assert "This may take" in printed
    assert (out / "systems.png").exists()
    assert pd.read_csv(out / "results.csv").method.nunique() == 8
