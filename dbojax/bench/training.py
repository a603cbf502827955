"""The loop of every experiment: runs of one method, scored as they go."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh

from dbojax import _check, _trees, nodes
from dbojax._tracing import cache, fingerprint, jaxprs
from dbojax.base import Algorithm, Calls, Problem, State, Tree
from dbojax.bench import components
from dbojax.bench.entries import STEPS, Entry, entries_of
from dbojax.bench.experiment import Experiment
from dbojax.bench.methods import Setting
from dbojax.bench.problems import Problems
from dbojax.bench.results import Curve
from dbojax.runner import History, Stop, run
from dbojax.runner.callbacks import Watcher


class Run(NamedTuple):
    """One run of a method."""

    # Of the data's split, the initial parameters and the minibatches. With the seeds of
    # the tuning, the test data are not scored.
    seed: int
    values: Mapping[str, Any]  # step sizes and other keywords

    @property
    def sizes(self) -> jax.Array:
        """The step sizes of x and y, and that of z if it has its own."""
        values = {"upper_step": 0, "lower_step": 0} | dict(self.values)
        return jnp.asarray(np.array([values[n] for n in STEPS if n in values], float))


class Program(NamedTuple):
    """A method's traced functions. The step sizes are arguments of the first two."""

    init: Any  # (sizes, x, y) -> state, from the variables of one node
    step: Any  # (sizes, key, state, batch) -> (state, costs)
    solution: Callable[[State], tuple[Tree, Tree]]


def loop(
    step: Callable,
    seed: int,
    state: State,
    batches: Any,
    steps: int,
    evaluations: int,
    **options: Any,
) -> tuple[State, History]:
    """Run the steps of a seed in so many chunks; ``options`` are those of `dbo.run`."""
    every = _trees.ceil_div(steps, evaluations)
    return run(
        step, jax.random.key(seed), state, batches, steps, every=every, **options
    )


