"""The loop of every experiment: runs of one method, scored as they go."""

from __future__ import annotations

import dataclasses
import functools
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import _check, _trees
from dbojax._tracing import fingerprint
from dbojax.base import State, Tree
from dbojax.bench._method import Setting
from dbojax.bench._outcomes import Curve
from dbojax.bench.engine import programs, scoring, stacking, unfinished, workers
from dbojax.bench.engine.programs import Program, Run, Traced
from dbojax.bench.experiment import Experiment
from dbojax.bench.registry import components
from dbojax.bench.registry.entries import STEPS, Entry, entries_of
from dbojax.bench.registry.problems import Problems
from dbojax.runner import batches as batching
from dbojax.runner.loop import take_step
from dbojax.tasks import Task

# Bytes of a chunk's batches up to which a program of their own draws them. All methods
# share that one; with small batches, a sampler is a third of the compilation.
_AHEAD = 2**23


class _Parts(NamedTuple):
    """The traced functions of a run."""

    init: Traced
    step: Traced
    solution: Traced
    draw: Traced
    score: Traced


class _Inputs(NamedTuple):
    """All that the steps of a run read."""

    init: Callable
    step: Callable
    solution: Callable
    draw: Callable | None  # None if the batches are drawn ahead
    sizes: np.ndarray
    key: jax.Array
    start: tuple[Tree, Tree]


class _Calls(NamedTuple):
    """The programs of a batch of runs."""

    start: stacking.Call
    draw: stacking.Call | None
    chunk: stacking.Call
    score: stacking.Call


