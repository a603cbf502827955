"""CD-Adam: logistic regression on LIBSVM sets, and a residual network on CIFAR-10."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Iterator, Mapping
from typing import Any

from dbojax import compressors, optim
from dbojax.base import Compressor
from dbojax.bench import statistics
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers.paper import (
    Claim,
    Difference,
    Figure,
    Paper,
    Reported,
    Size,
    Table,
    legend,
)
from dbojax.bench.registry.methods import Method, minimizing
from dbojax.bench.registry.problems import recipe_of
from dbojax.bench.report import figures
from dbojax.bench.results import Comparison, Outcome
from dbojax.bench.statistics import all_of, cheaper, higher, within

__all__ = ["PAPER"]

_METHODS = "cd_adam", "amsgrad", "ef_amsgrad", "amsgrad+sign"
_RATES = {  # of these methods, stored for the default size
    "phishing": (0.01, 0.316, 0.1, 3.16),
    "mushrooms": (0.01, 0.316, 0.0316, 0.01),
    "a9a": (0.01, 0.316, 0.0316, 10.0),
    "w8a": (0.0316, 0.316, 0.0316, 10.0),
}
_GRADIENT, _TARGET, _EARLY = "squared_gradient", 1e-6, 1e-4
_LAST = 3  # evaluations, 20 steps apart, whose mean is the final gradient
_REGRESSION = Experiment(
    methods=_METHODS,
    nodes=20,
    steps=2000,
    evaluations=100,
    seeds=5,
    goal=_TARGET,
    tune="auto",
)
_NETWORK = Experiment(
    title="A residual network on CIFAR-10",
    task="classification:ridge=0.0005:centered=true:random_head=true",
    data="cifar10",
    side=8,
    samples=10_000,
    model="resnet:8:16:batch_norm=true",
    methods=("cd_adam", "amsgrad"),
    nodes=5,
    partition="iid",
    batch_size=32,
    steps=1000,
    evaluations=4,
    seeds=5,
    tune=9,
    step_sizes={"cd_adam": (0.0, 0.00316), "amsgrad": (0.0, 0.0316)},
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
        sweep={"lower_step": (0.003, 0.01, 0.03)},
    )


def _regression_on(name: str, size: Size) -> Experiment:
    task = f"logistic:source={name}"
    if size == "full":
        return dataclasses.replace(
            _REGRESSION,
            title=name,
            task=task,
            methods=(*_METHODS, "one_bit_adam"),
            keywords={"freeze": 130},  # 13 of 200 steps, as in the authors' code
        )
    rates = {m: (0.0, rate) for m, rate in zip(_METHODS, _RATES[name], strict=True)}
    task += ":most=12000"
    return dataclasses.replace(_REGRESSION, title=name, task=task, step_sizes=rates)


def _parts(size: Size) -> dict[str, Experiment]:
    if size == "short":
        return {"phishing": _regression_on("phishing", size)}
    parts = {name: _regression_on(name, size) for name in _RATES}
    parts |= {"sensitivity": _sensitivity(), "resnet": _NETWORK}
    if size == "full":  # the authors' network, batch size and 200 epochs
        parts["resnet"] = dataclasses.replace(
            _NETWORK,
            side=None,
            samples=None,
            model="resnet18:batch_norm=true",
            methods=("cd_adam", "amsgrad", "ef_amsgrad"),
            batch_size=128,
            steps=15_625,
            evaluations=25,
            seeds=3,
            step_sizes={},
        )
    return parts


def _report(results: Mapping[str, Any]) -> Iterator[Reported]:
    yield Difference(
        "The update is that of the authors' code, but sign(0) is +1, and weight decay "
        "is part of the compressed gradient. That code has no LIBSVM experiment, so "
        "the regression's starts, steps and target are ours."
    )
    yield from _regression([results[name] for name in _RATES if name in results])
    if "resnet" in results:
        yield from _network(results["resnet"])


def _end(outcome: Outcome) -> float:
    return statistics.median(statistics.final(outcome, _GRADIENT, _LAST))


def _savings(sets: list[Comparison], target: float) -> str:
    """List AMSGrad's bytes to a target, divided by those of CD-Adam."""

    def ratio(c: Comparison) -> str:
        costs = (statistics.cost_to(o, _GRADIENT, target) for o in c.outcomes[:2])
        ours, dense = map(statistics.median, costs)
        if math.isinf(ours):
            return "never"
        return f"{dense / ours:.2g}" if math.isfinite(dense) else "AMSGrad never"

    return ", ".join(f"{ratio(c)} ({c.title})" for c in sets)


