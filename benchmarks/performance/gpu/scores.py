"""The final scores of the default benchmark, and their difference between devices."""

import dataclasses
import math
from typing import Any

import jax
import numpy as np

from dbojax import bench
from dbojax.bench import statistics


def of(results: bench.Results) -> list[dict[str, Any]]:
    """Return the name of each row, its score, and the final values of its seeds."""
    return [
        {
            "name": f"{each.title}: {row.title}",
            "score": each.score,
            "seeds": statistics.final(row, each.score).tolist(),
        }
        for each in results.comparisons
        for row in each.outcomes
    ]


def of_system(number: int, small: bool) -> list[dict[str, Any]]:
    """Run an experiment of the default benchmark in this process."""
    experiment = bench.SYSTEMS[number]
    if jax.default_backend() == "cpu":  # the other cores have their own jobs
        experiment = dataclasses.replace(experiment, jobs=1)
    if small:
        experiment = dataclasses.replace(experiment, methods=experiment.methods[:1])
    return of(bench.run(experiment, progress=False))


def compared(found: dict[str, Any], wanted: dict[str, Any]) -> tuple[str, str, bool]:
    """Return the wanted score and the difference as cells, and whether they agree.

    They do within a point, or 1 % of a loss, or two standard errors of the difference.
    """
    ours, theirs = np.array(found["seeds"]), np.array(wanted["seeds"])
    is_percent = statistics.is_percent(wanted["score"])
    scale, point = (100, 1) if is_percent else (1, abs(theirs.mean()) / 100)
    gaps = scale * (ours - theirs)
    error = gaps.std() / math.sqrt(max(1, len(gaps) - 1))
    agrees = bool(abs(gaps.mean()) <= max(point, 2 * error))
    score = f"{scale * theirs.mean():.4g} ± {scale * theirs.std():.2g}"
    return (
        score,
        f"{gaps.mean():+z.2g} ± {error:.2g}" + " DIFFERS" * (not agrees),
        agrees,
    )
