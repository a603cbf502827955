"""Output directories of `dbojax bench` and of a paper, and the columns of each task.

In a checkout of the release, this writes the directories that `test_outputs.py` opens:

    PYTHONPATH=. python outputs.py outputs.zip
"""

import csv
import json
import sys
import tempfile
from pathlib import Path

import jax

import dbojax.cli
from dbojax import bench
from tests.compat import bench_program, runs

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


def main(path):
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryDirectory() as other:
        for name, text in FILES.items():
            file = Path(other, f"{name}.toml")
            file.write_text(text, "utf-8")
            assert dbojax.cli.main(["bench", str(file), "--out", f"{top}/{name}"]) == 0
        bench.papers.reproduce(bench_program.PAPER, out=Path(top, "paper"))
        listed = {task: columns(task, other) for task in TASKS.split()}
        Path(top, "columns.json").write_text(json.dumps(listed, indent=1), "utf-8")
        runs.pack(top, path)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_num_cpu_devices", 8)
    main(sys.argv[1])
