"""CD-Adam: logistic regression on LIBSVM sets, and a residual network on CIFAR-10."""

import dataclasses
import functools
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from dbojax import compressors, optim
from dbojax.base import Compressor
from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison, Outcome
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers import _ratios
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
from dbojax.bench.statistics import all_of, cheaper, higher, within

_METHODS = "cd_adam", "amsgrad", "ef_amsgrad", "amsgrad+sign"
_BASELINES = {"amsgrad+sign": "naive compression", "ef_amsgrad": "error feedback"}
_SETS = "phishing", "mushrooms", "a9a", "w8a"
_GRADIENT = "squared_gradient"
_LAST = 3  # evaluations whose mean is the final gradient
_REGRESSION = Experiment(
    methods=_METHODS,
    nodes=20,
    steps=2000,
    evaluations=100,
    seeds=5,
    goal=1e-6,
    tune="auto",
)


class _Protocol(NamedTuple):
    """A way to run and to judge the regression."""

    name: str
    target: float  # of the squared gradient norm, for the bytes
    experiment: Experiment
    rates: Mapping[str, tuple[float, ...]]  # of the methods, stored
    share: float = 1.0  # of the steps, after which the gradients are compared


def _constant(*rates: float) -> Experiment:
    return dataclasses.replace(
        _REGRESSION,
        steps=1000,
        evaluations=200,
        schedule="constant",
        seed_offset=_ratios.NEW_SEEDS,
        grid={"lower_step": rates},
        tune=len(rates),
    )


_RECALLED = 0.001, 0.003, 0.005, 0.007, 0.009, 0.01
_PROTOCOLS = {  # by the suffix of their parts
    "-recalled": _Protocol(
        "recalled protocol",
        1e-3,
        _constant(*_RECALLED),
        {
            "phishing": (0.009, 0.01, 0.01, 0.01),
            "mushrooms": (0.01, 0.01, 0.01, 0.01),
            "a9a": (0.007, 0.01, 0.01, 0.01),
            "w8a": (0.007, 0.01, 0.01, 0.01),
        },
        share=0.5,
    ),
    "-constant": _Protocol(
        "all tuned, constant rates",
        1e-3,
        _constant(*_RECALLED, 0.03, 0.1, 0.3, 1.0),
        {
            "phishing": (0.009, 0.3, 0.01, 0.3),
            "mushrooms": (0.01, 0.3, 0.03, 0.01),
            "a9a": (0.007, 0.3, 0.01, 0.1),
            "w8a": (0.007, 0.3, 0.01, 0.1),
        },
        share=0.5,
    ),
    "": _Protocol(
        "all tuned, decaying rates",
        1e-6,
        _REGRESSION,
        {
            "phishing": (0.01, 0.316, 0.1, 3.16),
            "mushrooms": (0.01, 0.316, 0.0316, 0.01),
            "a9a": (0.01, 0.316, 0.0316, 10.0),
            "w8a": (0.0316, 0.316, 0.0316, 10.0),
        },
    ),
}
_SMALL_RATE = 0.00316  # of the network: CD-Adam's tuned one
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
    seed_offset=_ratios.NEW_SEEDS,
    tune=9,
    step_sizes={"cd_adam": (0.0, _SMALL_RATE), "amsgrad": (0.0, 0.0316)},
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


def _regression_on(name: str, size: Size, protocol: _Protocol) -> Experiment:
    task = f"logistic:source={name}"
    if size == "full":
        return dataclasses.replace(
            protocol.experiment,
            title=name,
            task=task,
            methods=(*_METHODS, "one_bit_adam"),
            keywords={"freeze": 130},  # 13 of 200 steps, as in the authors' code
        )
    stored = zip(_METHODS, protocol.rates[name], strict=True)
    return dataclasses.replace(
        protocol.experiment,
        title=name,
        task=f"{task}:most=12000",
        step_sizes={method: (0.0, rate) for method, rate in stored},
    )


def _parts(size: Size) -> dict[str, Experiment]:
    if size == "short":
        return {"phishing": _regression_on("phishing", size, _PROTOCOLS[""])}
    parts = {
        name + suffix: _regression_on(name, size, protocol)
        for suffix, protocol in _PROTOCOLS.items()
        for name in _SETS
    }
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
    else:
        sizes = {"amsgrad": (0.0, _SMALL_RATE)}
        parts["resnet-recalled"] = dataclasses.replace(
            _NETWORK, methods=["amsgrad"], tune=None, step_sizes=sizes
        )
    return parts


