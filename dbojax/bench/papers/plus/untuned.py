"""EF-SOBA+ and C²DFB+ without step sizes, against tuned rivals without compression."""

import dataclasses
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison, Outcome, StepSizes
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers.paper import Claim, Figure, Measurement, Size, Table
from dbojax.bench.papers.plus import summary
from dbojax.bench.papers.plus.settings import SET_ASIDE, TASKS
from dbojax.bench.statistics import all_of, within
from dbojax.data._holdout import LOSS


class _Form(NamedTuple):
    place: str  # the first word of its parts' names
    ours: Mapping[str, str]  # methods and their labels; the first also runs dense
    rivals: Mapping[str, str]
    where: str
    step_sizes: Mapping[str, Sequence[StepSizes]]  # of the rivals, by task
    steps: Mapping[str, int] = {}  # where they are not those of the task

    @property
    def name(self) -> str:
        return next(iter(self.ours))

    @property
    def label(self) -> str:
        return self.ours[self.name]

    @property
    def columns(self) -> dict[str, str]:
        pair = {self.name: self.label, f"{self.name}+none": "the same, uncompressed"}
        return {**self.rivals, **pair, **self.ours}


# The baselines' step sizes come from searches of 12 to 33 runs on other seeds.
_FORMS = (
    _Form(
        "server",
        {"ef_soba_plus": "EF-SOBA+"},
        {"soba": "SOBA, tuned", "soba_adam": "SOBA with Adam, tuned"},
        "with a server",
        {
            "labels": [(3.16, 1.0), (0.0316, 0.1)],
            "dirichlet": [(3.16, 1.0), (0.0316, 1.0)],
            "cleaning": [(31600.0, 3.16), (0.316, 10.0)],
            "words": [(10.0, 316.0), (0.0316, 316.0)],
            "ridge": [(3.16, 0.0316), (0.01, 0.01)],
            "quadratic": [(0.00316, 0.0316), (0.01, 0.0316)],
            "cifar": [(3.16, 0.316), (0.01, 1.0)],
            "census": [(10.0, 0.1), (0.0316, 0.316)],
            "uncentered": [(0.316, 0.316), (0.01, 0.316)],
        },
    ),
    _Form(
        "ring",
        # A step on the tree takes at most ten rounds, and one of the others eleven.
        {"c2dfb_plus": "C²DFB+", "ef_soba_plus_tree": "EF-SOBA+ on a tree"},
        {"c2dfb_adaptive+none": "C²DFB with Adam and adaptive steps, tuned"},
        "on a ring",
        {
            "labels": [(0.1, 0.316)],
            "dirichlet": [(0.0316, 0.316)],
            "cleaning": [(0.316, 0.316)],
            "words": [(0.1, 1.0)],
            "ridge": [(0.0316, 0.316)],
            "quadratic": [(0.01, 1.0)],
            "cifar": [(0.01, 0.316)],
            "census": [(0.1, 0.316)],
            "uncentered": [(0.000316, 0.316)],
        },
        {"words": 60}
        | dict.fromkeys(["cleaning", "cifar", "census", "uncentered"], 100),
    ),
)
# With two step sizes, SOBA diverges on some seeds of the ridge. So z got its own.
_KEYWORDS = {"server-ridge": {"linear_step": 0.1}}
_LARGE = "labels", "dirichlet", "cleaning", "words", "cifar"  # x has 1,000 entries
# Scores that a method has reached if it has learned anything.
_LEARNED = dict.fromkeys(_LARGE, 0.8) | {"words": 0.3, "ridge": 0.7, "quadratic": 60.0}
_LEARNED |= {"cifar": 0.2, "census": 0.7}
_ERROR = 0.05


def parts(size: Size) -> dict[str, Experiment | Measurement]:
    """Return an experiment for each form and task; the full size is the default."""
    found: dict[str, Experiment | Measurement] = {}
    for form in _FORMS:
        for name in ["labels"] if size == "short" else TASKS | SET_ASIDE:
            task, part = (TASKS | SET_ASIDE)[name], f"{form.place}-{name}"
            found[part] = dataclasses.replace(
                task,
                methods=tuple(form.columns),
                steps=form.steps.get(name, task.steps),
                seeds=1 if size == "short" else 3,
                controls="none",
                tune="auto",
                keywords=_KEYWORDS.get(part, {}),
                step_sizes=dict(zip(form.rivals, form.step_sizes[name], strict=True)),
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
        yield Table(
            f"{form.label} {form.where}",
            " ".join(_remarks(form, found)),
            summary.cells(found.values(), [*form.columns.values()], form.name),
        )


def _remarks(form: _Form, found: Mapping[str, Comparison]) -> Iterator[str]:
    """Describe the tuning, and give further scores where one score may mislead."""
    yield summary.caption(found.values())
    yield f"Tuning of the baseline: {next(iter(found.values())).tuning}."
    if found.keys() & SET_ASIDE.keys():
        yield "The last task decides no verdict."
    for name, c in found.items():
        if f"{form.place}-{name}" in _KEYWORDS:
            yield f"On {c.heading}, each baseline has a third step size, for z."
        pair = _best(c, form.ours), _best(c, form.rivals)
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


def _best(comparison: Comparison, names: Iterable[str]) -> Outcome:
    """Return the method with the least loss on held-out or validation data."""
    loss = LOSS if LOSS in comparison.scores else "validation_loss"
    outcomes = map(comparison.outcome, names)
    return min(outcomes, key=lambda each: statistics.final(each, loss).mean())


def _as_good(form: _Form, found: Mapping[str, Comparison]) -> Claim:
    def close(own: Iterable[str], others: Iterable[str]) -> Iterator[Claim]:
        for name, c in found.items():
            ours, least, claims = _best(c, own), _LEARNED[name], []
            for rival in map(c.outcome, others):
                margin = 0.015
                if not statistics.is_percent(c.score):
                    margin = 0.02 * float(statistics.final(rival, c.score).mean())
                claims += [within("", ours, rival, c.score, margin=margin, least=least)]
            yield all_of(c.heading, claims)

    return all_of(
        f"{' or '.join(form.ours.values())} ends as well as each tuned dense baseline "
        f"{form.where}, and sends 15 times fewer bytes where x has 1,000 entries",
        [
            summary.tally(
                "It is at most 1.5 points, or 2 % of the loss, behind",
                close(form.ours, form.rivals),
            ),
            summary.tally(
                f"{form.label} is as close to its uncompressed form",
                close([form.name], [f"{form.name}+none"]),
            ),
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
