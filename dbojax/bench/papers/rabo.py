"""RABO and RAFBO: few-shot learning and loss tuning with clients of several sizes."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import numpy as np

from dbojax import federated, nodes
from dbojax.bench import figures, statistics
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers.paper import Claim, Figure, Measurement, Paper, Size, Table
from dbojax.bench.problems import Problems
from dbojax.bench.results import Comparison
from dbojax.bench.statistics import higher

__all__ = ["PAPER"]

_FEW_SHOT = Experiment(
    title="Few-shot meta-learning",
    task="few_shot",
    data="omniglot",
    side=14,
    model="mlp:128",
    methods=("rabo", "rabo_capable", "rabo_full", "rafbo", "rafbo_capable", "c2dfb"),
    capacities=(1.0, 0.25, 0.25, 0.25, 0.25),
    partition="iid",
    batch_size=10,
    steps=64,
    evaluations=8,
    tune=5,
    step_sizes={
        "rabo": (3.0, 0.3),
        "rabo_capable": (0.949, 3.0),
        "rabo_full": (0.949, 3.0),
        "rafbo": (9.49, 0.3),
        "rafbo_capable": (0.3, 3.0),
        "c2dfb": (0.949, 3.0),
        "frozen rabo": (0.0, 0.3),
    },
)
_LOSS_TUNING = Experiment(
    title="Loss tuning for long-tailed classes",
    task="loss_tuning",
    data="mnist",
    side=14,
    model="mlp:32",
    methods=("rafbo", "rafbo_capable", "rafbo_full", "rabo", "c2dfb"),
    capacities=(1.0, 0.5, 0.5, 0.25, 0.25),
    partition="iid",
    batch_size=32,
    steps=150,
    evaluations=6,
    tune=5,
    step_sizes={
        "rafbo": (0.1, 0.949),
        "rafbo_capable": (0.1, 0.949),
        "rafbo_full": (0.1, 0.949),
        "rabo": (0.316, 0.3),
        "c2dfb": (0.1, 0.949),
        "frozen rafbo": (0.0, 0.533),
    },
)
_SCORE, _LEARNED = "test_accuracy", 0.5  # below it, a comparison says nothing
_NAMES = {"rabo": "RABO", "rafbo": "RAFBO"}


def _parts(size: Size) -> dict[str, Experiment | Measurement]:
    few_shot, loss_tuning = _FEW_SHOT, _LOSS_TUNING
    if size == "short":
        few_shot = _shortened(few_shot, "rabo", "rabo_capable")
        loss_tuning = _shortened(loss_tuning, "rafbo", "rafbo_capable")
    if size == "full":
        common = {"side": None, "steps": 2000, "evaluations": 20, "step_sizes": {}}
        few_shot = dataclasses.replace(few_shot, model="cnn:64:64:64:64", **common)
        loss_tuning = dataclasses.replace(loss_tuning, model="mlp:200:200", **common)
    fields = "task", "data", "side", "model", "partition", "batch_size", "capacities"
    setting = {name: getattr(few_shot, name) for name in fields}
    return {
        "few_shot": few_shot,
        "client_costs": Measurement(client_costs, setting, data="omniglot"),
        "loss_tuning": loss_tuning,
    }


def _shortened(experiment: Experiment, *methods: str) -> Experiment:
    kept = *methods, f"frozen {methods[0]}"
    sizes = {name: s for name, s in experiment.step_sizes.items() if name in kept}
    return dataclasses.replace(experiment, methods=methods, step_sizes=sizes, seeds=1)


def client_costs(**setting: Any) -> list[dict[str, Any]]:
    """Count the bytes and operations of a round with one client of each capacity."""
    experiment = Experiment(**setting)
    task, labels = Problems(experiment, on_devices=False).instance(0)
    assert labels is not None
    layout, key = federated.layout(task.x0, task.y0, labels), jax.random.key(0)
    batch = jax.eval_shape(task.sampler(setting["batch_size"]), key, 0)
    capacities = np.resize(experiment.capacities, task.n)

    def costs(name: str, capacity: float) -> dict[str, Any]:
        fleet = federated.fleet(layout, capacities, None, {capacity: 1}, minimum=0)
        method = getattr(federated, name)(
            task.problem, channel=federated.channel(fleet), upper_step=1, lower_step=1
        )
        state = jax.eval_shape(method.init, *nodes.replicate((task.x0, task.y0), 1))
        sent = []

        def step(state, batch):
            state, metrics = method.step(key, state, batch)
            sent.append(metrics.traffic.total)  # a Python number, known from shapes
            return state

        # XLA counts the body of a loop once, which is right for one local step.
        lowered = jax.jit(step).lower(state, batch)
        # Some back ends count only after compiling.
        analysis: Any = lowered.cost_analysis() or lowered.compile().cost_analysis()
        client = {"method": name, "capacity": capacity}
        return client | {"bytes": int(sent[0]), "operations": analysis["flops"]}

    levels = sorted(set(experiment.capacities), reverse=True)
    return [costs(name, capacity) for name in _NAMES for capacity in levels]


def _report(results: Mapping[str, Any]) -> Iterator[Claim | Table | Figure]:
    few_shot, loss_tuning = results["few_shot"], results["loss_tuning"]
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
    yield Table.of(
        few_shot,
        f"{fleet_in_words(few_shot)} A client draws one episode per round from its own "
        "characters; the batch size is the number of its classes. The score is the "
        "5-way 1-shot accuracy on unseen characters.",
    )
    yield _costs_table(results["client_costs"])
    yield Table.of(
        loss_tuning,
        f"{fleet_in_words(loss_tuning)} The last digit is 100 times rarer than the "
        "first in the training and validation data, and the test set is balanced. With "
        "x frozen, the loss is the plain cross-entropy. RABO's clients each train "
        "their own network, on their own data alone.",
    )


def fleet_in_words(comparison: Comparison) -> str:
    """Count the clients of each capacity, for a caption."""
    e = comparison.experiment
    widths, counts = np.unique(np.resize(e.capacities, e.nodes), return_counts=True)
    fleet = ", ".join(f"{n} of {w:g}" for w, n in zip(widths, counts, strict=True))
    ring = "; C²DFB has full models, on a ring" * ("c2dfb" in e.methods)
    return f"Clients by capacity: {fleet}{ring}."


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
    full = statistics.final(comparison.outcome(f"{name}_full"), _SCORE)
    reached = statistics.shown(full, _SCORE)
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
        f"of the bytes and {computed:.0f} % of the operations. Required: below 50 %.",
    )


def _costs_table(rows: list[dict[str, Any]]) -> Table:
    def cells(row: dict[str, Any]) -> Iterator[str]:
        yield from (_NAMES[row["method"]], f"{row['capacity']:g}")
        for cost, unit in ("bytes", 1e3), ("operations", 1e6):
            yield from (f"{row[cost] / unit:.1f}", f"{_share(rows, row, cost):.0f}")

    header = ["method", "capacity", "kB", "bytes (%)", "MFLOP", "operations (%)"]
    return Table(
        "Cost of a client",
        "A round of the few-shot task with one client and one local step. Bytes cross "
        "in both directions. Operations are XLA's count for the program before "
        "optimization, and include the server's update at full width.",
        [header, *(list(cells(row)) for row in rows)],
    )


PAPER = Paper(
    "rabo",
    "RABO and RAFBO on Omniglot and long-tailed MNIST",
    "Li et al., Distributed Bilevel Optimization with Dual Pruning for "
    "Resource-limited Clients, arXiv:2512.24667. Methods and settings are our "
    "formulation, and no number here is the paper's",
    _parts,
    _report,
)