class Trainer:
    """Runs the methods of one experiment, from any number of threads.

    A method is traced once, and a seed's sampler and scores are. Step sizes and data
    are arguments. So all tries and seeds of a method, and its control, share one
    executable if their shapes agree, and all methods share that of the scores.
    """

    def __init__(self, experiment: Experiment, problems: Problems | None = None):
        self.entries = entries_of(experiment)
        self.problems = problems or Problems(experiment)
        n, self.layout = self.problems.nodes, self.problems.layout
        self.mesh = self.layout.mesh
        self.experiment = dataclasses.replace(experiment, nodes=n)
        self.mix = components.mixer(experiment.graph, n)
        size = len(self.mix.neighbours)
        _check.that(size == n, f"`graph` has {size} nodes, and the task {n}.")
        self._every = _trees.ceil_div(experiment.steps, experiment.evaluations)
        self._draws, self._chunk = _draws_of(self._every), _chunk_of(self._every)
        # A program may hold the data of its seed, so only the first ones stay for good.
        self._programs = weakref.WeakValueDictionary[Any, Program]()
        self._first: dict[Any, Program] = {}
        self._rows: list[int] = []  # of x and y in the first method's solution
        self._untrained: dict[int, dict[str, Any]] = {}
        self._fitting: dict[str, int] = {}  # runs of a method that fit into memory

    def program(self, entry: Entry, run: Run) -> Program:
        """Return a method's functions, which seeds with equal objectives share."""
        keywords = {k: v for k, v in run.values.items() if k not in STEPS}
        # Without an upper step size of zero, only the objectives can freeze x.
        blind = entry.control and "upper_step" not in entry.method.tuned
        kind = entry.method, entry.compression, blind, len(run.sizes), repr(keywords)

        def make(task: Task) -> Program:
            e, arrays = self.experiment, (task.x0, task.y0, task.batch)
            key = *kind, task.problem, *map(np.shape, jax.tree.leaves(arrays))
            if known := self._programs.get(key):
                return known
            setting = functools.partial(
                Setting,
                problem=programs.without_x(task.problem) if blind else task.problem,
                nodes=e.nodes,
                steps=e.steps,
                mix=self.mix,
                compressor=entry.compressor,
                gamma=e.gamma or entry.consensus_step(optax.tree.size(task.y0)),
                shapes=jax.eval_shape(lambda tree: tree, arrays),
                capacities=np.resize(e.capacities, e.nodes),
                labels=self.problems.instance(run.seed).labels,
                mesh=self.mesh,
                schedule=e.schedule,
                clip=self.problems.family.clip,
                inner=task.inner,
            )
            program = Program(entry.method, setting, keywords, len(run.sizes))
            self._programs[key] = program
            self._first.setdefault(kind, program)
            return program

        return self.problems.derived(run.seed, (self, *kind), make)

    def batches(self, entry: Entry, seed: int) -> Any:
        """Return a method's batch, or its sampler."""
        task = self.problems.instance(seed).task
        return entry.method.batches(task, self.experiment.batch_size)

    def parts(self, entry: Entry, run: Run) -> _Parts:
        """Return the traced functions of a run."""
        e = self.experiment

        def sampler(_: Task) -> Traced:
            return programs.drawing(self.batches(entry, run.seed), e.steps, self.mesh)

        with workers.PYTHON:
            kind = "draw", entry.method.indexed, e.batch_size, e.steps
            draw = self.problems.derived(run.seed, kind, sampler)
            start = self._start(run.seed)[0]
            method = self.program(entry, run).traced(run.sizes, start, draw.results)
            solution = method[-1].results
            score = self.problems.scorer(run.seed).traced(solution)
            self._rows = self._rows or [
                max((a.shape[0] for a in jax.tree.leaves(v)), default=1)
                for v in solution
            ]
        return _Parts(*method, draw, score)

    def _start(self, seed: int) -> tuple[tuple[Tree, Tree], str]:
        """Return a seed's x and y on the devices, and their digest."""

        def placed(task: Task) -> Any:
            start = _trees.arrays((task.x0, task.y0), "start")
            everywhere = self.mesh and jax.NamedSharding(self.mesh, jax.P())
            return batching.placed(start, everywhere), fingerprint.digest(start)

        return self.problems.derived(seed, "start", placed)

    def untrained(self, seed: int) -> dict[str, Any]:
        """Return the scores of a seed's start, by the program of the first method."""
        if seed not in self._untrained:
            scorer = self.problems.scorer(seed)
            self._untrained[seed] = scorer.untrained(self._rows or (1, 1))
        return self._untrained[seed]

    def identity(self, entry: Entry, run: Run) -> list[str | None] | None:
        """Return digests of the traced start, step and scores, and of all their data.

        They change with any code or option that changes a run, but for its length and
        its step sizes. None: the run calls Python functions, which may have changed.
        """
        digests = [part.digest for part in self.parts(entry, run)]
        return [*digests, self._start(run.seed)[1]] if all(digests) else None

    def _calls(self, entry: Entry, runs: Sequence[Run]) -> _Calls:
        """Return the programs of a batch with their inputs; this compiles `start`."""
        inputs, samplers, scores, equal = [], [], [], {}
        keys = {run.seed: jax.random.key(run.seed) for run in runs}
        batch = self.parts(entry, runs[0]).draw.results
        size = len(runs) * self._every * _trees.nbytes(batch)
        ahead = self.experiment.batch_size and size <= _AHEAD and not self.mesh
        for run in runs:
            # Seeds with equal data read one copy.
            parts = (equal.setdefault(p.digest or p, p) for p in self.parts(entry, run))
            init, step, solution, draw, score = (part.call for part in parts)
            key, start = keys[run.seed], self._start(run.seed)[0]
            functions = init, step, solution, None if ahead else draw
            inputs.append(_Inputs(*functions, run.sizes, key, start))
            samplers.append((draw, key))
            scores.append(score)

        def stack(rows: list[Tree]) -> stacking.Stack:
            return stacking.Stack(rows, spread=self.mesh is None)

        steps, scorers, span = stack(inputs), stack(scores), (np.int32(0), np.int32(0))
        start = steps.call(_start)
        draw = stack(samplers).call(self._draws, *span) if ahead else None
        given = start.results(), draw.results() if draw else ()
        chunk = steps.call(self._chunk, *given, *span, carried=True)
        solution = steps.shapes(self.parts(entry, runs[0]).solution.results)
        return _Calls(start, draw, chunk, scorers.call(scoring.scores_of, solution))

    def compile(self, entry: Entry, *runs: Run) -> jax.stages.Compiled:
        """Compile a batch without running it; return the program of its steps."""
        return self.executables(entry, *runs)[0]

    def executables(self, entry: Entry, *runs: Run) -> list[jax.stages.Compiled]:
        """Return the compiled steps and scores of a batch."""
        calls = self._calls(entry, runs)
        return [calls.chunk.compiled(), calls.score.compiled()]

    def prepare(self, entry: Entry, runs: Sequence[Run]) -> None:
        """Compile a batch, unless it is too large."""
        self._if_it_fits(entry, runs, lambda: self.compile(entry, *runs))

    def _if_it_fits(self, entry: Entry, runs: Sequence[Run], f: Callable) -> Any:
        """Return ``f()``, or None if several runs are too many for the memory."""
        if len(runs) > self._fitting.get(entry.name, len(runs)):
            return None
        try:
            return f()
        except (jax.errors.JaxRuntimeError, MemoryError) as error:
            if len(runs) == 1 or not _lacks_memory(error):
                raise
        self._fitting[entry.name] = _trees.ceil_div(len(runs), 2)
        return None

    def lower(
        self, entry: Entry, run: Run, platforms: Sequence[str], width: int = 1
    ) -> list[jax.stages.Lowered]:
        """Return all programs of a batch of seeds, for other platforms."""
        runs = [run._replace(seed=run.seed + i) for i in range(width)]
        return [call.lowered(platforms) for call in self._calls(entry, runs) if call]

    def train(
        self,
        entry: Entry,
        runs: Sequence[Run],
        advance: Callable[[int], Any],
        place: Callable[[Sequence[Run]], Path | None] = lambda runs: None,
    ) -> list[Curve]:
        """Advance runs with equal programs together, until all have ended or diverged.

        ``advance`` is told every few seconds how many steps all runs have added. A long
        batch resumes from the directory that ``place`` gives it. A batch that does not
        fit into memory is halved.
        """
        whole = functools.partial(self._train, entry, runs, advance, place(runs))
        if curves := self._if_it_fits(entry, runs, whole):
            return curves
        half = _trees.ceil_div(len(runs), 2)
        halves = runs[:half], runs[half:]
        return [
            curve
            for each in halves
            for curve in self.train(entry, each, advance, place)
        ]

    def _train(
        self,
        entry: Entry,
        runs: Sequence[Run],
        advance: Callable[[int], Any],
        directory: Path | None,
    ) -> list[Curve]:
        calls = self._calls(entry, runs)
        start, draw, chunk, score = (
            call.bound() if call else _nothing for call in calls
        )
        stack = calls.chunk.stack
        costs = self.parts(entry, runs[0]).step.results[1]
        state, length = jax.block_until_ready(start()), self.experiment.steps
        saves, size = unfinished.Checkpoints(directory), unfinished.FIRST_SLICE
        notes = [[] for _ in runs], 0.0, np.zeros((len(runs), 2))
        first, state, (rows, seconds, extra) = saves.restore(state, notes)
        while first < length and not all(map(_has_diverged, rows)):
            scored_at = min(first - first % self._every + self._every, length)
            last, begin = min(first + size, scored_at), time.perf_counter()
            span = np.int32(first), np.int32(last)
            state, (solution, more) = chunk(state, draw(*span), *span)
            extra = extra + np.sum(stack.rows(more), 1, float)  # waits for the device
            took = time.perf_counter() - begin
            seconds += took / len(runs)
            if last == scored_at:
                scored = stack.rows(score(stack.beside(solution)))
                for own, sent, row in zip(rows, extra, scored, strict=True):
                    if not _has_diverged(own):
                        spent = _spent(costs, last, sent, entry, self.experiment.nodes)
                        own.append(spent | {"seconds": seconds} | row)
            saves.save_if_due(last, state, (rows, seconds, extra))
            advance(len(runs) * (last - first))
            first, size = last, unfinished.next_slice(last - first, took)
        saves.remove()
        return [
            {name: [np.asarray(row[name]).tolist() for row in own] for name in own[0]}
            for own in rows
        ]


