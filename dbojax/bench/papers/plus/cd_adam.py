"""CD-Adam+ at the learning rate of the uncompressed optimizer."""

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

import optax

from dbojax import channels, optim
from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers.paper import Claim, Figure, Measurement, Size, Table
from dbojax.bench.papers.plus import summary
from dbojax.bench.registry.methods import minimizing
from dbojax.bench.statistics import all_of, reaches, within
from dbojax.tasks._characters import characters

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
    "seeds": 5,
}
_PARTS = {
    "adam-resnet": _at(
        0.00316,
        title="residual network, CIFAR-10",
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
        title="MLP, MNIST with skewed labels",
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
        title="logistic regression, a9a",
        task="logistic:source=a9a:most=12000",
        nodes=20,
        steps=2000,
        goal=1e-6,
        seeds=5,
    ),
    "adam-transformer": _at(0.01, title="character transformer", **_TEXT),
    "adam-adamw": _at(
        0.01,
        minimizing("AdamW", _adamw, None),
        title="character transformer, AdamW",
        keywords={"optimizer": "adamw", "decoupled": True, "weight_decay": 0.1},
        **_TEXT,
    ),
}


def parts(size: Size) -> dict[str, Experiment | Measurement]:
    """Return the experiments; the full size is the default one."""
    if size == "short":
        return {"adam-mlp": dataclasses.replace(_PARTS["adam-mlp"], seeds=2)}
    return dict(_PARTS)


def report(results: Mapping[str, Any]) -> Iterator[Claim | Table | Figure]:
    """Yield the claim and the table of the experiments that have run."""
    found = {name: results[name] for name in _PARTS if name in results}
    yield all_of(
        "CD-Adam+ ends as well as the uncompressed optimizer at its learning rate, and "
        "sends 15 times fewer bytes",
        [
            summary.tally(
                "It is within the margin",
                map(_as_good, found, found.values(), strict=True),
            ),
            summary.saves(found.values(), "cd_adam_plus"),
        ],
    )
    header = "uncompressed optimizer", "CD-Adam", "CD-Adam+", "the same, uncompressed"
    cells = summary.cells(found.values(), header, "cd_adam_plus")
    caption = (
        f"{summary.caption(found.values())} All columns have the learning rate of the "
        "uncompressed optimizer, which is AMSGrad unless stated. The margin is 1.5 "
        "points for a residual network, 1 point for an MLP, 2 % of a loss, and 1e-12 "
        "for a squared gradient."
    )
    yield Table("CD-Adam+", caption, cells)


def _as_good(name: str, c: Comparison) -> Claim:
    ours, rival = c.outcome("cd_adam_plus"), c.outcomes[0]
    if name == "adam-a9a":
        return reaches(c.heading, ours, c.score, target=1e-12, every_seed=True)
    if _PARTS[name].task is characters:
        margin = 0.02 * float(statistics.final(rival, c.score).mean())
        return within(c.heading, ours, rival, c.score, margin=margin, least=3.0)
    margin, least = (0.015, 0.25) if name == "adam-resnet" else (0.01, 0.8)
    return within(c.heading, ours, rival, margin=margin, least=least)
