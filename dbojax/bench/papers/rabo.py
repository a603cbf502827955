"""RABO and RAFBO: few-shot learning and loss tuning with clients of several sizes."""

import dataclasses
import functools
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import numpy as np

from dbojax import federated, nodes, oracles
from dbojax._tracing import jaxprs
from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison, in_cpu_time
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers import _rabo_rates, _ratios
from dbojax.bench.papers.paper import (
    Claim,
    Difference,
    Figure,
    Measurement,
    Paper,
    Reported,
    Size,
    Table,
    legend,
    stored_steps,
    variant,
)
from dbojax.bench.registry.problems import Problems
from dbojax.bench.report import figures
from dbojax.bench.statistics import higher

# The paper leaves open the step of z and the rule of the masks, so both are tuned.
_TUNED: dict[str, Any] = {
    "tune": "auto",
    "search": ["linear_step"],
    "grid": {"rule": ("staggered", "static")},
    "seeds": 5,
    "keywords": {"rescale": False},  # the rescaling is ours
}
_FEW_SHOT = Experiment(
    title="Few-shot meta-learning",
    task="few_shot",
    data="omniglot",
    side=14,
    model="mlp:128",
    methods=("rabo", "rabo_capable", "rafbo", "rafbo_capable"),
    capacities=(1.0, 0.25, 0.25, 0.25, 0.25),
    partition="iid",
    batch_size=10,
    steps=64,
    evaluations=8,
    controls="none",
    step_sizes=stored_steps(
        {
            "rabo": (31600.0, 0.1, 0.1, "staggered"),
            "rabo_capable": (3.16, 0.01, 0.1),
            "rafbo": (3.16, 0.0316, 1.0, "staggered"),
            "rafbo_capable": (1.0, 0.0316, 0.0316),
        }
    ),
    **_TUNED,
)
LOSS_TUNING = Experiment(
    title="Loss tuning for long-tailed classes",
    task="loss_tuning",
    data="mnist",
    side=14,
    model="mlp:32",
    methods=("rafbo", "rafbo_capable", "rafbo_full"),
    capacities=(1.0, 0.5, 0.5, 0.25, 0.25),
    partition="iid",
    batch_size=32,
    steps=150,
    evaluations=6,
    step_sizes=stored_steps(
        {
            "rafbo": (0.316, 1.0, 0.1, "static"),
            "rafbo_capable": (0.0316, 1.0, 0.0316),
            "rafbo_full": (0.1, 1.0, 0.316),
            "frozen rafbo": (0.0, 1.0, 0.316, "static"),
        }
    ),
    **_TUNED,
)
_SECOND_ORDER = (
    variant("rafbo", "Hessian-vector products", oracle=oracles.soba),
    variant("rafbo_full", "Hessian-vector products, full size", oracle=oracles.soba),
)
_COMPUTATION = dataclasses.replace(
    LOSS_TUNING,
    title="Loss tuning with second-order estimators",
    methods=("rafbo", *_SECOND_ORDER),
    keywords={"rule": "static", "linear_step": 0.1, "rescale": False},
    evaluations=30,
    seed_offset=_ratios.NEW_SEEDS,
    controls="none",
    search=(),
    grid={"upper_step": (0.0316, 0.1, 0.316), "lower_step": (0.316, 1.0)},
    tune=6,
    step_sizes=dict.fromkeys(
        ["rafbo", *(each.label for each in _SECOND_ORDER)], (0.0316, 1.0)
    ),
)
_TARGET = 0.8  # of loss tuning, beyond what the cross-entropy reaches
_LEARNED = 0.5  # below this accuracy, a comparison says nothing
_NAMES = {"rabo": "RABO", "rafbo": "RAFBO"}


def _parts(size: Size) -> dict[str, Experiment | Measurement]:
    few_shot, loss_tuning = _FEW_SHOT, LOSS_TUNING
    if size == "short":
        few_shot = _shortened(few_shot, "rabo", "rabo_capable")
        loss_tuning = _shortened(loss_tuning, "rafbo", "rafbo_capable")
    if size == "full":
        common = {"side": None, "steps": 2000, "evaluations": 20, "step_sizes": {}}
        few_shot = dataclasses.replace(few_shot, model="cnn:64:64:64:64", **common)
        loss_tuning = dataclasses.replace(loss_tuning, model="mlp:200:200", **common)
    fields = "task", "data", "side", "model", "partition", "batch_size", "capacities"
    setting = {name: getattr(few_shot, name) for name in fields}
    further = {"computation": _COMPUTATION} | _rabo_rates.PARTS
    return {
        "few_shot": few_shot,
        "client_costs": Measurement(client_costs, setting, data="omniglot"),
        "loss_tuning": loss_tuning,
    } | ({} if size == "short" else further)


def _shortened(experiment: Experiment, *methods: str) -> Experiment:
    kept = *methods, f"frozen {methods[0]}"
    sizes = {name: s for name, s in experiment.step_sizes.items() if name in kept}
    return dataclasses.replace(experiment, methods=methods, step_sizes=sizes, seeds=1)


