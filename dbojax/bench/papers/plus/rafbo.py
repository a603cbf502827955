"""RAFBO+: small clients in loss tuning, where y is the network."""

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

from dbojax.bench.experiment import Experiment
from dbojax.bench.papers.paper import Claim, Figure, Measurement, Size, Table, variant
from dbojax.bench.papers.plus import summary
from dbojax.bench.papers.rabo import LOSS_TUNING, fleet_in_words

_PART = "rafbo-loss_tuning"
_RAFBO = variant("rafbo", rescale=False)  # the rescaling is ours
_STEP_SIZES = {
    "rafbo_plus": (0.316, 1.0),
    "rafbo_plus_capable": (0.1, 1.0),
    _RAFBO.label: (0.316, 0.316),
    "rafbo_capable": (0.1, 0.316),
}
_LOSS_TUNING = dataclasses.replace(
    LOSS_TUNING,
    title="loss tuning on long-tailed MNIST",
    methods=("rafbo_plus", "rafbo_plus_capable", _RAFBO, "rafbo_capable"),
    keywords={},
    seeds=10,
    controls="none",
    search=(),
    grid={},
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
    statement = "Loss tuning: clients with sub-models raise the accuracy of RAFBO+"
    rivals = [each for each in others if each.name.endswith("_capable")]
    yield summary.beats(statement, ours, rivals, wins)
    header = "RAFBO+", "without small clients", "RAFBO", "without small clients"
    yield Table(
        "RAFBO+",
        f"{summary.caption([comparison])} {fleet_in_words(comparison)} Tuning of each "
        f"column: {comparison.tuning}. RAFBO has its default step of z.",
        summary.cells([comparison], header),
    )
