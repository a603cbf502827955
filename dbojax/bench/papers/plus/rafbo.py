"""RAFBO+: small clients in loss tuning, where y is the network."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

from dbojax.bench.experiment import Experiment
from dbojax.bench.papers.paper import Claim, Figure, Measurement, Size, Table
from dbojax.bench.papers.plus import summary
from dbojax.bench.statistics import all_of, higher

__all__ = ["parts", "report"]

_PART = "rafbo-loss_tuning"
_STEP_SIZES = {
    "rafbo_plus": (0.1, 1.0),
    "rafbo_plus_capable": (0.1, 1.0),
    "rafbo": (0.316, 0.316),
    "rafbo_capable": (0.1, 0.316),
}
_LOSS_TUNING = Experiment(
    title="loss tuning",
    task="loss_tuning",
    data="mnist",
    side=14,
    model="mlp:32",
    methods=tuple(_STEP_SIZES),
    capacities=(1.0, 0.5, 0.5, 0.25, 0.25),
    partition="iid",
    batch_size=32,
    steps=150,
    evaluations=6,
    seeds=10,
    controls="none",
    tune="auto",
    step_sizes=_STEP_SIZES,
)


def parts(size: Size) -> dict[str, Experiment | Measurement]:
    """Return the experiment; the full size is the default one."""
    seeds = 1 if size == "short" else _LOSS_TUNING.seeds
    return {_PART: dataclasses.replace(_LOSS_TUNING, seeds=seeds)}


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
    header = "RAFBO+", "without small clients", "RAFBO", "without small clients"
    yield Table(
        "RAFBO+",
        "Test accuracy on long-tailed MNIST, on ten seeds. Of ten clients, four hold "
        "half of the network's width, and four a quarter. Each column has its own "
        "step sizes, from a bracketing search on other seeds. RAFBO has its default "
        "masks and step of z; tuning both, as on its own page, closes the gap.",
        summary.cells([comparison], header),
    )
