"""Golden values of the systems on the toys of their specifications.

Short runs here; floors of long ones with `pytest -m slow`. Full batches.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from benchmarks.own_channel import naive_compressed
from tests.helpers import toys

A, C, R = dbo.algorithms, dbo.channels, dbo.compressors
TOY = dbo.tasks.quadratic()


def mix(hops=1):
    ring = dbo.topology.ring(10, hops)
    return dbo.mixing.mixer(dbo.topology.metropolis(ring))


def top(percent, gamma, hops=1):
    return C.choco(mix(hops), R.top_k(percent * 60 // 100), gamma)


def naive(percent, gamma):
    """Error feedback without public copies, the ablation C2DFB(nc)."""
    return naive_compressed(mix(), R.top_k(percent * 60 // 100), gamma)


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


slow = pytest.mark.slow


def test_long_runs_of_soba():
    wanted = [1.40790578e-5, 1.26212637e-4]
    np.testing.assert_allclose(floors("soba")[:2], wanted, rtol=1e-6)


@slow
@pytest.mark.parametrize("name", [*ROWS][1:])
def test_only_error_feedback_follows_soba_on_unlike_workers(name):
    """The noise of compression vanishes with what is compressed."""
    like, *unlike = floors(name) / floors("soba")
    assert like < 2
    assert max(unlike) < 2 if name.startswith("ef_") else min(unlike) > 50


@slow
def test_multi_step_compression_lowers_the_floor():
    assert (floors("cm_soba, multi-step")[1:] < floors("cm_soba")[1:] / 2).all()


# (lower channel, rounds, lambda): steps, norm at the end
FLOORS = {
    "dense, lambda 1": (lambda: C.exact(mix(), 0.6), 10, 1.0, 1000, 4.86e-1),
    "dense, lambda 10": (lambda: C.exact(mix(), 0.6), 10, 10.0, 1000, 6.66e-2),
    "dense, lambda 100": (lambda: C.exact(mix(), 0.6), 10, 100.0, 1200, 6.96e-3),
    "top 30%, lambda 10": (lambda: top(30, 0.3), 10, 10.0, 1000, 6.66e-2),
    "1 round": (lambda: top(30, 0.3), 1, 100.0, 1500, 6.98e-3),
    "3 rounds": (lambda: top(30, 0.3), 3, 100.0, 1200, 6.96e-3),
    "20 rounds": (lambda: top(30, 0.3), 20, 100.0, 1200, 6.96e-3),
    "2-hop ring": (lambda: top(30, 0.3, hops=2), 10, 10.0, 600, 6.99e-2),
}


@slow
@pytest.mark.parametrize("case", FLOORS)
def test_compression_and_rounds_leave_the_floor_of_c2dfb(case):
    make, rounds, penalty, steps, floor = FLOORS[case]
    method = c2dfb(make(), rounds, penalty, hops=2 if "hop" in case else 1)
    assert norms(method, steps)[0][-1] == pytest.approx(floor, rel=0.03)


@pytest.fixture
def toy32():
    """For the longest runs: on a CPU, top-k of float64 needs a sort."""
    with jax.enable_x64(False):
        yield dbo.tasks.quadratic()


@slow
@pytest.mark.parametrize(("rounds", "stalled"), [(10, 1.46), (50, 0.95), (200, 0.20)])
def test_forgetting_the_memories_stalls(rounds, stalled, toy32):
    """Trackers that start from zero in each step forget how the nodes differ."""
    move = dbo.strategies.gradient_tracking
    lower = move(top(30, 0.3), optax.sgd(0.05))
    method = A.compose(
        TOY.problem,
        dbo.oracles.penalty(TOY.problem, 10.0),
        A.Phase(x=move(C.exact(mix(), 0.6), optax.sgd(0.05))),
        A.Phase(y=lower, z=lower, times=rounds, restart=True),
    )
    assert norms(method, 300, toy32)[0][-1] == pytest.approx(stalled, rel=0.25)


@slow
@pytest.mark.parametrize(
    ("percent", "gamma", "step"), [(30, 0.1, 0.02), (30, 0.3, 0.01), (10, 0.1, 0.01)]
)
def test_naive_compression_stays_away(percent, gamma, step, toy32):
    found, _ = norms(c2dfb(naive(percent, gamma), lower_step=step), 1000, toy32)
    assert found[-200:].mean() > 0.3
    found, _ = norms(c2dfb(top(percent, gamma), lower_step=step), 1000, toy32)
    assert found[-1] == pytest.approx(6.66e-2, rel=0.03)


TRAFFIC = {None: (0.6, 784), 50: (0.4, 803), 30: (0.3, 532), 20: (0.3, 373)}


@slow
@pytest.mark.parametrize("percent", TRAFFIC)
def test_traffic_of_c2dfb_to_the_target(percent):
    """kB per edge until the norm is below 0.1, at 4 bytes per value or index."""
    gamma, kilobytes = TRAFFIC[percent]
    lower = C.exact(mix(), gamma) if percent is None else top(percent, gamma)
    found, _ = norms(c2dfb(lower, 3, 100.0), 400)
    kept = 4 * 60 if percent is None else 8 * (percent * 60 // 100)
    steps = int(np.argmax(found < 0.1)) + 1
    sent = steps * (2 * 20 * 4 + 4 * 3 * kept) / 1e3
    assert sent == pytest.approx(kilobytes, rel=0.05)


# Name: settings, steps, floor. Restarted trackers and constant steps cause them.
MA_DSBO = {
    "10 linear steps": ({"lower_step": 0.05}, 0.632),
    "50 linear steps": ({"lower_step": 0.01, "linear_steps": 50}, 0.165),
    "tracked": ({"lower_step": 0.05, "track_lower": True}, 0.476),
    "carried": (
        {"lower_step": 0.05, "track_lower": True, "carry_linear": True},
        0.110,
    ),
}


@slow
@pytest.mark.parametrize("case", MA_DSBO)
def test_ma_dsbo_stops_at_a_floor(case):
    settings, floor = MA_DSBO[case]
    steps = {"upper_step": 0.05, "linear_step": 0.05}
    method = A.ma_dsbo(TOY.problem, channel=C.exact(mix()), **steps, **settings)
    assert norms(method, 1500)[0][-1] == pytest.approx(floor, rel=0.03)


@slow
@pytest.mark.parametrize(("terms", "wrong"), [(10, 4.18), (200, 5.85)])
def test_mdbo_is_right_only_where_curvatures_are_equal(terms, wrong):
    equal = dbo.tasks.quadratic(equal=True)
    ends = []
    for toy in (TOY, equal):
        method = A.mdbo(
            toy.problem,
            channel=C.exact(mix(), 0.1),
            tracker_channel=C.exact(mix()),
            upper_step=0.05,
            lower_step=0.1,
            smoothness=float(np.linalg.eigvalsh(toy.batch.lower[0]).max()),
            terms=terms,
        )
        ends.append(norms(method, 3000, toy)[0][-1])
    assert ends[0] == pytest.approx(wrong, rel=0.03)
    assert ends[1] < 1e-8 if terms == 200 else ends[1] == pytest.approx(0.0139, rel=0.1)
