"""Scores, goals and notes count from the best constant prediction."""

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import balanced_accuracy_score

from dbojax import bench
from dbojax.bench import statistics
from dbojax.bench.registry.problems import Problems
from dbojax.bench.report import learned, tables
from dbojax.bench.statistics import ACCURACY, BALANCED
from tests.bench import toys

pytestmark = pytest.mark.usefixtures("bench_on_one_device")


def test_a_goal_lies_beyond_the_constant_or_is_absent():
    good, bad = (toys.outcome("a", [end], constant=0.885) for end in (0.9, 0.88))
    assert statistics.default_goal([good, bad], ACCURACY) == pytest.approx(0.8985)
    assert statistics.default_goal([bad], ACCURACY) is None
    _, first, second = tables.cells(
        bench.Comparison(bench.Experiment(), "", "", [good, bad])
    )
    assert not first[-1]
    assert "collapsed; ends no better than a constant prediction" in second[-1]


def test_a_seed_that_finds_the_rare_class_has_not_collapsed():
    end = float(np.float32(0.91))  # rounded up
    runs = toys.outcome("a", [end], [end], start=0.91, constant=0.91)
    for curve, start, own in zip(runs.curves, runs.untrained, (0.65, 0.5), strict=True):
        curve[BALANCED] = [own]
        start |= {BALANCED: 0.5, f"constant_{BALANCED}": 0.5}
    assert statistics.collapsed(runs, ACCURACY).tolist() == [False, True]
    assert statistics.default_goal([runs], ACCURACY) is None


def test_the_report_on_a_clean_table_with_a_rare_class(tmp_path):
    rng = np.random.default_rng(0)
    rows = pd.DataFrame(rng.normal(size=(1000, 2)).round(4), columns=["a", "b"])
    rows["y"] = np.where(rows.a > rows.a.quantile(0.9), "yes", "no")
    rows.to_csv(path := tmp_path / "t.csv", index=False)
    experiment = toys.experiment(
        task="cleaning",
        data=str(path),
        label="y",
        step_sizes={"soba": (1000.0, 0.3)},
        steps=60,
        seeds=1,
    )
    results, problems = bench.run(experiment), Problems(experiment)
    [found], task = results.comparisons, problems.instance(0).task
    [runs] = found.outcomes
    [(_, y)] = runs.solutions
    logits = np.asarray(task.test.inputs) @ y["kernel"][0] + y["bias"][0]
    balanced = balanced_accuracy_score(task.test.labels, logits.argmax(1))
    assert runs.mean(BALANCED) == pytest.approx(balanced) != runs.mean(ACCURACY)
    assert "The best constant prediction scores 90 %." in tables.caption(found)
    assert "balanced (%)" in tables.cells(found)[0]
    assert list(results.to_frame())[-2:] == [BALANCED, f"mean_model_{BALANCED}"]
    assert found.target > 0.9

    assert "distrusts" not in str(results)
    trained, own = task.batch.lower, problems.split(0)[0]
    is_wrong = np.asarray(trained.labels[trained.mask > 0]) != (rows.y[own] == "yes")
    marked = [row["line"] - 2 for row in learned.rows([found]) if row["replaced"]]
    assert marked == sorted(own[is_wrong])
