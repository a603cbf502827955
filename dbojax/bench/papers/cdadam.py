"""CD-Adam: logistic regression on LIBSVM sets, and a residual network on CIFAR-10."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterator, Mapping
from typing import Any

from dbojax import compressors, optim
from dbojax.base import Compressor
from dbojax.bench import figures, statistics
from dbojax.bench.experiment import Experiment
from dbojax.bench.methods import Method, minimizing
from dbojax.bench.papers.paper import Claim, Figure, Paper, Size, Table
from dbojax.bench.results import Comparison
from dbojax.bench.statistics import all_of, cheaper, higher, within

__all__ = ["PAPER"]

_SETS = "phishing", "mushrooms", "a9a", "w8a"
_RATES = 0.003, 0.01, 0.03
_GRADIENT = "squared_gradient"
_REGRESSION = Experiment(
    task="logistic",
    methods=("cd_adam", "amsgrad", "ef_amsgrad", "amsgrad+sign", "one_bit_adam"),
    keywords={"freeze": 130},  # 13 of 200 steps, as in the authors' code
    nodes=20,
    steps=2000,
    evaluations=200,
    goal=1e-6,
    jobs=6,
    grid={"lower_step": _RATES},
)
_NETWORK = Experiment(
    title="A residual network on CIFAR-10",
    task="classification",
    data="cifar10",
    side=8,
    samples=10_000,
    model="resnet:8:16",
    methods=("cd_adam", "amsgrad", "ef_amsgrad"),
    nodes=5,
    partition="iid",
    batch_size=16,
    steps=500,
    evaluations=5,
    tune=3,
    step_sizes={
        "cd_adam": (0.0, 0.00316),
        "amsgrad": (0.0, 0.00316),
        "ef_amsgrad": (0.0, 0.001),
    },
)


def _variant(label: str, uplink: Compressor, downlink: Compressor) -> Method:
    def factory(rate: Any, _: None, **place: Any) -> Any:
        return optim.cd_adam(rate, uplink, downlink=downlink, **place)

    return minimizing(f"CD-Adam, {label}", factory, None)


def _sensitivity() -> Experiment:
    sign, exact = compressors.sign(), compressors.identity()
    by_layer = compressors.per_leaf(sign)
    return Experiment(
        title="Sensitivity to the learning rate",
        task="classification",
        model="mlp:32",
        methods=(
            "cd_adam",
            _variant("a scale for each array", by_layer, by_layer),
            _variant("exact down", sign, exact),
            _variant("exact up", exact, sign),
            "amsgrad",
        ),
        batch_size=32,
        steps=400,
        sweep={"lower_step": _RATES},
    )


def _parts(size: Size) -> dict[str, Experiment]:
    thinned = "" if size == "full" else ":most=12000"
    parts = {
        name: dataclasses.replace(
            _REGRESSION, title=name, task=f"logistic:source={name}{thinned}"
        )
        for name in (_SETS[:1] if size == "short" else _SETS)
    }
    if size != "short":
        parts["sensitivity"] = _sensitivity()
    if size == "default":
        parts["resnet"] = _NETWORK
    if size == "full":  # the authors' batch size and 200 epochs
        parts["resnet"] = dataclasses.replace(
            _NETWORK,
            side=None,
            samples=None,
            model="resnet18",
            batch_size=128,
            steps=15_625,
            evaluations=25,
            step_sizes={},
        )
    return parts


def _report(results: Mapping[str, Any]) -> Iterator[Claim | Table | Figure]:
    yield from _regression([results[name] for name in _SETS if name in results])
    if "resnet" in results:
        yield from _network(results["resnet"])
    if "sensitivity" in results:
        yield Table.of(results["sensitivity"])


def _regression(sets: list[Comparison]) -> Iterator[Claim | Table | Figure]:
    def pairs(rival: str) -> list[tuple[Any, ...]]:
        return [
            (c.title, c.outcome("cd_adam"), c.outcome(rival), _GRADIENT) for c in sets
        ]

    yield all_of(
        "CD-Adam reaches a small gradient with far fewer bytes than AMSGrad",
        (cheaper(*each, target=1e-6, factor=2) for each in pairs("amsgrad")),
        "With one-bit messages, CD-Adam oscillates above that target.",
    )
    for rival, name in {
        "amsgrad+sign": "naive compression",
        "ef_amsgrad": "error feedback",
    }.items():
        yield all_of(
            f"CD-Adam ends at a smaller gradient than AMSGrad with {name}",
            (higher(*each, least=1e-3, last=5) for each in pairs(rival)),
        )
    yield Figure(
        "cdadam",
        "Nonconvex logistic regression: median and range of the starts.",
        [functools.partial(figures.draw, each) for each in sets],
    )
    remark = (
        "LIBSVM's training file in contiguous shards, with a nonconvex regularizer. "
        "The learning rate falls to a tenth after half of the steps, and again after "
        "three quarters. The score is the squared norm of the gradient."
    )
    yield from (Table.of(each, remark) for each in sets)


def _network(comparison: Comparison) -> Iterator[Claim | Table | Figure]:
    ours, dense = map(comparison.outcome, ("cd_adam", "amsgrad"))
    statement = "CD-Adam trains a residual network as well as AMSGrad in as many steps"
    claim = within(statement, ours, dense, margin=0.01, least=0.25)
    saving = statistics.spent(dense) / statistics.spent(ours)
    yield claim._replace(
        evidence=f"{claim.evidence} It sends {saving:.0f} times fewer bytes.",
        cause="Our network lacks the authors' batch normalization and centered inputs.",
    )
    yield Table.of(comparison)
    yield Figure(
        "cdadam_resnet",
        "Test accuracy of the residual network: median and range of the seeds.",
        [
            functools.partial(figures.draw, comparison, cost=cost)
            for cost in ("total_megabytes", "step")
        ],
    )


PAPER = Paper(
    "cdadam",
    "CD-Adam on LIBSVM sets and CIFAR-10",
    "Wang, Lin and Chen, Communication-Compressed Adaptive Gradient Method for "
    "Distributed Nonconvex Optimization, arXiv:2111.00705",
    _parts,
    _report,
)
