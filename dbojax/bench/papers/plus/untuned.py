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
            " ".join([_caption(found), *_remarks(form, found)]),
            summary.cells(found.values(), header, form.name),
        )


def _caption(found: Mapping[str, Comparison]) -> str:
    steps = ", ".join(str(each.experiment.steps) for each in found.values())
    aside = (
        " The last two tasks had no part in the choice of the rule, and decide no "
        "verdict."
    )
    return (
        "Test accuracy, or validation loss, of the nodes' own models after "
        f"{steps} steps. The rival's two step sizes come from a bracketing search for "
        f"each task, on other seeds.{aside * (SET_ASIDE.keys() <= found.keys())}"
    )


def _remarks(form: _Form, found: Mapping[str, Comparison]) -> Iterator[str]:
    """Name further tuning, and what the runs show where the form loses a point."""
    for name, c in found.items():
        if f"{form.place}-{name}" in _KEYWORDS:
            yield f"On {c.heading}, the rival needs a third step size, for z."
        pair = c.outcome(form.name), c.outcomes[0]
        if c.score != "test_accuracy" or statistics.gain(*pair, c.score).mean() > -0.01:
            continue
        own, theirs = (statistics.final(o, "validation_loss").mean() for o in pair)
        ends, averaged = (
            statistics.final(pair[0], of + c.score) for of in ("", "mean_model_")
        )
        if own < theirs:
            yield (
                f"On {c.heading}, x overfits: the validation loss is {own:.2f}, and "
                f"the rival's {theirs:.2f}."
            )
        elif averaged.mean() > ends.mean() + 0.01:
            yield (
                f"On {c.heading}, the nodes still disagree: their mean model has "
                f"{statistics.shown(averaged, c.score)}."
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
    errors = statistics.final(comparison.outcome(form.name), "error_of_x")
    median, worst = (statistics.number(100 * f(errors)) for f in (np.median, np.max))
    return Claim(
        f"{form.label} finds x on the quadratic",
        statistics.median(errors) < _ERROR,
        f"The error is {median} % on the median seed, and {worst} % at most. Required: "
        f"a median below {100 * _ERROR:g} %.",
    )