def _start(inputs: _Inputs) -> State:
    return inputs.init(inputs.sizes, *inputs.start)


def _nothing(*_: Any) -> Tree:
    return ()


@functools.cache
def _draws_of(longest: int) -> Callable:
    """Return the function that stacks the batches of a chunk."""

    def draws(inputs: tuple[Callable, jax.Array], first: Any, last: Any) -> Tree:
        sampler, key = inputs
        steps = jnp.minimum(first + np.arange(longest, dtype=np.int32), last - 1)
        return jax.lax.map(functools.partial(sampler, jax.random.split(key)[1]), steps)

    return draws


@functools.cache
def _chunk_of(longest: int) -> Callable:
    """Return the loop over any steps of a run, but not more than ``longest``."""

    def chunk(inputs: _Inputs, state: State, drawn: Tree, first: Any, last: Any) -> Any:
        step = functools.partial(inputs.step, inputs.sizes)

        def body(t: jax.Array, carry: tuple[State, jax.Array]) -> Any:
            state, extra = carry
            batch = jax.tree.map(lambda rows: rows[t - first], drawn)
            state, costs = take_step(step, inputs.draw, t, inputs.key, state, batch)
            if "extra_bytes" in costs:
                extra = extra.at[t - first].set(costs["extra_bytes"])
            return state, extra

        extra = jnp.zeros((longest, 2))
        state, extra = jax.lax.fori_loop(first, last, body, (state, extra))
        return state, (inputs.solution(state), extra)

    return chunk


def _lacks_memory(error: Exception) -> bool:
    words = "RESOURCE_EXHAUSTED", "Out of memory"
    return isinstance(error, MemoryError) or any(each in str(error) for each in words)


def _has_diverged(scores: Sequence[Mapping[str, Any]]) -> bool:
    return bool(scores) and not np.isfinite(scores[-1]["validation_loss"])


def _spent(
    costs: Mapping[str, Any], steps: int, extra: np.ndarray, entry: Entry, n: int
) -> dict[str, float]:
    """Return the costs of a run after so many steps."""
    traffic, calls = costs["traffic"] * steps, costs["calls"] * steps
    sent = traffic.message
    if entry.method.network == "clients":  # the mean client, not the largest one
        sent = sent / (sent + traffic.down) * traffic.total / n
    return {
        "step": steps,
        "megabytes": (sent + extra[0]) / 1e6,
        "total_megabytes": (traffic.total + extra[1]) / 1e6,
        "rounds": traffic.rounds,
        **{
            name: getattr(calls, name) for name in ("gradients", "products", "tangents")
        },
    }
