"""The measurements of a benchmark: those of a method, a table, and all tables."""

import dataclasses
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from dbojax._solver import _truth
from dbojax.bench import _names, statistics
from dbojax.bench._link import Link
from dbojax.bench._predictor import Fitted
from dbojax.bench.experiment import Experiment

StepSizes = tuple[float, float]  # upper, lower
# The columns of one run, with a row per evaluation. A score may be a nested list.
Curve = dict[str, list[Any]]

# The columns that are no scores, with their titles.
COSTS = {
    "total_megabytes": "MB over all links, both ways",
    "megabytes": "MB from a node over one link",
    "step": "steps",
    "rounds": "communication rounds",
    "gradients": "gradients per node",
    "products": "Hessian-vector products per node",
    "tangents": "Jacobian-vector products per node",
    "seconds": "time (s)",
}
ESTIMATE = "estimated_seconds"  # a further cost, if a link is given
SCORES = "node_scores"  # in a curve: the main score of each node, on its own test rows
ROWS = "node_test_rows"  # the number of these rows
SERVER = "uses a server, not the graph"  # a note, which legends repeat
IN_LABELS = "compressor", "messages"  # options whose value a method's label has
# Columns at the end of a row, so that the others keep their places.
LAST = _truth.LOWER, statistics.BALANCED, f"mean_model_{statistics.BALANCED}"


def usual_score(names: Sequence[str]) -> str:
    """Return the main score of a task that names none."""
    tests = [name for name in names if name.startswith("test_")]
    return (
        "test_accuracy" if "test_accuracy" in tests else [*tests, "validation_loss"][0]
    )


def in_title(name: str, value: Any) -> str:
    """Return a swept value as titles and legends show it."""
    if name in (*IN_LABELS, "graph", "task", "data", "model", "partition"):
        return _names.in_words(str(value))
    return f"{name.replace('_', ' ')} {value}"


def in_rows(sizes: Sequence[int]) -> str:
    """Write the sizes of the three parts of the data."""
    return "{:,} training, {:,} validation and {:,} test rows".format(*sizes)


class Trial(NamedTuple):
    """One run of the tuning."""

    step_sizes: StepSizes
    loss: float  # on validation data; infinite if the run diverged


class Search(NamedTuple):
    """What a row was tuned by."""

    score: str
    quantity: str  # what the losses of its trials hold, e.g. "1 - val_accuracy"
    # By trial, the true loss if the score is its norm; otherwise the trial's loss.
    losses: Sequence[float]
    start: float  # of these, on the first seed
    megabytes: float = math.nan  # that all trials sent, over all links
    idle: Sequence[str] = ()  # the tuned values that had no effect
    varied: Sequence[str] = ()  # the values that differ between trials


@dataclasses.dataclass(frozen=True)
class Outcome:
    """The runs of one method."""

    name: str  # as the experiment has it
    label: str  # in the column `method`
    control: bool  # whether x was frozen
    step_sizes: StepSizes
    trials: list[Trial]  # empty if the step sizes were given or stored
    curves: list[Curve]  # by seed; one that diverged ends there
    # By seed, the scores before the first step. Names with `constant_` in front are
    # those of the best constant prediction.
    untrained: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    # For each trial, the number of its seed as `seed`, and further searched values.
    tried: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    # Further values that the tuning chose.
    keywords: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    # The scores whose direction the task states: whether more is better.
    maximize: Mapping[str, bool] = dataclasses.field(default_factory=dict)
    notes: tuple[str, ...] = ()  # for its row, e.g. that the tuning ended at an edge
    title: str = ""  # in tables and figures; by default the label
    # By seed, the last x and y, or the best with `hold_out`. Their leaves are NumPy
    # arrays with a row for each node, or one row for a variable of the server alone.
    solutions: list[tuple[Any, Any]] = dataclasses.field(
        default_factory=list, repr=False, compare=False
    )
    # By seed and evaluation: as `seconds`, but the CPU time of all threads.
    _cpu_seconds: Sequence[Sequence[float]] = dataclasses.field(
        default=(), repr=False, compare=False
    )
    _search: Search | None = dataclasses.field(default=None, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "title", self.title or self.label)

    @property
    def finished(self) -> list[Curve]:
        """The curves that did not diverge."""
        return list(itertools.compress(self.curves, ~statistics.diverged(self)))

    def column(self, name: str) -> np.ndarray:
        """Return a column as ``(evaluations, seeds)``; NaN after a run diverged."""
        rows = max(len(curve[name]) for curve in self.curves)
        values = np.full((rows, len(self.curves)), np.nan)
        for seed, curve in enumerate(self.curves):
            values[: len(curve[name]), seed] = curve[name]
        return np.where(np.isfinite(values), values, np.nan)

    def final(self, name: str) -> np.ndarray:
        """Return the last value of each run that did not diverge."""
        return np.array([curve[name][-1] for curve in self.finished])

    def cost_to(self, score: str, target: float, cost: str = "megabytes") -> float:
        """Return the cost until over half of the seeds reach a target, or inf."""
        return statistics.of_most(statistics.cost_to(self, score, target, cost))

    def mean(self, name: str) -> float:
        """Return the mean last value of the runs that did not diverge, or NaN."""
        return float(self.final(name).mean()) if self.finished else math.nan


