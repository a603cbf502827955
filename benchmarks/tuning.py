"""The default tuning of `dbojax bench` against a full grid of half decades.

    python -m benchmarks.tuning            # about 5 minutes on one core
    python -m benchmarks.tuning ridge      # one problem

The grid gets what no tuner has: its point is chosen on the eight seeds that are
reported.
"""

import dataclasses
import itertools
import sys

import numpy as np

import dbojax as dbo
from benchmarks.common.report import ROOT, header, insert, table
from dbojax.bench import Experiment, statistics
from dbojax.bench.papers.plus.settings import ridge
from dbojax.bench.registry.trainers import Trainers

SEEDS = 8
# An experiment, and the first and last half decade of its upper and lower step sizes.
PROBLEMS = {
    "ridge": (
        Experiment(task=ridge, nodes=4, methods=["c2dfb"], steps=500),
        (-4, 6),
        (-7, -1),
    ),
    "representation": (
        Experiment(
            task="representation", model="mlp:16", methods=["ef_soba"], batch_size=32
        ),
        (-5, 2),
        (-5, 2),
    ),
    "cleaning": (Experiment(task="cleaning", methods=["d_soba"]), (2, 12), (-4, 2)),
}


def grid(experiment, *ranges):
    """Return the mean final validation loss of each point; inf if a seed diverges."""
    axes = ([10 ** (k / 2) for k in range(low, high + 1)] for low, high in ranges)
    points = list(itertools.product(*axes))
    table = Trainers(dataclasses.replace(experiment, evaluations=1))
    trainer = table[table.entries[0]]
    values = [{"upper_step": upper, "lower_step": lower} for upper, lower in points]
    ends = [
        [
            run.curve["validation_loss"][-1]
            for run in trainer.train([table.run(seed, each) for each in values])
        ]
        for seed in range(SEEDS)
    ]
    means = np.nan_to_num(ends, nan=np.inf, posinf=np.inf).mean(0)
    return dict(zip(points, means, strict=True))


def row(name):
    experiment, *ranges = PROBLEMS[name]
    experiment = dataclasses.replace(experiment, seeds=SEEDS, controls="none")
    [comparison] = dbo.bench.run(experiment).comparisons
    [tuned], losses = comparison.outcomes, grid(experiment, *ranges)
    best = min(losses, key=losses.get)
    loss = statistics.final(tuned, "validation_loss").mean()
    return {
        "problem": f"{name}, {tuned.title}",
        "tuning runs": len(tuned.trials),
        "step sizes": "{:.3g}, {:.3g}".format(*tuned.step_sizes),
        "validation loss": f"{loss:.4f}",
        "broken seeds": statistics.failures(tuned, comparison.score) or "none",
        "grid points": len(losses),
        "best of them": "{:.3g}, {:.3g}".format(*best),
        "its loss": f"{losses[best]:.4f}",
        "excess": f"{loss / losses[best] - 1:+.1%}",
    }


if __name__ == "__main__":
    rows = [row(name) for name in sys.argv[1:] or PROBLEMS]
    lines = [*table(rows), "", f"{header()}."]
    print(*lines, sep="\n")
    if not sys.argv[1:]:
        insert(
            ROOT / "benchmarks/results/tuning.md", "Tuning against a full grid", lines
        )
