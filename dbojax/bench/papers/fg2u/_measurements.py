"""What no training run gives: the memory of estimators, and Gauss-Newton's errors."""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp

from dbojax import hypergradients, tasks
from dbojax.tasks import pde, unrolled

FG2U, REVERSE = "(FG)²U", "reverse mode"
NEWTON_STEPS = 20


def memory(width: int, directions: int, depths: Sequence[int]) -> dict[str, Any]:
    """Return the MiB of temporary buffers that each compiled estimator reserves."""
    task = tasks.token_weights(width)
    stream = jax.tree.map(lambda leaf: leaf[0], task.streams(0, 1, 24))
    forward = functools.partial(hypergradients.forward_gradient, directions=directions)
    estimators = {
        FG2U: functools.partial(forward, chunk=directions),
        f"{FG2U}, one direction at a time": functools.partial(forward, chunk=1),
        REVERSE: hypergradients.reverse,
        f"{REVERSE}, nested checkpoints": hypergradients.nested,
    }

    def reserved(estimator: Any, depth: int) -> float:
        hyper = estimator(task.problem, task.reader(0.01, depth))
        documents = jax.ShapeDtypeStruct((depth, stream.inner.shape[1]), jnp.int32)
        given = jax.random.key(0), task.x0, task.y0, hyper.init(task.x0, task.y0)
        lowered = jax.jit(hyper.estimate).lower(
            *given, stream._replace(inner=documents)
        )
        analysis: Any = lowered.compile().memory_analysis()
        return analysis.temp_size_in_bytes / 2**20

    rows = {
        k: [reserved(each, depth) for depth in depths] for k, each in estimators.items()
    }
    return {"depths": depths, "directions": directions, "rows": rows}


def gauss_newton(
    equation: str, lowest: float, highest: float, seeds: int
) -> list[float]:
    """Return the errors in percent of linearized least squares, from the seeds' starts.

    A step changes the coefficient e-fold at most.
    """
    make, starts = unrolled.EQUATIONS[equation]
    with jax.enable_x64(True):
        task = pde.pde_coefficient(make())

        def misfit(x: jax.Array) -> jax.Array:
            return pde.observe(task.solver(None, x, task.y0, task.batch)) - task.batch

        def step(_: int, x: jax.Array) -> jax.Array:
            residuals, derivatives = jax.jvp(misfit, (x,), (jnp.ones_like(x),))
            change = -jnp.vdot(derivatives, residuals) / jnp.sum(derivatives**2)
            return jnp.clip(x * jnp.exp(jnp.clip(change / x, -1, 1)), lowest, highest)

        solve = jax.jit(lambda x: jax.lax.fori_loop(0, NEWTON_STEPS, step, x))
        ends = (solve(starts[seed % len(starts)]) for seed in range(seeds))
        return [100 * abs(float(end) / task.nu - 1) for end in ends]
