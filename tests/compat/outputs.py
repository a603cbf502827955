"""Output directories of `dbojax bench` and of a paper, and the columns of each task.

In a checkout of the release, this writes the directories that `test_outputs.py` opens:

    PYTHONPATH=. python outputs.py outputs.zip
"""

import contextlib
import csv
import json
import sys
import tempfile
from pathlib import Path

import jax
import numpy as np

import dbojax.cli
from dbojax import bench
from tests.compat import paper, runs

COMMON = """
nodes = 2
samples = 120
partition = "iid"
steps = 4
evaluations = 2
"""
FILES = {
    "single": f"""{COMMON}
task = "classification"
model = "linear"
methods = ["amsgrad"]
seeds = 2

[step_sizes]
amsgrad = [0, 0.05]
""",
    "several": f"""{COMMON}
seeds = 1

[[experiment]]
title = "Tuned"
task = "classification"
model = "linear"
methods = ["cd_adam+top_k:0.5"]
batch_size = 8
tune = 2

[[experiment]]
task = "coefficients"
methods = ["d_soba"]
graph = "complete"
step_sizes = {{ d_soba = [0.1, 0.1], "frozen d_soba" = [0, 0.1] }}
""",
}
# The tasks whose scores the files above do not show.
TASKS = "word_coefficients representation cleaning condensation few_shot loss_tuning"
# Columns of the table, and the experiments that fit a model for each.
TARGETS = {
    "stage": {"task": "classification", "model": "mlp:4", "methods": ["amsgrad"]},
    "cost": {"task": "coefficients", "methods": ["d_soba"], "graph": "complete"},
}


def rows(file):
    with open(file, newline="", encoding="utf-8") as lines:
        return list(csv.DictReader(lines))


def columns(task, directory):
    """Return the columns of `results.csv` for a task."""
    options = {"nodes": 2, "partition": "iid", "steps": 1, "evaluations": 1, "seeds": 1}
    if task == "few_shot":  # needs more classes than the digits have
        lines = (f"{i % 7},{i % 11},c{i % 60}\n" for i in range(1200))
        file = Path(directory, "classes.csv")
        file.write_text("a,b,label\n" + "".join(lines), "utf-8")
        options |= {"data": str(file), "label": "label"}
    sizes = {"soba": (0.01, 0.01), "frozen soba": (0, 0.01)}
    experiment = bench.Experiment(
        task=task, methods=["soba"], step_sizes=sizes, **options
    )
    return list(next(bench.run(experiment).rows()))


def table(count, seed):
    """Return the text of a table with categories, dates and numbers."""
    rng, text = np.random.default_rng(seed), "ward,day,kg,stage,cost\n"
    for i, kg in enumerate(rng.normal(70, 9, count)):
        ward, day = ("north", "south")[i % 2], f"2020-{i % 12 + 1:02}-{i % 28 + 1:02}"
        stage, cost = "3.10" if kg > 70 else "3.1", 30 * kg + 20 * (i % 12)
        text += f"{ward},{day},{kg:.2f},{stage},{cost:.2f}\n"
    return text


def predictions(out, new):
    """Return what the mean model and that of one node predict."""
    models = bench.Predictor.load(out), bench.Predictor.load(out, seed=1, node=1)
    return [model.predict(new).tolist() for model in models]


def fit_tables():
    """Write a directory with `models.npz` for each target, and its predictions."""
    Path("table.csv").write_text(table(120, 0), "utf-8")
    Path("new.csv").write_text(table(20, 1), "utf-8")
    sizes = {"amsgrad": (0, 0.05), "d_soba": (0.1, 0.1)}
    common = {"nodes": 2, "partition": "iid", "steps": 40, "seeds": 2, "jobs": 1}
    for label, options in TARGETS.items():
        experiment = bench.Experiment(
            data="table.csv",
            label=label,
            label_type="class" if label == "stage" else None,
            ignore=sorted(TARGETS.keys() - {label}),
            step_sizes={name: sizes[name] for name in options["methods"]},
            controls="none",
            **common | options,
        )
        bench.run(experiment, out=label)
    found = {label: predictions(label, "new.csv") for label in TARGETS}
    Path("predictions.json").write_text(json.dumps(found), "utf-8")


def main(path):
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryDirectory() as other:
        with contextlib.chdir(top):
            fit_tables()
        for name, text in FILES.items():
            file = Path(other, f"{name}.toml")
            file.write_text(text, "utf-8")
            assert dbojax.cli.main(["bench", str(file), "--out", f"{top}/{name}"]) == 0
        bench.papers.reproduce(paper.PAPER, out=Path(top, "paper"))
        listed = {task: columns(task, other) for task in TASKS.split()}
        Path(top, "columns.json").write_text(json.dumps(listed, indent=1), "utf-8")
        runs.pack(top, path)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_num_cpu_devices", 8)
    main(sys.argv[1])
