"""CD-Adam+ at the learning rate of the uncompressed optimizer."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

import optax

from dbojax import channels, optim
from dbojax.bench import statistics
from dbojax.bench.experiment import Experiment
from dbojax.bench.methods import minimizing
from dbojax.bench.papers.paper import Claim, Figure, Measurement, Size, Table
from dbojax.bench.results import Comparison
from dbojax.bench.statistics import all_of, reaches, within
from dbojax.tasks._characters import characters

__all__ = ["parts", "report"]

_FORMS = "cd_adam", "cd_adam_plus", "cd_adam_plus+none"


def _adamw(rate: Any, _: None, weight_decay: float = 0.0, **place: Any) -> Any:
    adamw = optax.adamw(rate, b2=0.99, weight_decay=weight_decay)
    return optax.chain(optim.communicate(channels.server(), **place), adamw)


def _at(rate: float, rival: Any = "amsgrad", **options: Any) -> Experiment:
    """Give the rival's learning rate to all forms."""
    names = getattr(rival, "label", rival), *_FORMS
    rates: dict[str, Any] = dict.fromkeys(names, (0.0, rate))
    return Experiment(methods=(rival, *_FORMS), step_sizes=rates, **options)


_TEXT = {
    "task": characters,
    "nodes": 4,
    "batch_size": 8,
    "steps": 300,
    "evaluations": 3,
}
_PARTS = {
    "adam-resnet": _at(
        0.00316,
        title="A residual network on CIFAR-10",
        task="classification",
        data="cifar10",
        side=8,
        samples=10_000,
        model="resnet:8:16",
        nodes=5,
        partition="iid",
        batch_size=16,
        steps=500,
        evaluations=2,
        seeds=10,
    ),
    "adam-mlp": _at(
        0.03,
        title="An MLP on MNIST with skewed labels",
        task="classification",
        data="mnist",
        side=14,
        model="mlp:32",
        batch_size=32,
        steps=400,
        evaluations=4,
        seeds=5,
    ),
    "adam-a9a": _at(
        0.03,
        title="Nonconvex logistic regression on a9a",
        task="logistic:source=a9a:most=12000",
        nodes=20,
        steps=2000,
        goal=1e-6,
    ),
    "adam-transformer": _at(0.01, title="A character transformer, AMSGrad", **_TEXT),
    "adam-adamw": _at(
        0.01,
        minimizing("AdamW", _adamw, None),
        title="A character transformer, AdamW",
        keywords={"optimizer": "adamw", "decoupled": True, "weight_decay": 0.1},
        **_TEXT,
    ),
}
_REMARK = "All rows have the learning rate that was chosen for the first."
_SOURCE = "The text is Python's standard library, and so depends on its version."


def parts(size: Size) -> dict[str, Experiment | Measurement]:
    """Return the experiments; the full size is the default one."""
    if size == "short":
        return {"adam-mlp": dataclasses.replace(_PARTS["adam-mlp"], seeds=2)}
    return dict(_PARTS)


def report(results: Mapping[str, Any]) -> Iterator[Claim | Table | Figure]:
    """Yield a claim and a table for each experiment that has run."""
    found = {name: results[name] for name in _PARTS if name in results}
    for name, comparison in found.items():
        yield _as_good(name, comparison)
    savings = map(_saves, found.values())
    yield all_of("CD-Adam+ sends 15 times fewer bytes, both ways", savings)
    for name, comparison in found.items():
        of_text = _PARTS[name].task is characters
        yield Table.of(comparison, f"{_REMARK} {_SOURCE}" if of_text else _REMARK)


def _as_good(name: str, c: Comparison) -> Claim:
    ours, rival = c.outcome("cd_adam_plus"), c.outcomes[0]
    statement = f"{c.title}: CD-Adam+ ends as well as the uncompressed optimizer"
    if name == "adam-a9a":
        statement = f"{c.title}: CD-Adam+ has no error floor"
        return reaches(
            statement, ours, "squared_gradient", target=1e-12, every_seed=True
        )
    if _PARTS[name].task is characters:
        statement = f"{c.title}: CD-Adam+ ends within 2 % of the uncompressed loss"
        margin = round(0.02 * float(statistics.final(rival, "test_loss").mean()), 3)
        return within(statement, ours, rival, "test_loss", margin=margin, least=3.0)
    margin, least = (0.015, 0.25) if name == "adam-resnet" else (0.01, 0.8)
    return within(statement, ours, rival, margin=margin, least=least)


def _saves(c: Comparison) -> Claim:
    saving = statistics.spent(c.outcomes[0]) / statistics.spent(
        c.outcome("cd_adam_plus")
    )
    return Claim(str(c.title), saving >= 15, f"{saving:.1f} times. Required: 15.")
