"""The rows of the comparison, and their tuning.

Finished runs are kept in `results/below_one_bit`; delete it after a change of the code.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from benchmarks.below_one_bit import tasks
from benchmarks.common.kept import kept_in
from benchmarks.common.rates import climbed
from dbojax import compressors

STEPS, BATCH, MOMENTA = 540, 32, (0.0, 0.9)


class Row(NamedTuple):
    """What a method sends, and after how many steps."""

    compressor: dbo.Compressor | str | None  # "blockwise" is the method's default
    local_steps: int | None = None


def top(fraction: float) -> Row:
    return Row(compressors.composed(compressors.top_k(fraction), compressors.sign()))


DENSE, DEFAULT, RECIPE, FROZEN = "dense", "`blockwise`", "top 4 %, signs", "x frozen"
SPARSE = {RECIPE: top(0.04), "top 1 %, signs": top(0.01)}
LOCAL = {f"`blockwise`, {k} local steps": Row("blockwise", k) for k in (6, 18)}
ROWS = {DENSE: Row(None), DEFAULT: Row("blockwise"), **SPARSE, **LOCAL}
# With a network as y, these repeat the rows with Adam in place of the rule of x.
OWN_STEP = {f"{name}, Adam for x": name for name in ROWS}
RATE_OF_X = 80 / STEPS


def variant(task: str, name: str) -> str:
    """Return the form of a row that the manual recommends."""
    return f"{name}, Adam for x" if task == tasks.AS_Y else name


def _row(name: str) -> Row:
    return ROWS[DENSE if name == FROZEN else OWN_STEP.get(name, name)]


def method(task: str, name: str, rate: Any, b1: Any) -> dbo.Algorithm:
    """Return a method whose network moves by Adam, or without a rate by default."""
    problem = tasks.PROBLEMS[task]
    compressor, local_steps = _row(name)

    def schedule(t: jax.Array, rate: Any = rate) -> jax.Array:
        return rate * jnp.minimum((t + 1) / (0.05 * STEPS), 1 - t / STEPS)

    adam = None if rate is None else optax.adam(schedule, b1)
    if task != tasks.ONE_LEVEL:
        steps = {"lower_step" if task == tasks.AS_Y else "upper_step": adam}
        if name in OWN_STEP:
            steps["upper_step"] = optax.adam(lambda t: schedule(t, RATE_OF_X))
        return dbo.algorithms.ef_soba_plus(
            problem,
            STEPS // (local_steps or 1),
            compressor=compressor,
            local_steps=local_steps,
            bounds=(0, 0) if name == FROZEN else None,
            **steps,
        )
    c = compressors.blockwise() if compressor == "blockwise" else compressor
    channel = dbo.channels.ef14(c, c) if c else dbo.channels.server()
    if not local_steps:
        chain = optax.chain(dbo.communicate(channel, nodes=tasks.SITES), adam)
        return dbo.algorithms.single_level(problem, chain)
    fixed, oracle = dbo.strategies.fixed(), dbo.oracles.soba(problem)
    phase = dbo.algorithms.Phase(fixed, dbo.strategies.allreduce(channel, adam), fixed)
    return dbo.algorithms.compose(problem, oracle, phase, local_steps=local_steps)


@functools.lru_cache(maxsize=1)
def _program(task: str, name: str) -> Callable:
    """Return a whole run, whose one trace serves all seeds, rates and momenta."""
    local_steps = _row(name).local_steps
    count = STEPS // (local_steps or 1)

    @jax.jit
    def train(key: jax.Array, x: dict, y: dict, data: Any, *setting: Any) -> tuple:
        own = method(task, name, *setting)
        sampler = dbo.data.samplers.minibatches(data, BATCH)
        if local_steps:
            sampler = dbo.data.samplers.fresh_rounds(sampler, local_steps)
        of_data, of_steps = jax.random.split(key)

        def step(state: Any, t: jax.Array) -> tuple:
            batch = sampler(of_data, t)
            state, metrics = own.step(jax.random.fold_in(of_steps, t), state, batch)
            return state, optax.tree.get(metrics, "traffic").total / 1e6

        state = own.init(*dbo.replicate((x, y), tasks.SITES))
        state, megabytes = jax.lax.scan(step, state, jnp.arange(count))
        return dbo.node_mean(own.solution(state)), megabytes.sum()

    return train


@kept_in("results/below_one_bit")
def run(task: str, name: str, seed: int, rate: float | None, b1: float | None) -> dict:
    """Return the scores at the end of a run, and its megabytes."""
    given = jax.random.key(seed), *tasks.drawn(task, seed), rate, b1
    solution, megabytes = _program(task, name)(*given)
    found = tasks.scores(*solution) | {"MB": float(megabytes)}
    print(task, name, seed, rate, b1, f"{found['validation loss']:.3f}", flush=True)
    return found


def tuned(task: str, name: str) -> list[tuple]:
    """Return the setting of least validation loss, and the best for each other b1."""
    if name in OWN_STEP and OWN_STEP[name] != DENSE:
        return tuned(task, OWN_STEP[name])
    losses: dict[tuple, float] = {}

    def loss(setting: tuple, seed: int) -> float:
        return np.nan_to_num(
            run(task, name, seed, *setting)["validation loss"], nan=1e9
        )

    def score(rate: float | None, b1: float | None) -> float:
        return -losses.setdefault((rate, b1), loss((rate, b1), 0))

    found = [(climbed(functools.partial(score, b1=b1), 0.01), b1) for b1 in MOMENTA]
    if task == tasks.AS_X:
        found.append((None, None))
    best = max(found, key=lambda setting: score(*setting))
    if task == tasks.AS_X:  # whose best rate on one seed may diverge on others
        finalists = sorted(losses, key=losses.__getitem__)[:2]
        best = min(finalists, key=lambda own: sum(loss(own, s) for s in range(4)))
    return [best, *(setting for setting in found if setting[1] != best[1])]
