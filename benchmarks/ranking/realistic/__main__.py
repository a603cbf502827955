"""Compare the bytes of EF-SOBA+ with those of a tuned SOBA, at realistic sizes.

    python -m benchmarks.ranking.realistic [--problems NAME ...] [--save]

It downloads its data, and takes 35 to 150 CPU minutes, depending on the processor. Most
of that is the rival's search, whose results are kept in results/ranking/realistic;
delete them to repeat it. `--save` writes the table of each group that ran whole. The
page of results states the method.
"""

import argparse
import json
import math
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

import dbojax as dbo
from benchmarks.common import report
from benchmarks.ranking.realistic import rival, tasks
from benchmarks.ranking.realistic.tasks import WORKERS, End, Task

PAGE = report.ROOT / "benchmarks" / "results" / "realistic.md"
KEPT = Path("results", "ranking", "realistic")
SEEDS = range(3)
TUNED = 100, 50, 25, 200, 400  # the rival's lengths, in the order of its searches
LENGTHS = 25, 50, 100, 200, 400, 800, 1600  # ours
GOALS, MARGIN = (
    (100, 400),
    1.02,
)  # the rival's test loss after so many steps, times this
GROUPS = {
    "development": tasks.DEVELOPMENT,
    "confirmation": tasks.CONFIRMATION,
    "few rows": tasks.SCARCE,
}
Curve = Mapping[int, End]  # the median seed's end of a run of each length


def _median(ends: Sequence[Sequence[float]]) -> End:
    return End(*np.median(ends, 0).tolist())


def searched(task: Task) -> list[dict[str, Any]]:
    """Return the rival's settings and its ends, for each optimizer and length."""
    run, (*upper, lower) = rival.trainer(task), task.steps
    return [
        {"steps": steps, "ends": [run(steps, seed, own) for seed in SEEDS]}
        | own._asdict()
        for adam, size in zip((True, False), upper, strict=True)
        for steps, own in rival.tuned(
            run, rival.Settings(adam, size, lower), TUNED
        ).items()
    ]


def rival_curve(name: str, task: Task) -> Curve:
    """Return the ends of the optimizer with the lower validation loss."""
    file = KEPT / f"{name}.json"
    if not file.exists():
        KEPT.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(searched(task)))
    rows = json.loads(file.read_bytes())
    return {
        steps: min(_median(row["ends"]) for row in rows if row["steps"] == steps)
        for steps in TUNED
    }


def our_curve(task: Task) -> Curve:
    sampler = task.sampler()

    def run(steps: int, seed: int) -> End:
        method = dbo.algorithms.ef_soba_plus(task.problem, steps)
        first, key = task.first(method, seed)
        last, history = dbo.run(method, key, first, sampler, steps)
        return task.end(method, last, history["total_bytes"][-1] / WORKERS)

    return {steps: _median([run(steps, seed) for seed in SEEDS]) for steps in LENGTHS}


def cost(curve: Curve, goal: float) -> float:
    """Return the kilobytes of the shortest run that ends at a goal, or inf.

    Their logarithm is interpolated between two lengths.
    """
    _, losses, sent = np.transpose([curve[steps] for steps in sorted(curve)])
    if not (losses <= goal).any():
        return math.inf
    first = int(np.argmax(losses <= goal))
    pair = [first, max(first - 1, 0)]
    return float(np.exp(np.interp(goal, losses[pair], np.log(sent[pair]))))


def lines_of(curves: Mapping[str, tuple[Curve, Curve]]) -> list[str]:
    """Return the table of some problems, given our curve and the rival's."""
    rows, ratios = [], []
    for name, both in curves.items():
        goals = [MARGIN * both[1][steps].test for steps in GOALS]
        ours, theirs = ([cost(curve, goal) for goal in goals] for curve in both)
        ratios += list(np.divide(ours, theirs))
        cells = {
            "kB, EF-SOBA+": [f"{a:.0f}".replace("inf", "never") for a in ours],
            "kB, rival": [f"{a:.0f}" for a in theirs],
            "loss, EF-SOBA+": [f"{both[0][steps].test:.3f}" for steps in GOALS],
            "loss, rival": [f"{both[1][steps].test:.3f}" for steps in GOALS],
        }
        rows.append({"problem": name} | {k: "; ".join(v) for k, v in cells.items()})
    mean = np.exp(np.mean(np.log(ratios)))
    ratio = f"Our bytes over the rival's have a geometric mean of **{mean:.2f}**."
    return [*report.table(rows), "", *([ratio, ""] if np.isfinite(mean) else [])]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    names = list(tasks.TASKS)
    parser.add_argument("--problems", nargs="+", choices=names, default=names)
    parser.add_argument("--save", action="store_true", help="write the page")
    options, curves = parser.parse_args(arguments), {}
    for name in options.problems:
        print(name, file=sys.stderr)
        task = tasks.TASKS[name]()
        curves[name] = our_curve(task), rival_curve(name, task)
        jax.clear_caches()
    for title, group in GROUPS.items():
        if own := {name: curves[name] for name in group if name in curves}:
            lines = [*lines_of(own), f"{report.header()}."]
            print(f"{title.capitalize()}:", "", *lines, "", sep="\n")
            if options.save and own.keys() == group.keys():
                report.insert(PAGE, "EF-SOBA+ and a tuned rival", lines, title)


if __name__ == "__main__":
    main()