def in_cpu_time(outcome: Outcome) -> Outcome:
    """Return the runs with CPU time as ``seconds``, which other load hardly changes.

    Runs on an accelerator keep their elapsed time.
    """
    times = itertools.zip_longest(outcome.curves, outcome._cpu_seconds)
    curves = [curve | {"seconds": [*(cpu or curve["seconds"])]} for curve, cpu in times]
    return dataclasses.replace(outcome, curves=curves)


class Clients(NamedTuple):
    """The nodes that the data define."""

    names: list[str]
    sizes: list[int]  # rows of each, in all parts of the training file
    classes: list[str]  # none for a real-valued target
    means: list[list[float]]  # of each node: its shares of the classes, or its target
    have_tests: bool  # False if a test file does not tell the clients of its rows


class Entries(NamedTuple):
    """The features or the rows of a table to which the entries of x belong."""

    kind: str  # "strengths" of features, or "weights" of rows
    columns: Mapping[str, np.ndarray]  # that identify each of them
    places: Sequence[np.ndarray]  # by seed, the number of each entry's feature or row
    # If the task corrupts labels: for each row, the seeds that trained on a wrong one.
    replaced: np.ndarray | None = None
    shown: np.ndarray | None = None  # the features' names in reports


class Reference(NamedTuple):
    """The result of a simple baseline."""

    name: str
    scores: tuple[float, ...]  # by seed


@dataclasses.dataclass(frozen=True)
class Comparison:
    """The outcomes of one experiment, or of one point of a sweep."""

    experiment: Experiment
    dataset: str  # the name of the copy that was read; empty if the task has its own
    tuning: str  # where the step sizes come from, in words
    outcomes: list[Outcome]
    main_score: str | None = None  # as the task names it
    goal: float | None = None  # a target that is given, or that a sweep shares
    sweep: Experiment | None = None  # the experiment whose sweep this is a point of
    swept: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    difference: str = ""  # from other experiments with the same title
    remarks: tuple[str, ...] = ()  # sentences for the caption
    shared: bool = False  # whether other work ran beside a run, and changed `seconds`
    clients: Clients | None = None  # if the data define the nodes
    # By seed, the score of the best single regularization strength, if x holds several.
    single_strength: Sequence[float] = ()
    _entries: Entries | None = dataclasses.field(
        default=None, repr=False, compare=False
    )
    _fitted: Fitted | None = dataclasses.field(default=None, repr=False, compare=False)
    _link: Link | None = dataclasses.field(default=None, repr=False)
    _baseline: Reference | None = dataclasses.field(default=None, repr=False)
    _sizes: tuple[int, ...] = dataclasses.field(default=(), repr=False)  # of `in_rows`

    def outcome(self, name: str) -> Outcome:
        """Return a method's outcome; the control's name is ``frozen <method>``."""
        return {outcome.name: outcome for outcome in self.outcomes}[name]

    @property
    def heading(self) -> str:
        """The title without the swept values."""
        e = self.sweep or self.experiment
        task = "task" if "task" in e.sweep else _names.name_of(e.task, "task")
        where = f" on {self.dataset}" if self.dataset and "data" not in e.sweep else ""
        return (e.title or task + where) + f" ({self.difference})" * bool(
            self.difference
        )

    @property
    def title(self) -> str:
        """The heading of its table and figure."""
        values = itertools.starmap(in_title, self.swept.items())
        return ", ".join([self.heading, *values])

    @property
    def scores(self) -> list[str]:
        """The names of the task's scores that are numbers."""
        curve = self.outcomes[0].curves[0]
        costs = costs_of(self)
        return [n for n in curve if n not in costs and not np.ndim(curve[n][0])]

    @property
    def score(self) -> str:
        """The main score: the task's, ``test_accuracy``, or the first on test data."""
        return self.main_score or usual_score(self.scores)

    @property
    def target(self) -> float | None:
        """The goal, or a score near the best that needs a learned x, if x gains."""
        if self.goal is not None:
            in_percent = statistics.is_percent(self.score) and self.goal > 1
            return self.goal / 100 if in_percent else self.goal
        return statistics.default_goal(self.outcomes, self.score)