class Trainer:
    """Runs the methods of one experiment.

    Step sizes and data are arguments of the compiled programs. So all tries and seeds
    of a method, and its control, share one executable if their shapes agree.
    """

    def __init__(self, experiment: Experiment, problems: Problems | None = None):
        self.entries = entries_of(experiment)
        self.problems = problems or Problems(experiment, (experiment.jobs or 1) == 1)
        n, self.mesh = self.problems.nodes, self.problems.mesh
        self.experiment = dataclasses.replace(experiment, nodes=n)
        self.mix = components.mixer(experiment.graph, n)
        size = len(self.mix.neighbours)
        _check.that(size == n, f"`graph` has {size} nodes, and the task {n}.")
        self._programs: dict[Any, Program] = {}
        self._identities: dict[Any, str | None] = {}

    def program(self, entry: Entry, run: Run) -> Program:
        """Return a method's functions, traced once for equal shapes and keywords."""
        e, (task, labels) = self.experiment, self.problems.instance(run.seed)
        keywords = {k: v for k, v in run.values.items() if k not in STEPS}
        # Without an upper step size of zero, only the objectives can freeze x.
        blind = entry.control and "upper_step" not in entry.method.tuned
        arrays = task.x0, task.y0, task.batch
        key = (
            *(entry.method, entry.compression, task.problem, blind, len(run.sizes)),
            *(repr(keywords), *map(np.shape, jax.tree.leaves(arrays))),
        )
        if key not in self._programs:
            setting = functools.partial(
                Setting,
                problem=_without_x(task.problem) if blind else task.problem,
                nodes=e.nodes,
                steps=e.steps,
                mix=self.mix,
                compressor=entry.compressor,
                gamma=e.gamma or entry.consensus_step(optax.tree.size(task.y0)),
                shapes=jax.eval_shape(lambda tree: tree, arrays),
                capacities=np.resize(e.capacities, e.nodes),
                labels=labels,
                mesh=self.mesh,
                schedule=e.schedule,
                clip=self.problems.family.clip,
                inner=task.inner,
            )
            build = functools.partial(_build, entry, setting, keywords)
            self._programs[key] = _program(build, len(run.sizes), e.nodes, self.mesh)
        return self._programs[key]

    def batches(self, entry: Entry, seed: int) -> Any:
        """Return a method's batch, or its sampler."""
        task = self.problems.instance(seed).task
        return entry.method.batches(task, self.experiment.batch_size)

    def identity(self, entry: Entry, run: Run) -> str | None:
        """Return a digest of the traced start, step and scores, and of all their data.

        It changes with any code or option that changes a run, but for its length and
        its step sizes. None: the run calls Python functions, which may have changed.
        """
        key = id(program := self.program(entry, run)), run.seed
        if key not in self._identities:
            task, scorer = (
                self.problems.instance(run.seed).task,
                self.problems.scorer(run.seed),
            )
            batches = self.batches(entry, run.seed)

            def first_step(sizes: jax.Array, key: jax.Array, step: jax.Array) -> Tree:
                state = program.init(sizes, task.x0, task.y0)
                batch = batches(key, step) if callable(batches) else batches
                state, costs = program.step(sizes, key, state, batch)
                return costs, scorer.scores(*program.solution(state), *scorer.data)

            arguments = run.sizes, jax.random.key(0), np.int32(0)
            traced, arrays = cache.trace(first_step, *arguments)
            self._identities[key] = fingerprint.of_program(traced.content, arrays)
            hidden = ("pure_callback", "io_callback")
            if any(jaxprs.contains(traced.jaxpr, name) for name in hidden):
                self._identities[key] = None
        return self._identities[key]

    def compile(self, entry: Entry, run: Run) -> None:
        """Compile a method's step from shapes alone."""
        task, program = self.problems.instance(run.seed).task, self.program(entry, run)
        key, batch = jax.random.key(0), self.batches(entry, run.seed)
        if callable(batch):
            batch = jax.eval_shape(batch, key, np.int32(0))
        state = jax.eval_shape(program.init, run.sizes, task.x0, task.y0)
        program.step.lower(run.sizes, key, state, batch).compile()

    def train(
        self, entry: Entry, runs: Sequence[Run], advance: Callable[[int], Any]
    ) -> list[Curve]:
        """Advance runs of one program together, until all have ended or diverged.

        ``advance`` is told the number of steps that are done.
        """
        e, program = self.experiment, self.program(entry, runs[0])
        tasks = [self.problems.instance(each.seed).task for each in runs]
        scorers = [self.problems.scorer(each.seed) for each in runs]
        sources = {each.seed: self.batches(entry, each.seed) for each in runs}
        starts = [
            program.init(each.sizes, task.x0, task.y0)
            for each, task in zip(runs, tasks, strict=True)
        ]
        if len(runs) == 1:
            step = functools.partial(program.step, runs[0].sizes)
            [state], [batches] = starts, sources.values()
        else:
            state, (step, batches) = _stacked(starts), _together(program, runs, sources)
        scores: list[list[dict[str, Any]]] = [[] for _ in runs]

        def watch(state: State, history: History) -> None:
            advance(len(history))
            solution = program.solution(state)
            for number, (scorer, own) in enumerate(zip(scorers, scores, strict=True)):
                if not _has_diverged(own):
                    x, y = solution if len(runs) == 1 else _row(solution, number)
                    own.append(jax.device_get(scorer(x, y)))
            if all(map(_has_diverged, scores)):
                raise Stop

        options = {"callbacks": [Watcher(watch)], "stop_on_nonfinite": False}
        length = e.steps, e.evaluations
        _, history = loop(step, runs[0].seed, state, batches, *length, **options)
        costs = _costs(history, entry, e, len(runs))
        return [
            {name: column[: len(own)].tolist() for name, column in costs.items()}
            | {name: [row[name].tolist() for row in own] for name in own[0]}
            for own in scores
        ]


def _build(
    entry: Entry, setting: Callable[..., Setting], keywords: dict, sizes: jax.Array
) -> Algorithm:
    given = setting(upper_step=sizes[0], lower_step=sizes[1])
    if len(sizes) == len(STEPS):
        keywords = keywords | {"linear_step": given.scheduled(sizes[2])}
    algorithm = entry.method.build(given, **keywords)
    _check.that(isinstance(algorithm, Algorithm), "Return a `dbojax.Algorithm`.")
    return algorithm


