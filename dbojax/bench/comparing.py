"""Compare the methods of one experiment: tune each, and run it on all seeds."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from dbojax import _check
from dbojax.bench import presets, tuning
from dbojax.bench._outcomes import Comparison, Outcome, Trial
from dbojax.bench.engine import store
from dbojax.bench.engine.programs import Run
from dbojax.bench.engine.scheduling import Row, Scheduler
from dbojax.bench.engine.training import Trainer
from dbojax.bench.experiment import Experiment
from dbojax.bench.registry import components
from dbojax.bench.registry.entries import (
    STEPS,
    Entry,
    check_steps,
    entries_of,
    keywords_of,
)
from dbojax.bench.registry.tasks import Family

# Fields that choose runs, or that a row's name and its traced program cover.
_CHOOSING = "title", "methods", "compressor", "seeds", "controls", "goal", "keywords"
_CHOOSING += "tune", "search", "grid", "step_sizes", "jobs"


class Plan(NamedTuple):
    """The hyperparameters of one row."""

    fixed: dict[str, Any]
    start: dict[str, float]  # of the search
    grid: Mapping[str, Sequence[Any]]

    @property
    def is_tuned(self) -> bool:
        """True if anything is left to choose."""
        return bool(self.start or self.grid)

    def run(self) -> Run:
        """Return a run that stands for all, to check and to compile the method."""
        first = {name: values[0] for name, values in self.grid.items()}
        return Run(0, self.fixed | self.start | first)


def groups_of(experiment: Experiment) -> dict[str, Any]:
    """Return for each row the group of its runs in the store."""
    setting = {k: v for k, v in experiment.as_dict().items() if k not in _CHOOSING}
    return {
        entry.name: [setting, entry.label, dict(entry.keywords)]
        for entry in entries_of(experiment)
    }


class Job:
    """The runs of one experiment without a sweep."""

    def __init__(
        self,
        trainer: Trainer,
        swept: Mapping[str, Any],
        groups: Mapping[str, Any],
    ):
        self.trainer, self.swept = trainer, swept
        e, names = trainer.experiment, [entry.name for entry in trainer.entries]
        unknown = e.step_sizes.keys() - names
        _check.that(not unknown, f"`step_sizes` names {unknown}, not one of {names}.")
        self.environment = store.environment(trainer.mesh.size if trainer.mesh else 1)
        self.rows = [
            Row(trainer, entry, groups[entry.name], self.environment)
            for entry in trainer.entries
        ]
        # Stored step sizes serve all methods or none, and no point of a sweep.
        sized = [entry.name for entry in trainer.entries if entry.step_names]
        self.stored = presets.stored(e, sized) if sized and not swept else None
        known = self.stored.step_sizes if self.stored else e.step_sizes
        self.plans = {
            entry.name: _plan(entry, e, trainer.problems.family, known.get(entry.name))
            for entry in trainer.entries
        }
        for row in self.rows:
            try:
                trainer.parts(row.entry, self.plans[row.entry.name].run())
            except (ValueError, TypeError) as error:
                error.add_note(f"This concerns the method {row.entry.name}.")
                raise
        self.main_score = trainer.problems.scorer(0).main_score()
        self.steps = e.steps * sum(map(self._expected, self.plans.values()))

    def _expected(self, plan: Plan) -> int:
        """Estimate the number of runs of a row."""
        e = self.trainer.experiment
        tries = e.tune if isinstance(e.tune, int) else tuning.USUAL
        return e.seeds + tries * plan.is_tuned

    def comparison(self, outcomes: list[Outcome]) -> Comparison:
        """Return the table of the outcomes of all rows."""
        trainer = self.trainer
        return Comparison(
            trainer.experiment,
            trainer.problems.dataset,
            self._origin(outcomes),
            outcomes,
            self.main_score,
            trainer.experiment.goal,
            swept=self.swept,
            remarks=tuple(self._remarks()),
            shared=trainer.layout.runs > 1,
            clients=trainer.problems.clients,
        )

    def outcome(self, scheduler: Scheduler, row: Row) -> Outcome:
        """Tune a row, and run it on all seeds."""
        trainer, entry, e = self.trainer, row.entry, self.trainer.experiment
        plan, task = self.plans[entry.name], trainer.problems.instance(0).task
        choice = tuning.Choice({}, [], [])
        if plan.is_tuned:
            name = task.tuning_score
            goal = e.goal if name == task.main_score and e.goal else 0.0

            def runs(tries: Iterable[tuple[tuning.Values, int]]) -> Iterator[Run]:
                return (Run(seed, plan.fixed | values) for values, seed in tries)

            def losses(tries: Iterable, likely: Iterable) -> list[float]:
                curves = scheduler.curves(row, list(runs(tries)), runs(likely))
                return [tuning.loss_of(curve, name, goal) for curve in curves]

            choice = tuning.search(
                losses,
                lambda seed: trainer.untrained(seed)[name],
                plan.start,
                plan.grid,
                e.tune if isinstance(e.tune, int) else None,
            )
        values = plan.fixed | choice.values
        curves = scheduler.curves(row, [Run(s, values) for s in range(e.seeds)])
        scheduler.finish(row, e.steps * self._expected(plan))
        stated = task.maximize is not None and task.main_score
        return Outcome(
            entry.name,
            entry.label,
            entry.control,
            _pair(values),
            [Trial(_pair(plan.fixed | own), loss) for own, _, loss in choice.tries],
            curves,
            untrained=[trainer.untrained(seed) for seed in range(e.seeds)],
            tried=[
                {"seed": seed - tuning.SEED} | _further(own)
                for own, seed, _ in choice.tries
            ],
            keywords=_given_further(e.step_sizes.get(entry.name))
            | _further(choice.values),
            maximize={stated: bool(task.maximize)} if stated else {},
            notes=tuple(self._notes(entry, choice)),
            title=entry.title,
        )

    def _origin(self, outcomes: Sequence[Outcome]) -> str:
        """Say in words where the step sizes come from."""
        e = self.trainer.experiment
        if self.stored:
            return stored_origin(self.stored.tune)
        if any(outcome.trials for outcome in outcomes):
            return f"tuned {'on a grid' if e.grid else 'by bracketing'} on other seeds"
        has_steps = any(any(outcome.step_sizes) for outcome in outcomes)
        return "given step sizes" if has_steps else "no tuning"

    def _notes(self, entry: Entry, choice: tuning.Choice) -> Iterator[str]:
        entries = self.trainer.entries
        if choice.edges:
            yield f"tuning ended at an edge, its {' and '.join(choice.edges)}"
        elif not choice.bracketed:
            yield "tuning ended before its bracket was complete, and needs more tries"
        if not entry.method.tuned:
            yield "needs no step sizes"
        elif not choice.tries and any(plan.is_tuned for plan in self.plans.values()):
            yield "given step sizes"
        if entry.personal and any(e.method.bilevel and not e.personal for e in entries):
            yield "each node has its own y, which is another problem"

    def _remarks(self) -> Iterator[str]:
        e, problems = self.trainer.experiment, self.trainer.problems
        if e.graph is None and any(
            n.method.network == "graph" for n in self.trainer.entries
        ):
            yield "The graph is a ring."
        if e.label and not e.label_type and problems.dataset:
            classes = problems.train.num_classes
            kind = f"{classes} classes" if classes else "a number"
            yield f"The label {e.label} is read as {kind}."


def stored_origin(tries: int | str | None) -> str:
    """Say in a caption where stored step sizes come from."""
    if tries == "auto":
        return "stored step sizes, from a bracketing search on other seeds"
    return "stored step sizes" + f", from {tries} tries for each method" * bool(tries)


def _plan(
    entry: Entry, e: Experiment, family: Family, given: Sequence[Any] | None
) -> Plan:
    """Sort a row's hyperparameters into fixed, searched and gridded ones."""
    known, fixed = keywords_of(entry.method), dict(entry.keywords)
    sizes = zip(STEPS[:2], given or (), strict=False)
    further = _given_further(given)
    components.check_keywords(f"The method {entry.name}", further, known)
    for name in further.keys() & STEPS[:2]:
        raise ValueError(f"`step_sizes` sets `{name}` of {entry.name} twice.")
    check_steps(entry.name, further)
    own = {name: float(size) for name, size in sizes if name in entry.step_names}
    for name, value in (own | further).items():
        message = f"`step_sizes` and a keyword both set `{name}` of {entry.name}."
        _check.that(name not in fixed or entry.control, message)
        fixed[name] = value
    if entry.control:
        fixed.pop("upper_step", None)
        known.pop("upper_step", None)
    grid = {k: [*v] for k, v in e.as_dict().get("grid", {}).items() if k in known}
    grid = {name: values for name, values in grid.items() if name not in fixed}
    start = {}
    for name in dict.fromkeys([*entry.step_names, *e.search]):
        if name in known and name not in fixed and name not in grid:
            start[name] = _start(entry, family, name, known[name])
    rows = math.prod(map(len, grid.values()))
    _check.that(
        not isinstance(e.tune, int) or rows <= e.tune,
        f"`grid` has {rows} points, and `tune` allows only {e.tune} runs.",
    )
    return Plan(fixed, start, grid)


def _start(entry: Entry, family: Family, name: str, default: Any) -> float:
    """Return the value at which a search starts; step sizes lie on half decades."""
    method = entry.method
    if name not in STEPS:
        _check.that(
            type(default) in (int, float) and 0 < default < math.inf,
            f"`search` needs a positive default, and `{name}` of {entry.name} has "
            f"{default}. Give its values in `grid`.",
        )
        return default
    if name == "upper_step":
        size = family.adam_step if method.adam else family.upper_step
    elif method.adam and not method.bilevel:
        size = family.adam_step
    else:
        size = 0.1 if method.relative else family.lower_step
    return 10.0 ** (round(2 * math.log10(size)) / 2)


def _given_further(given: Sequence[Any] | None) -> dict[str, Any]:
    return dict(given[2]) if given and given[2:] else {}


def _pair(values: Mapping[str, Any]) -> tuple[float, float]:
    return float(values.get("upper_step", 0)), float(values.get("lower_step", 0))


def _further(values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if name not in STEPS[:2]}
