"""Look for collapses of C²DFB+ and EF-SOBA+, and scale their objectives.

python -m benchmarks.robustness runs [TASK ...]    # 100 random settings
python -m benchmarks.robustness scales
"""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Iterator, Sequence

import loky
import numpy as np

from dbojax import Algorithm, Problem
from dbojax.bench import METHODS, Experiment, Method, Setting, command, statistics
from dbojax.bench.engine.instances import Run
from dbojax.bench.papers.plus import settings
from dbojax.bench.registry.entries import Entry
from dbojax.bench.registry.trainers import Trainers
from dbojax.bench.results import Outcome

FORMS = "ef_soba_plus", "c2dfb_plus"
TASKS = settings.TASKS | {
    "words": dataclasses.replace(settings.TASKS["words"], features=200),  # for time
    "phishing": Experiment(task="coefficients", data="phishing", samples=2000),
}
SCALES = (1, 1), (100, 1), (0.01, 1), (1, 100), (1, 0.01)  # of f and of g


def drawn() -> Iterator[tuple[str, Experiment]]:
    """Yield 100 settings. Steps are log-uniform, and ten settings have over 600."""
    rng = np.random.default_rng(0)
    for number in range(100):
        name = str(rng.choice(list(TASKS)))
        span = np.log((60, 600) if number % 10 else (601, 2000))
        options = {
            "nodes": int(rng.choice([4, 6, 8, 10, 16, 32])),
            "graph": str(rng.choice(["ring", "torus", "erdos_renyi"])),
            "steps": round(np.exp(rng.uniform(*span))),
            "batch_size": int(rng.choice([16, 64])),
        }
        if name == "quadratic":  # has no samples
            options["batch_size"] = None
        yield name, dataclasses.replace(TASKS[name], **options)


def trainers_of(experiment: Experiment, methods: Sequence[str | Method]) -> Trainers:
    """Return the loop that `dbojax bench` uses, which here takes any seed."""
    alone = {"controls": "none", "evaluations": 1, "jobs": 1}
    return Trainers(dataclasses.replace(experiment, methods=methods, **alone))


def outcome_of(trainers: Trainers, entry: Entry, runs: Sequence[Run]) -> Outcome:
    """Train one method."""
    ends = [trainers[entry].train([run])[0] for run in runs]
    curves, untrained = [end.curve for end in ends], [end.untrained for end in ends]
    return Outcome(entry.name, entry.label, False, (0, 0), [], curves, untrained)


def broken(seed: int, name: str, e: Experiment) -> list[bool]:
    """Print a line for a setting; return for each form whether it broke."""
    command.cache_compilations()
    trainers, cells, failures = trainers_of(e, FORMS), [], []
    score = trainers.problems.instance(seed).scorer.main_score()
    for entry in trainers.entries:
        outcome = outcome_of(trainers, entry, [trainers.run(seed, {})])
        failures.append(statistics.failures(outcome, score))
        end = statistics.shown(statistics.final(outcome, score), score)
        cells.append(f"{entry.name} {end} {failures[-1]}".strip())
    start = statistics.shown(outcome.untrained[0][score], score)
    setting = f"{e.nodes} nodes, {e.graph}, {e.steps} steps, batch {e.batch_size}"
    print(seed, name, setting, f"start {start}", *cells, sep=" | ", flush=True)
    return [bool(each) for each in failures]


def collapses(names: Sequence[str]) -> None:
    """Run the settings of these tasks, each with its number as the seed, and count."""
    chosen = [(n, name, e) for n, (name, e) in enumerate(drawn()) if name in names]
    pool = loky.get_reusable_executor()
    counts = np.sum(list(pool.map(broken, *zip(*chosen, strict=True))), 0)
    for form, count in zip(FORMS, counts, strict=True):
        print(f"{form}: {count} of {len(chosen)} runs diverged or collapsed")


def scaled(name: str) -> Method:
    """Return a form whose objectives are multiplied by the two traced step sizes."""
    method = METHODS[name]

    def build(s: Setting) -> Algorithm:
        problem = Problem(
            lambda *point: s.upper_step * s.problem.upper(*point),
            lambda *point: s.lower_step * s.problem.lower(*point),
        )
        return method.build(dataclasses.replace(s, problem=problem))

    return dataclasses.replace(method, build=build, tuned=("upper_step", "lower_step"))


def scales() -> None:
    """Print the scores of eight seeds for each pair of factors."""
    for name in "labels", "ridge":
        trainers = trainers_of(TASKS[name], [scaled(form) for form in FORMS])
        score = trainers.problems.instance(0).scorer.main_score()
        for entry in trainers.entries:
            for f, g in SCALES:
                runs = [
                    trainers.run(s, {"upper_step": f, "lower_step": g})
                    for s in range(8)
                ]
                ends = statistics.final(outcome_of(trainers, entry, runs), score)
                cells = entry.label, f"{f} f, {g} g", statistics.shown(ends, score)
                print(name, *cells, sep=" | ", flush=True)


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["runs", "scales"])
    parser.add_argument("tasks", nargs="*", help=f"some of {', '.join(TASKS)}")
    flags = parser.parse_args()
    command.cache_compilations()
    if flags.what == "scales":
        scales()
    else:
        collapses(flags.tasks or list(TASKS))


if __name__ == "__main__":
    main()
