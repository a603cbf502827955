"""A user's table gives a sound model, a fair reference, x by name and predictions."""

import csv
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import Ridge

from dbojax import bench
from dbojax.bench.registry.problems import Problems


def patients(rows=400):
    """The label is a threshold far from the origin; `noise` and `ward` say nothing."""
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"ward": rng.choice(["north", "south"], rows)})
    table["year"] = rng.integers(1950, 2000, rows)
    table["kg"], table["noise"] = rng.normal([70, 0], [9, 1], (rows, 2)).round(2).T
    risk = (table.year - 1975) / 14 + (table.kg - 70) / 9
    table["cost"] = (5000 + 300 * risk + rng.normal(0, 30, rows)).round(2)
    return table.assign(stage=np.where(risk > 0, "3.10", "3.1"))


def run(table, folder, label, **options):
    table.to_csv(path := folder / "t.csv", index=False)
    ignore = [name for name in ("cost", "stage") if name != label]
    options = {"methods": ["ef_soba_plus"], "controls": "none", "seeds": 1} | options
    experiment = bench.Experiment(
        data=str(path), label=label, ignore=ignore, nodes=4, jobs=1, **options
    )
    return bench.run(experiment, out=folder / "out")


def held_out(table, model):
    return table.iloc[model.test_lines - 2]


@pytest.fixture(scope="module")
def classified(tmp_path_factory):
    folder = tmp_path_factory.mktemp("table")
    return folder, run(patients(), folder, "stage", label_type="class", seeds=2)


@pytest.mark.slow
def test_a_fresh_process_predicts_the_score_of_the_table(classified):
    folder, results = classified
    [outcome] = results.comparisons[0].outcomes
    rows = held_out(patients(), bench.Predictor.load(folder / "out", seed=1))
    rows[["noise", "kg", "year", "ward"]].to_csv(folder / "new.csv", index=False)
    code = "from dbojax.bench import Predictor as P\n"
    code += "print(*P.load('out', 'ef_soba_plus', 1).predict('new.csv'))"
    printed = subprocess.check_output(
        [sys.executable, "-c", code], cwd=folder, text=True
    )
    accuracy = np.mean(np.array(printed.split()) == rows.stage)
    assert accuracy == pytest.approx(outcome.final("test_accuracy")[1])
    assert accuracy > 0.94


def test_new_rows_as_people_save_them(classified):
    folder, _ = classified
    model, new = bench.Predictor.load(folder / "out"), folder / "new.csv"
    new.write_text("kg,year,ward,noise\n50.5,1975,north,0\n90.5,1975,south,0\n")
    assert model.predict(new).tolist() == ["3.1", "3.10"]
    text = "Title\n\nWard;id;noise;year;kg\neast;7;;1975;50,5\n;;;;\n;8;0;1975;90,5\n"
    new.write_text(text, "utf-16")
    with pytest.warns(UserWarning, match="'noise' has 2 missing.*'ward' has 3 missing"):
        assert model.predict(new, encoding="utf-16")[::2].tolist() == ["3.1", "3.10"]
    for name in "kg", "year":
        patients().drop(columns=name).to_csv(new, index=False)
        with pytest.raises(ValueError, match=f"(lacks the columns|no column) '{name}'"):
            model.predict(new)
    for wrong in {"method": "soba"}, {"seed": 2}, {"node": 4}, {"experiment": "a"}:
        with pytest.raises(ValueError, match=f"`{next(iter(wrong))}` must be one of"):
            bench.Predictor.load(folder / "out", **wrong)


def test_the_report_names_the_features_and_its_statistics(classified):
    folder, results = classified
    with (folder / "out" / "learned_x.csv").open(newline="") as file:
        x = {row["feature"]: float(row["x"]) for row in csv.DictReader(file)}
    assert list(x) == ["kg", "noise", "ward=north", "ward=south", "year"]
    assert max(x["kg"], x["year"]) < min(x["noise"], x["ward=north"]) - 1
    for text in str(results), (folder / "out" / "report.html").read_text("utf-8"):
        assert "ward=north" in text
        assert "best single strength" in " ".join(text.split())
    assert "median and range of 2 seeds" in results.figure().axes[0].get_ylabel()


@pytest.mark.slow
def test_the_reference_is_ridge_regression_and_predictions_have_units(tmp_path):
    table = patients(80).assign(
        **{f"z{k}": np.cos(k * np.arange(80) ** 2) for k in range(1, 20)}
    )
    table["cost"] += 300 * np.sin(np.arange(80) ** 3)
    [found] = run(table, tmp_path, "cost", partition="iid").comparisons
    model = bench.Predictor.load(tmp_path / "out")
    (rows := held_out(table, model)).to_csv(tmp_path / "new.csv", index=False)
    error = np.mean((model.predict(tmp_path / "new.csv") - rows.cost) ** 2)
    assert error == pytest.approx(found.outcomes[0].mean("test_mse"), rel=1e-4)

    task = Problems(found.experiment).instance(0).task
    train, validation, test = (
        (part.inputs[part.mask != 0], part.labels[part.mask != 0])
        for part in (task.batch.lower, task.batch.upper, task.test)
    )
    fits = [Ridge(alpha).fit(*train) for alpha in np.geomspace(0.1, 1e3, 200)]
    best = max(fits, key=lambda fit: fit.score(*validation))
    variance = error / found.outcomes[0].mean("test_loss")
    wanted = variance * np.mean((best.predict(test[0]) - test[1]) ** 2)
    assert found.single_strength == pytest.approx([float(wanted)], rel=0.02)


@pytest.mark.slow
def test_cleaning_names_the_lines_of_wrong_labels(tmp_path):
    # Cleaning trusts the validation rows, so only training rows get wrong. The split
    # follows the labels; mirroring the features leaves it as it is.
    options = {"label_type": "class", "samples": 300, "task": "cleaning:corruption=0"}
    (table := patients()).to_csv(path := tmp_path / "t.csv", index=False)
    given = {"data": str(path), "label": "stage", "ignore": ["cost"], "nodes": 4}
    problems = Problems(bench.Experiment(**given, **options))
    wrong = np.arange(400)[problems.read.rows][problems.split(0)[0]][::10]
    table.loc[wrong, "year"] = 2 * 1975 - table.year[wrong]
    table.loc[wrong, "kg"] = 2 * 70 - table.kg[wrong]
    run(table, tmp_path, "stage", **options)
    rows = pd.read_csv(tmp_path / "out" / "learned_x.csv", dtype={"label": str})
    assert rows.label.tolist() == table.stage[rows.line - 2].tolist()
    assert np.isin(rows.nsmallest(4, "x").line - 2, wrong).all()


@pytest.mark.slow
def test_a_network_predicts_for_a_table_without_a_header(tmp_path):
    table = patients()[["kg", "cost", "year"]]
    table.to_csv(path := tmp_path / "t.csv", index=False, header=False)
    experiment = bench.Experiment(
        task="representation", model="mlp:8:4", data=str(path), label=2, nodes=4,
        methods=["soba"], step_sizes={"soba": (0.1, 0.1)}, controls="none", steps=40,
        seeds=1,
    )  # fmt: skip
    results = bench.run(experiment, out=tmp_path / "out")
    model = bench.Predictor.load(tmp_path / "out", node=3)
    rows = table.iloc[model.test_lines - 1]
    rows[["kg", "year"]].to_csv(path, index=False, header=False)
    error = np.mean((model.predict(path) - rows.cost) ** 2)
    wanted = results.comparisons[0].outcomes[0].mean("test_mse")
    assert error == pytest.approx(wanted, rel=1e-4)
