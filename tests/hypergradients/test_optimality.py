"""`optimality` against closed forms."""

import contextlib
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from tests.helpers import toys

A, C, M = dbo.algorithms, dbo.channels, dbo.mixing


class Bowl(NamedTuple):
    """Data of h(x) = 1 + (x - target)' hessian (x - target) / 2."""

    hessian: np.ndarray
    target: np.ndarray


def upper(x, y, bowl):
    error = y - bowl.target
    return 1 + 0.5 * error @ (bowl.hessian @ error)


BOWLS = dbo.Problem(upper, lambda x, y, bowl: jnp.sum((y - x) ** 2))
# Traced once for each problem. The test of a flat lower level calls it without `jit`.
optimality = jax.jit(dbo.optimality, static_argnums=0)


@pytest.mark.parametrize("condition", [1, 10, 100, 1000])
def test_the_gain_is_the_excess_over_the_optimum(condition):
    """Also where the slope along one step would promise little."""
    rng, d = np.random.default_rng(condition), 8
    axes, _ = np.linalg.qr(rng.normal(size=(d, d)))
    hessian = axes * np.geomspace(1, 1 / condition, d) @ axes.T
    target = rng.normal(size=d)
    data = Bowl(*(np.stack([leaf, leaf]) for leaf in (hessian, target)))
    for distance in (1.0, 0.1, 0.0):
        x = target + distance * rng.normal(size=d)
        found = optimality(BOWLS, x, jnp.zeros(d), data)
        excess = 0.5 * (x - target) @ hessian @ (x - target)
        assert found.ok
        np.testing.assert_allclose(found.loss, 1 + excess, rtol=1e-6)
        assert 0.9 * excess - 1e-6 < found.gain < excess + 1e-6


def test_a_lower_level_without_a_strict_minimum_is_told():
    flat = dbo.Problem(upper, lambda x, y, bowl: (y[0] - x[0]) ** 2)
    data = Bowl(np.eye(3)[None], np.ones((1, 3)))
    assert not dbo.optimality(flat, jnp.zeros(3), jnp.zeros(3), data).ok


RING, FULL = M.mixer(toys.graphs()["ring"]), M.mixer(toys.graphs()["complete"])
TOP = dbo.compressors.top_k(2)


def built(name, channel, task="nodes", **settings):
    return lambda problem, **steps: getattr(A, name)(
        problem, channel=channel, **settings, **steps
    ), task


def partial_models(share):
    """RAFBO whose clients hold this share of the model, but for one."""

    def build(problem, **steps):
        task = TASKS["workers"]
        layout = dbo.federated.coordinates(task.x0, task.y0)
        clients = dbo.federated.fleet(layout, [1.0] + [share] * (task.n - 1))
        channel = dbo.federated.channel(clients)
        return dbo.federated.rafbo(problem, channel=channel, extracted=False, **steps)

    return build, "workers"


TASKS = {
    "nodes": toys.task(),
    "equal nodes": toys.task(equal=True),
    "workers": dbo.tasks.worker_quadratic(n=toys.N, d=4),
}
# Method, step sizes, number of steps, and whether it ends away from the solution.
ENDS = {
    "diffusion": (built("d_soba", C.exact(RING)), 0.1, 3000, True),
    "the same, equal data": (
        built("d_soba", C.exact(FULL), "equal nodes"),
        *(0.1, 3000, False),
    ),
    "exact diffusion": (built("sparkle", C.exact(RING)), 0.05, 6000, False),
    "local inverses": (built("dsbo", C.exact(RING), terms=60), 0.05, 3000, True),
    "top-k": (built("soba", C.server(TOP), "workers"), 0.02, 3000, True),
    "top-k with ef21": (built("soba", C.ef21(TOP), "workers"), 0.02, 6000, False),
    "a short z": (built("soba", C.server(), "workers", clip=0.1), 0.05, 3000, True),
    "a small penalty": (
        built("c2dfb", C.exact(FULL), "workers", penalty=1.0),
        *(0.02, 3000, True),
    ),
    "half models": (partial_models(0.5), 0.02, 3000, True),
    "whole models": (partial_models(1.0), 0.02, 6000, False),
    "too few steps": (built("soba", C.server(), "workers"), 2e-3, 99, True),
    "many steps": (built("soba", C.server(), "workers"), 0.05, 6000, False),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ENDS)
def test_methods_that_miss_the_solution_are_found_out(name):
    """Whatever the reason is. Where a method is right, the gain vanishes."""
    (build, which), size, steps, misses = ENDS[name]
    task = TASKS[which]
    method = build(task.problem, upper_step=size, lower_step=size)
    with pytest.warns(dbo.BiasWarning) if name == "top-k" else contextlib.nullcontext():
        state, _ = toys.hypergradient_norms(method, task, steps)
    x, y = dbo.node_mean((state.x, state.y))
    found = optimality(task.problem, x, y, task.batch)
    best = task.exact.value(task.exact.x_star)
    excess = float(task.exact.value(x) - best)
    assert found.ok
    assert (excess > 1e-3 * abs(best)) == misses
    rounding = 1e-6 * abs(best)
    assert 0.5 * excess - rounding < found.gain < excess + rounding
