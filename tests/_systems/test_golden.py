"""Golden values of the systems on the toys of their specifications."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from tests.helpers import toys

A, C, R = dbo.algorithms, dbo.channels, dbo.compressors
TOY = dbo.tasks.quadratic()


def mix(hops=1):
    ring = dbo.topology.ring(10, hops)
    return dbo.mixing.mixer(dbo.topology.metropolis(ring))


def top(percent, gamma, hops=1):
    return C.choco(mix(hops), R.top_k(percent * 60 // 100), gamma)


def c2dfb(lower, rounds=10, penalty=10.0, lower_step=0.05, hops=1):
    return A.c2dfb(
        TOY.problem,
        channel=C.exact(mix(hops), 0.6),
        lower_channel=lower,
        penalty=penalty,
        inner_steps=rounds,
        upper_step=0.05,
        lower_step=lower_step,
    )


def norms(method, steps, toy=TOY):
    """True norms after each step, and the end."""
    options = toys.THOROUGH if steps >= 300 else None
    state, found = toys.hypergradient_norms(method, toy, steps, options=options)
    return found, state


GOLDEN = {
    "dense": (lambda: C.exact(mix(), 0.6), [2.416663993, 2.310364824, 1.108514100]),
    "top 30%": (lambda: top(30, 0.3), [2.416663993, 2.305856386, 1.162493233]),
}


@pytest.mark.parametrize("case", GOLDEN)
def test_short_runs_of_c2dfb(case):
    """After 1, 10 and 50 steps; trackers keep the mean of what they track."""
    make, wanted = GOLDEN[case]
    found, state = norms(c2dfb(make(), rounds=3), 50)
    np.testing.assert_allclose(found[[0, 9, 49]], wanted, rtol=1e-6)
    for memory in state.strategies.values():
        tracked, mean = memory.tracker.mean(0), memory.direction.mean(0)
        np.testing.assert_allclose(tracked, mean, atol=1e-12)


def test_a_long_lower_step_diverges():
    _, state = norms(c2dfb(C.exact(mix(), 0.6), lower_step=0.15), 13)
    assert float(jnp.abs(state.y).max()) > 1e8


SIZES = {"upper_step": 0.005, "lower_step": 0.02, "clip": 50.0}
RANDOM = R.random_k(2)
ROWS = {
    "soba": (A.soba, C.server()),
    "c_soba": (A.c_soba, C.server(RANDOM)),
    "cm_soba": (A.cm_soba, C.server(RANDOM)),
    "cm_soba, multi-step": (A.cm_soba, C.server(R.multi_step(RANDOM, 10))),
    "ef_soba": (A.ef_soba, C.diana(RANDOM)),
    "ef_soba, new memory": (A.ef_soba, C.diana(RANDOM, gain=None)),
    "ef_soba, multi-step": (A.ef_soba, C.diana(R.multi_step(RANDOM, 5))),
}
# Like workers, then unlike ones.
PROBLEMS = [(0.0, 0), (1.0, 0), (1.0, 1), (1.0, 2)]


@functools.cache
def floors(name):
    """Mean norm of the last 200 of 6000 iterates on each problem, in one program."""
    make, channel = ROWS[name]
    tasks = [dbo.tasks.worker_quadratic(heterogeneity=h, seed=s) for h, s in PROBLEMS]
    method = make(tasks[0].problem, channel=channel, **SIZES)
    batches = jax.tree.map(lambda *leaves: np.stack(leaves), *(t.batch for t in tasks))

    def run(batch, key):
        a, b, c = (leaf.mean(0) for leaf in batch.lower)
        slope, shift = jnp.linalg.solve(a, b), jnp.linalg.solve(a, c)

        def step(state, key):
            state, _ = method.step(key, state, batch)
            x = state.x[0]
            miss = slope @ x + shift - batch.upper.mean(0)
            return state, jnp.linalg.norm(0.1 * x + slope.T @ miss)

        start, keys = toys.start(tasks[0], method), jax.random.split(key, 6000)
        return jax.lax.scan(step, start, keys)[1][-200:].mean()

    every = jax.jit(jax.vmap(run), compiler_options=toys.THOROUGH)
    keys = jnp.stack([jax.random.key(seed) for _, seed in PROBLEMS])
    return np.asarray(every(batches, keys))


def test_long_runs_of_soba():
    wanted = [1.40790578e-5, 1.26212637e-4]
    np.testing.assert_allclose(floors("soba")[:2], wanted, rtol=1e-6)