def _regression(sets: list[Comparison]) -> Iterator[Reported]:
    def claim(statement: str, rival: str, judge: Any, evidence: str) -> Claim:
        pairs = [(c.outcome("cd_adam"), c.outcome(rival)) for c in sets]
        whole = all_of(statement, (judge("", *pair, _GRADIENT) for pair in pairs))
        return statistics.reworded(whole, evidence, sum(pairs, ()), _GRADIENT)

    yield claim(
        "CD-Adam reaches a small gradient with far fewer bytes than AMSGrad",
        "amsgrad",
        functools.partial(cheaper, target=_TARGET, factor=2),
        f"AMSGrad's bytes to a squared norm of 1e-6, over CD-Adam's: "
        f"{_savings(sets, _TARGET)}. Required: 2 on every set. To 1e-4: "
        f"{_savings(sets, _EARLY)}.",
    )
    rivals = {"amsgrad+sign": "naive compression", "ef_amsgrad": "error feedback"}
    for rival, name in rivals.items():
        ratios = (_end(c.outcome(rival)) / _end(c.outcome("cd_adam")) for c in sets)
        yield claim(
            f"CD-Adam ends at a smaller gradient than AMSGrad with {name}",
            rival,
            functools.partial(higher, least=1e-3, last=_LAST, medians=True),
            "Its final squared norm over CD-Adam's, on the same sets: "
            f"{', '.join(map(statistics.number, ratios))}. Required: above 1 on each.",
        )
    yield Figure(
        "cdadam",
        "Logistic regression: median and range of the starts.",
        [functools.partial(figures.draw, each) for each in sets],
    )
    e = sets[0].experiment
    most = recipe_of(e).keywords.get("most")
    thinned = f", thinned to at most {most} rows" * bool(most)
    rows = [
        [c.title, *(f"{_end(o):.1e} ({o.step_sizes[1]:g})" for o in c.outcomes)]
        for c in sets
    ]
    yield Table(
        "Nonconvex logistic regression",
        f"LIBSVM's training files{thinned}, in {e.nodes} contiguous shards; {e.steps} "
        "steps with full gradients. The rate falls tenfold after half and after three "
        f"quarters of them. Final squared gradient norm, median of {e.seeds} Gaussian "
        f"starts; in parentheses the rate. Tuning: {sets[0].tuning}.",
        [["data", *(outcome.title for outcome in sets[0].outcomes)], *rows],
    )


def _network(comparison: Comparison) -> Iterator[Reported]:
    ours, dense = map(comparison.outcome, ("cd_adam", "amsgrad"))
    statement = "CD-Adam trains a residual network as well as AMSGrad in as many steps"
    claim = within(statement, ours, dense, margin=0.01, least=0.25)
    saving = statistics.spent(dense) / statistics.spent(ours)
    sent = f"AMSGrad sends {statistics.number(saving)} times CD-Adam's bytes."
    yield claim._replace(evidence=f"{claim.evidence} {sent}")
    yield Difference(
        "The network has the authors' batch normalization, centered inputs, random "
        "head and schedule. They train ResNet-18 on 32 × 32 pixels for 200 epochs with "
        "batches of 128, crops and flips, and test with running averages; we do not "
        "augment, and test with the statistics of large batches."
    )
    yield Table.brief(comparison, legend(comparison), "worst seed", "MB")
    yield Figure(
        "cdadam_resnet",
        "The residual network: median and range of the seeds.",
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
    optional=("sensitivity",),
)
