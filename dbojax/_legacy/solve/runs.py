"""One run of the step size search or of the solver, as a jitted function."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from dbojax import channels, compressors, mixing, nodes
from dbojax._helpers import _trees
from dbojax._helpers._graphs import Csr
from dbojax._tracing import cache as programs
from dbojax.algorithms import adaptive
from dbojax.base import Calls, Channel, Compressor, Problem, Traffic, Tree, by_level
from dbojax.data.samplers import local
from dbojax.hypergradients.optimality import at_solution, mean

_ROWS = 50  # of a history
NEVER = 2 * _ROWS  # more rows than a run has


class Setting(NamedTuple):
    """Arguments of `algorithms.adaptive`."""

    upper_step: float
    lower_step: float = 1.0
    momentum: float = 0.9
    decay: float = 0.99


# Arguments of later runs. They suit an x that holds the weights of a network.
LATER = {"lower_step": 0.6, "momentum": 0.6, "decay": 0.95}


class Plan(NamedTuple):
    """Length of a run."""

    steps: int
    patience: int = NEVER  # rows without a smaller loss before the run is shortened
    accuracy: float = 0.1  # of y*(x) in the end


class _Run(NamedTuple):
    """State of a run between two rows of the history, for one seed."""

    state: Any  # of the method
    done: jax.Array  # steps so far
    steps: jax.Array  # length of the run
    best: jax.Array  # smallest loss so far, the mean over the seeds
    waited: jax.Array  # rows since the smallest loss
    log: dict[str, jax.Array]  # columns (_ROWS,)


class End(NamedTuple):
    """Result of a run, (seeds, ...)."""

    x: Tree
    y: Tree
    loss: jax.Array  # upper loss at x and y, on all data
    left: jax.Array  # length of the last Newton step towards y*(x), relative to y
    log: dict[str, jax.Array]
    every: jax.Array  # steps between two rows of the log
    steps: jax.Array
    passes: jax.Array  # gradients and Hessian-vector products, of one node
    costs: tuple[Traffic, Calls]  # of one step


def compiled(
    problem: Problem, channel: Channel, batch_size: int | None = None
) -> Callable[..., End]:
    """Return the jitted function of a run with several seeds.

    Its arguments are a `Setting`, a `Plan`, then keys, x and y with one row per seed,
    and the data.
    """
    run = functools.partial(_run, problem, channel, batch_size)
    axes = None, None, 0, 0, 0, None
    return programs.jit(jax.vmap(run, axes, axis_name="seeds"))


def _run(problem, channel, batch_size, setting, plan, key, x0, y0, data) -> End:
    """Run from one start with one seed."""
    upper_data, n = by_level(data)[0], len(jax.tree.leaves(data)[0])
    every = jnp.maximum(1, _trees.ceil_div(plan.steps, _ROWS))

    def step(steps, t, state):
        method = adaptive(problem, channel=channel, steps=steps, **setting._asdict())
        if state is None:
            return method.init(*nodes.replicate((x0, y0), n))
        step_key, batch_key = jax.random.split(jax.random.fold_in(key, t))
        batch = data
        if batch_size is not None:
            batch = nodes.vmap(local(batch_size))(nodes.keys(batch_key, data), data)
        return method.step(step_key, state, batch)

    def row(state):
        x, y = nodes.node_mean((state.x, state.y))
        loss = mean(problem.upper, upper_data, x, y)
        consensus = nodes.consensus_error(state.x)
        return {"upper": loss, "hyperobjective": loss, "consensus_x": consensus}

    def advance(run):
        done = jnp.minimum(run.done + every, run.steps)
        state = jax.lax.fori_loop(
            run.done, done, lambda t, state: step(run.steps, t, state)[0], run.state
        )
        now = row(state)
        log = jax.tree.map(lambda a, b: a.at[run.done // every].set(b), run.log, now)
        # A mean over the seeds, so that all of them stop at the same step.
        loss = jax.lax.pmean(now["upper"], "seeds")
        waited = jnp.where(loss < run.best - 1e-3 * abs(run.best), 0, run.waited + 1)
        # The step size must still decay to zero, which takes half of the steps.
        shorter = jnp.minimum(run.steps, 2 * done)
        steps = jnp.where(waited >= plan.patience, shorter, run.steps)
        return _Run(state, done, steps, jnp.minimum(run.best, loss), waited, log)

    def unfinished(run):
        diverged = (run.done > 0) & ~jnp.isfinite(run.best)
        return (run.done < run.steps) & ~diverged

    state, zero = step(plan.steps, 0, None), jnp.zeros((), int)
    costs = jax.eval_shape(step, plan.steps, zero, state)[1]
    log = jax.tree.map(lambda a: jnp.full(_ROWS, jnp.nan, a.dtype), row(state))
    begin = _Run(state, zero, zero + plan.steps, jnp.asarray(jnp.inf), zero, log)
    end = jax.lax.while_loop(unfinished, advance, begin)
    x, y = nodes.node_mean((end.state.x, end.state.y))
    y, loss, left, passes = at_solution(problem, data, x, y, plan.accuracy)
    passes += end.done * (costs.calls.gradients + costs.calls.products)
    costs = costs.traffic, costs.calls
    return End(x, y, loss, left, end.log, every, end.done, passes, costs)


def channel_of(weights: Csr | None, message: Compressor | None) -> Channel:
    """Return the channel of all variables."""
    if weights is None:
        if message is None:
            return channels.server()
        return (channels.ef21 if message.delta else channels.diana)(message)
    mix = mixing.mixer(weights)
    if message is None:
        return channels.exact(mix)
    message = message if message.delta else compressors.scaled(message)
    return channels.choco(mix, message, gamma=0.3)