def _report(results: Mapping[str, Any]) -> Iterator[Reported]:
    yield Difference(
        "The update is that of the authors' code, but sign(0) is +1, and weight decay "
        "is part of the compressed gradient. That code has no LIBSVM experiment, so "
        "the regression's starts, steps and targets are ours. The recalled protocol is "
        "not checked against the paper: constant rates from 0.001 to 0.01 in the "
        "regression, and one small rate for all methods on the network, for which we "
        "take CD-Adam's. A decaying rate falls tenfold after half and after three "
        "quarters of the steps. The stored constant rates are the best for 500 steps."
    )
    ran = [
        (protocol, sets)
        for suffix, protocol in _PROTOCOLS.items()
        if (sets := [results[n + suffix] for n in _SETS if n + suffix in results])
    ]
    yield from (_fewer_bytes(*each) for each in ran)
    for baseline in _BASELINES:
        yield from (_smaller_gradient(baseline, *each) for each in ran)
    protocol, sets = ran[0]
    yield Figure(
        "cdadam",
        f"Logistic regression ({protocol.name}): median and range of the starts.",
        [functools.partial(figures.draw, each) for each in sets],
    )
    yield from (_table(*each) for each in ran)
    if "resnet-recalled" in results:
        yield _as_well(
            results["resnet"], results["resnet-recalled"], "recalled protocol"
        )
    if "resnet" in results:
        yield from _network(results["resnet"])


def _ends(outcome: Outcome) -> np.ndarray:
    return statistics.final(outcome, _GRADIENT, _LAST)


def _pairs(sets: list[Comparison], baseline: str) -> dict[str, tuple[Outcome, Outcome]]:
    return {c.title: (c.outcome("cd_adam"), c.outcome(baseline)) for c in sets}


def _fewer_bytes(protocol: _Protocol, sets: list[Comparison]) -> Claim:
    pairs, target = _pairs(sets, "amsgrad"), protocol.target
    claim = all_of(
        f"CD-Adam reaches a squared gradient norm of {statistics.number(target)} with "
        f"far fewer bytes than AMSGrad ({protocol.name})",
        (cheaper("", *p, _GRADIENT, target=target, factor=2) for p in pairs.values()),
    )
    found = (
        f"{_ratios.saving(*p, _GRADIENT, target)} on {n}" for n, p in pairs.items()
    )
    evidence = (
        f"AMSGrad's bytes over CD-Adam's: {', '.join(found)}. Required: 2 on every set."
    )
    return statistics.reworded(claim, evidence, sum(pairs.values(), ()), _GRADIENT)


def _smaller_gradient(
    baseline: str, protocol: _Protocol, sets: list[Comparison]
) -> Claim:
    e = sets[0].experiment
    count = round(protocol.share * e.evaluations)

    def early(outcome: Outcome) -> Outcome:
        curves = [{k: v[:count] for k, v in each.items()} for each in outcome.curves]
        return dataclasses.replace(outcome, curves=curves)

    pairs = [(early(a), early(b)) for a, b in _pairs(sets, baseline).values()]
    options = {"least": 1e-3, "last": _LAST, "medians": True}
    claim = all_of(
        f"CD-Adam has a smaller gradient than AMSGrad with {_BASELINES[baseline]} "
        f"({protocol.name})",
        (higher("", *pair, _GRADIENT, **options) for pair in pairs),
    )
    found = (_ratios.ratio(_ends(theirs), _ends(ours)) for ours, theirs in pairs)
    evidence = (
        f"Its squared norm over CD-Adam's at step {protocol.share * e.steps:g}, on "
        f"the same sets: {', '.join(found)}. Required: above 1 on each, with one of "
        f"the two at {options['least']} or less."
    )
    return statistics.reworded(claim, evidence, sum(pairs, ()), _GRADIENT)


def _table(protocol: _Protocol, sets: list[Comparison]) -> Table:
    def cell(outcome: Outcome) -> str:
        return f"{np.median(_ends(outcome)):.1e} ({outcome.step_sizes[1]:g})"

    e = sets[0].experiment
    most = recipe_of(e).keywords.get("most")
    thinned = f", thinned to at most {most} rows" * bool(most)
    rows = [[c.title, *map(cell, c.outcomes)] for c in sets]
    return Table(
        f"Nonconvex logistic regression ({protocol.name})",
        f"LIBSVM's training files{thinned}, in {e.nodes} contiguous shards; {e.steps} "
        f"steps with full gradients. Final squared gradient norm, median of {e.seeds} "
        f"Gaussian starts; in parentheses the rate. Tuning: {sets[0].tuning}.",
        [["data", *(outcome.title for outcome in sets[0].outcomes)], *rows],
    )


def _as_well(own: Comparison, other: Comparison, protocol: str) -> Claim:
    ours, dense = own.outcome("cd_adam"), other.outcome("amsgrad")
    statement = "CD-Adam trains a residual network as well as AMSGrad in as many steps"
    claim = within(f"{statement} ({protocol})", ours, dense, margin=0.01, least=0.25)
    ends = (statistics.final(each, "test_accuracy") for each in (ours, dense))
    saving = statistics.number(statistics.spent(dense) / statistics.spent(ours))
    ratios = f"CD-Adam has {_ratios.ratio(*ends)} of the accuracy for 1 / {saving}"
    return claim._replace(evidence=f"{claim.evidence} {ratios} of the bytes.")


def _network(comparison: Comparison) -> Iterator[Reported]:
    yield _as_well(comparison, comparison, "all tuned")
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
    full="The full size has all rows of the four LIBSVM sets, also with 1-bit Adam, "
    "and ResNet-18 on all of CIFAR-10 for 200 epochs, with every method tuned. It "
    "lacks the authors' crops, flips and running averages, and, as we recall them, the "
    "paper's single rate, VGG-16, WRN-16-4 and EF21.",
)
