"""RAFBO+: small clients in loss tuning, where y is the network."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

from dbojax.bench.experiment import Experiment
from dbojax.bench.papers import rabo
from dbojax.bench.papers.paper import Claim, Figure, Measurement, Size, Table
from dbojax.bench.statistics import all_of, higher

__all__ = ["parts", "report"]

_PART = "rafbo-loss_tuning"
_STEP_SIZES = {
    "rafbo_plus": (0.1, 1.0),
    "rafbo_plus_capable": (0.1, 1.0),
    "rafbo_capable": (0.1, 0.316),
    "rafbo": (0.316, 0.316),
}


def parts(size: Size) -> dict[str, Experiment | Measurement]:
    """Return the loss tuning of ``dbojax reproduce rabo``, on ten seeds."""
    methods = "rafbo_plus", "rafbo_plus_capable", "rafbo_capable", "rafbo"
    methods = methods[:2] if size == "short" else methods
    published = rabo.PAPER.parts(size)["loss_tuning"]
    assert isinstance(published, Experiment)
    stored = {name: s for name, s in _STEP_SIZES.items() if name in methods}
    experiment = dataclasses.replace(
        published,
        methods=methods,
        seeds=1 if size == "short" else 10,
        controls="none",
        tune="auto",
        step_sizes={} if size == "full" else stored,
    )
    return {_PART: experiment}


def report(results: Mapping[str, Any]) -> Iterator[Claim | Table | Figure]:
    """Compare RAFBO+ with both forms without the small clients."""
    comparison = results[_PART]
    ours, *others = comparison.outcomes
    wins = comparison.experiment.seeds - comparison.experiment.seeds // 5
    yield all_of(
        "Loss tuning: clients with sub-models raise the accuracy of RAFBO+",
        (
            higher("", ours, rival, wins=wins, least=0.5)
            for rival in others
            if rival.name.endswith("_capable")
        ),
    )
    yield Table.of(
        comparison,
        f"{rabo.fleet_in_words(comparison)} The last digit is 100 times rarer than the "
        "first in the training and validation data, and the test set is balanced.",
    )
