"""EF-SOBA+ and C²DFB+ without step sizes, against tuned rivals without compression."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from dbojax.bench import statistics
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers.paper import Claim, Figure, Measurement, Size, Table
from dbojax.bench.papers.plus import summary
from dbojax.bench.papers.plus.settings import SET_ASIDE, TASKS
from dbojax.bench.results import Comparison, StepSizes
from dbojax.bench.statistics import all_of, within

__all__ = ["parts", "report"]


class _Form(NamedTuple):
    place: str  # the first word of its parts' names
    name: str
    label: str
    rival: str
    rival_label: str
    where: str
    step_sizes: Mapping[str, StepSizes]  # of the rival
    steps: Mapping[str, int] = {}  # where they are not those of the task


_FORMS = (
    _Form(
        "server",
        "ef_soba_plus",
        "EF-SOBA+",
        "soba",
        "SOBA",
        "with a server",
        {
            "labels": (1.0, 0.316),
            "dirichlet": (1.0, 0.316),
            "cleaning": (10000.0, 3.16),
            "words": (10.0, 316.0),
            "ridge": (3.16, 0.0316),
            "quadratic": (0.00316, 0.0316),
            "cifar": (0.316, 0.316),
            "census": (10.0, 0.1),
        },
    ),
    _Form(
        "ring",
        "c2dfb_plus",
        "C²DFB+",
        "c2dfb_adaptive+none",
        "C²DFB with adaptive steps",
        "on a ring",
        {
            "labels": (0.1, 0.316),
            "dirichlet": (0.1, 0.316),
            "cleaning": (0.316, 0.316),
            "words": (0.1, 1.0),
            "ridge": (0.0316, 0.316),
            "quadratic": (0.01, 1.0),
            "cifar": (0.00316, 0.316),
            "census": (0.1, 0.316),
        },
        {"cleaning": 100, "words": 60, "cifar": 100, "census": 100},
    ),
)
# With two step sizes, SOBA diverges on some seeds of the ridge. So z got its own.
_KEYWORDS = {"server-ridge": {"linear_step": 0.1}}
_LARGE = "labels", "dirichlet", "cleaning", "words"  # x has 1,000 entries or more
# Scores that a method has reached if it has learned anything.
_LEARNED = dict.fromkeys(_LARGE, 0.8) | {"words": 0.3, "ridge": 0.7, "quadratic": 60.0}
_ERROR = 0.05


def parts(size: Size) -> dict[str, Experiment | Measurement]:
    """Return an experiment for each form and task; the full size is the default."""
    found: dict[str, Experiment | Measurement] = {}
    for form in _FORMS:
        for name in ["labels"] if size == "short" else TASKS | SET_ASIDE:
            task, part = (TASKS | SET_ASIDE)[name], f"{form.place}-{name}"
            found[part] = dataclasses.replace(
                task,
                methods=(form.rival, form.name, f"{form.name}+none"),
                steps=form.steps.get(name, task.steps),
                evaluations=4,
                seeds=1 if size == "short" else 5,
                controls="none",
                tune="auto",
                keywords=_KEYWORDS.get(part, {}),
                step_sizes={form.rival: form.step_sizes[name]},
            )
    return found


def report(results: Mapping[str, Any]) -> Iterator[Claim | Table | Figure]:
    """Yield the claims and the table of each form."""
    for form in _FORMS:
        found = {
            name: results[part]
            for name in TASKS | SET_ASIDE
            if (part := f"{form.place}-{name}") in results
        }
        yield _as_good(form, {n: c for n, c in found.items() if n in TASKS})
        if "quadratic" in found:
            yield _solves(form, found["quadratic"])
        header = f"{form.rival_label}, tuned", form.label, "the same, uncompressed"
        yield Table(
            f"{form.label} {form.where}",
            " ".join(_remarks(form, found)),
            summary.cells(found.values(), header, form.name),
        )


def _remarks(form: _Form, found: Mapping[str, Comparison]) -> Iterator[str]:
    """Describe the tuning, and give further scores where one score may mislead."""
    yield summary.caption(found.values())
    yield f"Tuning of the baseline: {next(iter(found.values())).tuning}."
    if aside := len(found.keys() & SET_ASIDE.keys()):
        yield f"The last {aside} tasks decide no verdict."
    for name, c in found.items():
        if f"{form.place}-{name}" in _KEYWORDS:
            yield f"On {c.heading}, the baseline has a third step size, for z."
        pair = c.outcome(form.name), c.outcomes[0]
        scores = []
        if c.score == "validation_loss":  # which x minimizes
            scores = ["test_loss"] * ("test_loss" in c.scores)
        elif statistics.gain(*pair, c.score).mean() < -0.01:
            scores, averaged = ["validation_loss"], f"mean_model_{c.score}"
            own, mean = (statistics.final(pair[0], s) for s in (c.score, averaged))
            scores += [averaged] * bool(abs(own.mean() - mean.mean()) > 0.01)
        for score in scores:
            own, theirs = (statistics.scored(each, score) for each in pair)
            yield (
                f"On {c.heading}, the {score.replace('_', ' ')} is {own}, and the "
                f"baseline's {theirs}."
            )


def _as_good(form: _Form, found: Mapping[str, Comparison]) -> Claim:
    def close(points: int) -> Iterator[Claim]:
        for name, c in found.items():
            rival, margin = c.outcomes[0], points / 100
            if not statistics.is_percent(c.score):
                margin *= 2 * float(statistics.final(rival, c.score).mean())
            ours, least = c.outcome(form.name), _LEARNED[name]
            yield within(c.heading, ours, rival, c.score, margin=margin, least=least)

    return all_of(
        f"{form.label} ends as well as tuned {form.rival_label}, and sends 15 times "
        "fewer bytes where x has 1,000 entries",
        [
            summary.tally("Within 1 point, or 2 % of the loss,", close(1), misses=1),
            summary.tally("Within 3 points, or 6 %,", close(3)),
            summary.saves((c for n, c in found.items() if n in _LARGE), form.name),
        ],
    )


def _solves(form: _Form, comparison: Comparison) -> Claim:
    ours = comparison.outcome(form.name)
    errors = statistics.final(ours, "error_of_x")
    median, worst = (statistics.number(100 * f(errors)) for f in (np.median, np.max))
    claim = Claim(
        f"{form.label} finds x on the quadratic",
        statistics.median(errors) < _ERROR,
        f"The error is {median} % on the median seed, and {worst} % at most. Required: "
        f"a median below {100 * _ERROR:g} %.",
    )
    return statistics.judged(claim, ours, None, "error_of_x")