def client_costs(**setting: Any) -> list[dict[str, Any]]:
    """Count the bytes and operations of a round with one client of each capacity."""
    experiment = Experiment(**setting)
    instance = Problems(experiment, on_devices=False).instance(0)
    task, labels = instance.task, instance.labels
    assert labels is not None
    layout, key = federated.layout(task.x0, task.y0, labels), jax.random.key(0)
    batch = jax.eval_shape(task.sampler(setting["batch_size"]), key, 0)
    capacities = np.resize(experiment.capacities, task.n)

    def costs(name: str, capacity: float) -> dict[str, Any]:
        fleet = federated.fleet(layout, capacities, None, {capacity: 1}, minimum=0)
        method = getattr(federated, name)(
            task.problem,
            channel=federated.channel(fleet),
            upper_step=1,
            lower_step=1,
            rescale=False,
        )
        state = jax.eval_shape(method.init, *nodes.replicate((task.x0, task.y0), 1))
        sent = []

        def step(state, batch):
            state, metrics = method.step(key, state, batch)
            sent.append(metrics.traffic.total)  # a Python number, known from shapes
            return state

        operations = jaxprs.operations(jax.make_jaxpr(step)(state, batch).jaxpr)
        client = {"method": name, "capacity": capacity}
        return client | {"bytes": int(sent[0]), "operations": operations}

    levels = sorted(set(experiment.capacities), reverse=True)
    return [costs(name, capacity) for name in _NAMES for capacity in levels]


def _report(results: Mapping[str, Any]) -> Iterator[Reported]:
    few_shot, loss_tuning = results["few_shot"], results["loss_tuning"]
    yield Difference(
        "Our formulation follows the paper's abstract and introduction. We have "
        "compared neither its listing nor its code. The estimator, the masks, the "
        "difference between RABO and RAFBO, the sizes and the criteria are ours."
    )
    for comparison in few_shot, loss_tuning:
        ran = {outcome.name for outcome in comparison.outcomes}
        yield from (
            _small_clients(comparison, m) for m in _NAMES if f"{m}_capable" in ran
        )
    yield _savings(results["client_costs"])
    yield _tuned_loss(loss_tuning)
    yield Figure(
        "rabo",
        "Test accuracy over rounds: median and range of the seeds.",
        [
            functools.partial(figures.draw, comparison, cost="step")
            for comparison in (few_shot, loss_tuning)
        ],
    )
    yield Table.brief(
        few_shot,
        f"{fleet_in_words(few_shot)} A client draws one episode of its own characters "
        f"per round. The score is 5-way 1-shot, on unseen characters. "
        + legend(few_shot),
        "MB",
    )
    yield Table.brief(
        loss_tuning,
        f"{fleet_in_words(loss_tuning)} The last digit is 100 times rarer than the "
        "first, but the test set is balanced. With x frozen, the loss is the plain "
        "cross-entropy.",
        "MB",
    )
    if "computation" in results:
        yield from _computation(results["computation"])
        yield from _rabo_rates.report(results)


def _computation(comparison: Comparison) -> Iterator[Reported]:
    ours, *baselines = map(in_cpu_time, comparison.outcomes)
    for each, models in zip(baselines, ("the same sub-", "whole "), strict=True):
        statement = (
            f"RAFBO needs less CPU time than a second-order estimator on {models}models"
        )
        yield _ratios.saves(statement, ours, each, _TARGET, _ratios.CLEARLY, "seconds")
    remark = "The baselines are RAFBO with exact products in place of its differences."
    yield Table.brief(comparison, remark)


def fleet_in_words(comparison: Comparison) -> str:
    """Count the clients of each capacity, for a caption."""
    e = comparison.experiment
    widths, counts = np.unique(np.resize(e.capacities, e.nodes), return_counts=True)
    fleet = ", ".join(f"{n} of {w:g}" for w, n in zip(widths, counts, strict=True))
    return f"Clients by capacity: {fleet}."


def _small_clients(comparison: Comparison, name: str) -> Claim:
    claim = higher(
        f"{comparison.title}: clients with sub-models raise the accuracy of "
        f"{_NAMES[name]}",
        comparison.outcome(name),
        comparison.outcome(f"{name}_capable"),
        every_seed=True,
        at_best=True,
        least=_LEARNED,
    )
    if f"{name}_full" not in comparison.experiment.methods:
        return claim
    reached = statistics.scored(comparison.outcome(f"{name}_full"))
    return claim._replace(cause=f"With full models the same clients reach {reached}.")


def _tuned_loss(comparison: Comparison) -> Claim:
    return higher(
        "RAFBO with sub-models tunes a loss that beats the cross-entropy",
        comparison.outcome("rafbo"),
        comparison.outcome("frozen rafbo"),
        every_seed=True,
        least=_LEARNED,
    )


def _share(rows: list[dict[str, Any]], row: dict[str, Any], cost: str) -> float:
    """Return a client's cost as a percentage of that of the largest client."""
    largest = max(r[cost] for r in rows if r["method"] == row["method"])
    return 100 * row[cost] / largest if largest > 0 else 0.0


def _savings(rows: list[dict[str, Any]]) -> Claim:
    row = min(rows, key=lambda row: row["capacity"])
    sent, computed = (_share(rows, row, cost) for cost in ("bytes", "operations"))
    return Claim(
        "A small client sends and computes a fraction of what a full one does",
        max(sent, computed) < 50 if min(sent, computed) > 0 else None,
        f"In {_NAMES[row['method']]}, capacity {row['capacity']:g} takes {sent:.0f} % "
        f"of the bytes and {computed:.0f} % of the operations of matrix products in "
        "a round of few-shot learning. Required: below 50 %.",
    )


PAPER = Paper(
    "rabo",
    "RABO and RAFBO on Omniglot and long-tailed MNIST",
    "Li et al., Distributed Bilevel Optimization with Dual Pruning for "
    "Resource-limited Clients, arXiv:2512.24667",
    _parts,
    _report,
    full="The full size has unscaled images, a convolutional network on Omniglot, a "
    "wider one on MNIST, 2000 rounds and every method tuned. The experiments on the "
    "rate and on CPU time keep their size. It lacks the paper's protocol and "
    "baselines, which we do not know.",
)