def swept_for(comparison: Comparison, outcome: Outcome) -> list[str]:
    """Return the swept values to write beside a row's title; a server has no graph."""
    left_out = *IN_LABELS, *["graph"] * (SERVER in outcome.notes)
    return [in_title(k, v) for k, v in comparison.swept.items() if k not in left_out]


def costs_of(comparison: Comparison) -> dict[str, str]:
    """Return the columns of a comparison that are no scores, with their titles."""
    link = comparison._link
    return ({ESTIMATE: f"estimated seconds ({link})"} if link else {}) | COSTS


def from_start(comparison: Comparison, outcome: Outcome) -> Outcome:
    """Return runs whose curves begin with the untrained model, at no cost."""
    free = dict.fromkeys(costs_of(comparison), 0)
    curves = [
        {name: [(start | free).get(name, math.nan), *curve[name]] for name in curve}
        for curve, start in zip(outcome.curves, outcome.untrained, strict=False)
    ]
    return dataclasses.replace(outcome, curves=curves or outcome.curves)


def on_link(
    comparison: Comparison,
    link: Link | None,
    share: Callable[[Outcome], float | None] = lambda outcome: None,
) -> Comparison:
    """Add the estimated seconds to all curves; ``share`` is the busiest link's."""
    if link is None:
        return comparison

    def estimated(curve: Curve, busiest: float | None) -> Curve:
        costs = [np.array(curve[n]) for n in ("seconds", "total_megabytes", "rounds")]
        seconds = link.seconds(*costs, nodes=comparison.experiment.nodes, share=busiest)
        return curve | {ESTIMATE: seconds.tolist()}

    outcomes = []
    for each in comparison.outcomes:
        busiest = share(each) if link.each else None
        curves = [estimated(curve, busiest) for curve in each.curves]
        outcomes.append(dataclasses.replace(each, curves=curves))
    return dataclasses.replace(comparison, outcomes=outcomes, _link=link)


@dataclasses.dataclass(frozen=True)
class Tables:
    """The comparisons of a benchmark, and the versions and devices that made them."""

    comparisons: list[Comparison]
    environment: dict[str, str]
    computed: int = 0  # runs, those of the tuning included
    reused: int = 0  # runs that were stored, or that an earlier row had

    def groups(self) -> list[list[Comparison]]:
        """Return the comparisons of each table; the points of a sweep share one."""
        by_table = itertools.groupby(self.comparisons, lambda c: id(c.sweep or c))
        return [list(group) for _, group in by_table]

    def rows(self) -> Iterator[dict[str, Any]]:
        """Yield one row for each method, seed and evaluation."""
        for comparison in self.comparisons:
            for outcome in comparison.outcomes:
                who = {"experiment": comparison.title, "method": outcome.label}
                for seed, curve in enumerate(outcome.curves):
                    names = [n for n in curve if not np.ndim(curve[n][0])]
                    for values in zip(*map(curve.__getitem__, names), strict=True):
                        row = dict(zip(names, values, strict=True))
                        last = {n: row.pop(n) for n in LAST if n in row}
                        yield who | {"seed": seed} | row | dict(comparison.swept) | last