def _program(
    build: Callable[[jax.Array], Algorithm], sizes: int, n: int, mesh: Mesh | None
) -> Program:
    def init(sizes: jax.Array, x: Tree, y: Tree) -> State:
        if mesh is None:
            return build(sizes).init(*nodes.replicate((x, y), n))
        return nodes.start(build(sizes), x, y, mesh, n)

    def step(sizes: jax.Array, key: jax.Array, state: State, batch: Tree) -> Any:
        state, metrics = build(sizes).step(key, state, batch)
        # Without the other metrics, the compiler removes their cost from `seconds`.
        fields: Any = getattr(metrics, "_asdict", lambda: metrics)()
        _check.that(
            isinstance(fields, dict) and "traffic" in fields,
            "The metrics need `traffic`, a `dbojax.Traffic`.",
        )
        kept = {
            name: fields[name] for name in fields.keys() & {"traffic", "extra_bytes"}
        }
        return state, kept | {"calls": fields.get("calls", Calls())}

    example = build(jnp.full(sizes, 0.1))

    def solution(state: State) -> tuple[Tree, Tree]:
        try:
            return example.solution(state)
        except AttributeError as error:
            raise ValueError("The state must have the fields `x` and `y`.") from error

    return Program(cache.jit(init), jax.jit(step), solution)


def _without_x(problem: Problem) -> Problem:
    """Return objectives whose derivatives in x are zero."""

    def blind(objective: Callable) -> Callable:
        return lambda x, y, batch: objective(jax.lax.stop_gradient(x), y, batch)

    return Problem(*map(blind, problem))


def _together(
    program: Program, runs: Sequence[Run], sources: Mapping[int, Any]
) -> tuple[Callable, Callable]:
    """Return the step and the sampler of stacked runs, with the keys of single ones."""
    sizes = jnp.stack([each.sizes for each in runs])
    keys = {seed: jax.random.split(jax.random.key(seed)) for seed in sources}
    step_keys = jnp.stack([keys[each.seed][0] for each in runs])
    first, *others = sources.values()
    axis = 0 if others else None
    if not callable(first) and len(set(map(fingerprint.digest, sources.values()))) == 1:
        axis = None  # a step then reads the data once for all runs
    elif not callable(first):
        first = _stacked([sources[each.seed] for each in runs])

    def draw(_: jax.Array, t: jax.Array) -> Tree:
        batch = first
        if callable(first):
            drawn = {seed: sources[seed](keys[seed][1], t) for seed in sources}
            rows = [drawn[each.seed] for each in runs]
            batch = _stacked(rows) if others else rows[0]
        return jax.vmap(jax.random.fold_in, (0, None))(step_keys, t), batch

    def step(_: jax.Array, state: State, batch: Tree) -> Any:
        return jax.vmap(program.step, (0, 0, 0, axis))(sizes, batch[0], state, batch[1])

    return step, draw


def _stacked(trees: Sequence[Tree]) -> Tree:
    return jax.tree.map(lambda *leaves: jnp.stack(leaves), *trees)


def _row(tree: Tree, number: int) -> Tree:
    return jax.tree.map(lambda leaf: np.asarray(leaf)[number], tree)


def _has_diverged(scores: Sequence[Mapping[str, Any]]) -> bool:
    return bool(scores) and not np.isfinite(scores[-1]["validation_loss"])


def _costs(
    history: History, entry: Entry, experiment: Experiment, runs: int
) -> dict[str, np.ndarray]:
    """Return the costs of one run at the end of each chunk."""
    sent, total = history["message_bytes"], history["total_bytes"]
    if entry.method.network == "clients":  # the mean client, not the largest one
        sent = sent / (sent + history["down_bytes"]) * total / experiment.nodes
    if "extra_bytes" in history:
        extra = history["extra_bytes"].reshape(len(history), -1, 2)[:, 0].cumsum(0)
        sent, total = sent + extra[:, 0], total + extra[:, 1]
    counts = "rounds", "gradients", "products", "tangents"
    columns = {
        "step": history["step"],
        "megabytes": sent / 1e6,
        "total_megabytes": total / 1e6,
        **{name: history[name] for name in counts},
        "seconds": history["seconds"] / runs,
    }
    every = _trees.ceil_div(experiment.steps, experiment.evaluations)
    ends = (history["step"] % every == 0) | (history["step"] == experiment.steps)
    return {name: column[ends] for name, column in columns.items()}
