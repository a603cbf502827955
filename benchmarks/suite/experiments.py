"""The parts of the suite: their experiments, and the numbers that are kept of them."""

import dataclasses
from typing import Any

import optax

import dbojax as dbo
from benchmarks.suite import sets
from dbojax import bench
from dbojax.bench import _systems, presets, statistics

NAMES = "c2dfb", "ef_soba", "rafbo", "fg2u", "cd_adam"
PAIRS = dict(zip(NAMES, presets.PAIRS, strict=True))
SEEDS = dict.fromkeys(PAIRS, 10) | {"fg2u": 20}


def _fg2u_plus(s: bench.Setting, inner_steps: int = 10) -> dbo.Algorithm:
    adam, inner = optax.adam(s.upper_step), s.solver(inner_steps)
    return dbo.algorithms.fg2u_plus(
        s.problem, upper_step=adam, inner=inner, compressor="blockwise"
    )


# Users pass `compressor`, whereas the benchmark's own row has the channel `ef14`.
_FG2U = bench.Method(
    "(FG)²U+", _fg2u_plus, "server", None, compresses=False, adam=True, personal=True
)


def of(name: str, part: str, jobs: int | None = None) -> list[bench.Experiment]:
    """Return the experiments of a part on one set; none if its task does not fit.

    The rows of a system are its "+" form, that form without compression, and its dense
    baseline. RAFBO+ also has the smallest client's network for all.
    """
    given = sets.fields(name) | {"controls": "none", "jobs": jobs, "seeds": SEEDS[part]}
    pair = PAIRS[part]
    ours = _FG2U if part == "fg2u" else pair.plus
    found = [
        dataclasses.replace(each, methods=(ours, f"{pair.plus}+none", pair.dense))
        for each in _systems.selected(tune="auto", **given)
        if each.title == pair.title
    ]
    if part == "rafbo":
        smallest = {"model": "mlp:16", "capacities": (1.0,), "methods": (pair.plus,)}
        found.append(dataclasses.replace(found[0], **smallest))
    return found


def numbers(comparisons: list[bench.Comparison]) -> dict[str, Any]:
    """Return what the page shows. The target is near the end of the last dense row."""
    first = comparisons[0]
    score = first.score
    target = statistics.near_best(first.outcomes[-1:], score)

    def row(outcome: Any) -> dict[str, Any]:
        costs = [] if target is None else statistics.cost_to(outcome, score, target)
        return {
            "scores": statistics.final(outcome, score).tolist(),
            "losses": statistics.final(outcome, "validation_loss").tolist(),
            "megabytes": statistics.spent(outcome),
            "to_target": list(map(float, costs)),
            "step_sizes": outcome.step_sizes,
            "trials": len(outcome.trials),
            "failures": statistics.failures(outcome, score),
        }

    return {
        "score": score,
        "target": target,
        "untrained": statistics.untrained(first.outcomes[0], score).mean(),
        "simple": first._baseline and first._baseline.scores,
        "rows": [row(own) for each in comparisons for own in each.outcomes],
    }
