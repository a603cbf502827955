"""The tables of the suite, from the numbers of each set and part."""

import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.report import spread, write_csv
from benchmarks.suite.experiments import PAIRS
from dbojax.bench import statistics

Found = dict[str, dict[str, Any]]  # set -> part -> `experiments.numbers`


def points(numbers: dict[str, Any], row: int) -> np.ndarray:
    """Return each seed's accuracy, or the percent of the first error that is gone."""
    return _in_points(numbers, np.array(numbers["rows"][row]["scores"]))


def simple(numbers: dict[str, Any]) -> np.ndarray:
    """Return the points of a task's simple baseline, or NaN if it has not run."""
    absent = [math.nan] * len(points(numbers, 0))
    return _in_points(numbers, np.array(numbers.get("simple") or absent))


def _in_points(numbers: dict[str, Any], scores: np.ndarray) -> np.ndarray:
    if statistics.is_percent(numbers["score"]):
        return 100 * scores
    return 100 * (1 - scores / numbers["untrained"])


def costs(found: Found) -> list[dict[str, str]]:
    """Return the points that a row loses against its reference, seed by seed."""
    compared = [(f"compression, {p.title}", part, 0, 1) for part, p in PAIRS.items()]
    compared.append(("the estimator, (FG)²U+", "fg2u", 1, 2))
    compared.append(("sub-models with compression, RAFBO+", "rafbo", 0, 2))
    rows = []
    for title, part, own, reference in compared:
        lost = {
            name: points(parts[part], reference) - points(parts[part], own)
            for name, parts in found.items()
            if part in parts
        }
        cells = {name: _with_error(each) for name, each in lost.items()}
        if lost:
            mean = {"mean": f"{np.mean([*lost.values()]):z.2f}"}
            rows.append({"cost of": title} | dict.fromkeys(found, "") | cells | mean)
    return rows


def _with_error(values: np.ndarray) -> str:
    return f"{values.mean():z.1f} ± {values.std(ddof=1) / len(values) ** 0.5:.1f}"


def _titles(part: str) -> list[str]:
    own, dense = PAIRS[part].title, f"dense baseline: {PAIRS[part].baseline}"
    return [own, "without compression", dense, "the smallest model for all"]


def _over_seeds(scores: np.ndarray) -> dict[str, str]:
    return {
        "test score": spread(list(scores)),
        "median": f"{np.median(scores):.1f}",
        "worst seed": f"{scores.min():.1f}",
    }


def _rows(parts: dict[str, Any], part: str) -> Iterator[dict[str, Any]]:
    titles, numbers = _titles(part), parts[part]
    for i, row in enumerate(numbers["rows"]):
        score, cost = points(numbers, i), np.median(row["to_target"] or [math.inf])
        yield {
            "method": ", ".join(filter(None, [titles[i], row["failures"]])),
            **_over_seeds(score),
            "validation loss": statistics.number(np.mean(row["losses"])),
            "MB": statistics.number(row["megabytes"]),
            "MB to the target": statistics.number(cost) if cost < math.inf else "never",
            "step sizes": ", ".join(f"{a:g}" for a in row["step_sizes"] if a),
            "tuning runs": row["trials"],
        }
    if np.isfinite(score := simple(numbers)).all():
        yield {"method": "simple baseline", **_over_seeds(score)}


def write(found: Found, path: Path) -> None:
    """Write the rows of all sets and parts as a CSV file."""
    rows = [
        {"set": name, "part": part} | row
        for name, parts in found.items()
        for part in parts
        for row in _rows(parts, part)
    ]
    write_csv(path, rows)
