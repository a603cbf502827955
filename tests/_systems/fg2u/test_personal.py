"""`personal` with its own solver, against closed forms in NumPy."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.algorithms import personal

RNG, KEY, SERVER = np.random.default_rng(0), jax.random.key(0), dbo.channels.server()
SIZES = np.array([3, 9, 4, 0, 12, 5, 7, 6])
UPPER, LOWER = (
    [RNG.normal(size=(m, 3)) + i / 8 for i, m in enumerate(SIZES)] for _ in range(2)
)
DATA, ZEROS = dbo.shards(UPPER, LOWER, by_size=True), np.zeros((8, 2))


def upper(x, y, batch):
    return batch.mean((batch.data[:, :2] @ y - batch.data[:, 2]) ** 2 / 2)


PROBLEM = dbo.Problem(upper, lambda x, y, b: upper(x, y, b) + jnp.sum((y - x) ** 2) / 2)


def exact(x, i):
    """Return a site's y and hypergradient; its weight enters only the upper level."""
    f, g = (t[i].T @ t[i] / max(SIZES[i], 1) for t in (UPPER, LOWER))
    inverse = np.linalg.inv(g[:2, :2] + np.eye(2))
    y = inverse @ (g[:2, 2] + x)
    return y, SIZES[i] / SIZES.mean() * inverse @ (f[:2, :2] @ y - f[:2, 2])


def slope(x):
    return np.mean([exact(np.asarray(x), i)[1] for i in range(8)], 0)


@pytest.mark.core
@pytest.mark.parametrize("devices", [1, 8])
def test_it_equals_a_loop_on_one_device_and_on_eight(devices):
    method = personal(
        PROBLEM, channel=SERVER, upper_step=1.0, participants=3, bounds=(0.4, None)
    )
    given = ZEROS, DATA
    start, data = dbo.place(given, dbo.mesh(8)) if devices > 1 else given
    state, step = method.init(start, start), jax.jit(method.step)
    x, y, lowest = np.full(2, 0.4), ZEROS.copy(), []
    for key in jax.random.split(KEY, 6):
        state, metrics = step(
            key, jax.device_get(state) if devices == 1 else state, data
        )
        present = np.flatnonzero(
            dbo.participation(jax.random.fold_in(key, 1), 8, 3).mask
        )
        y[present], slopes = zip(*(exact(x, i) for i in present), strict=True)
        x = np.maximum(x - np.mean(slopes, 0), 0.4)
        lowest.append(x.min())
        squares = sum(np.sum((UPPER[i] @ [*y[i], -1]) ** 2) for i in present)
        found = state.x, state.y, metrics.hypergrad_norm, metrics.upper
        wanted = (
            x + ZEROS,
            y,
            np.linalg.norm(np.mean(slopes, 0)),
            squares / 6 / SIZES.mean(),
        )
        for a, b in zip(
            found, wanted, strict=True
        ):  # the solver stops at 1 % of a change
            np.testing.assert_allclose(a, b, atol=2e-3)
        assert metrics.ok == 1
        assert metrics.traffic.total == 2 * 3 * x.nbytes
    assert min(lowest) == 0.4 < max(lowest)


@pytest.mark.usefixtures("float32")
def test_an_ill_conditioned_y_leaves_no_bias_and_a_concave_one_is_reported():
    rng = np.random.default_rng(1)
    bases = np.linalg.qr(rng.normal(size=(2, 30, 30)))[0]
    hessians, targets = (
        bases * np.logspace(0, 3, 30) @ bases.mT,
        rng.normal(size=(2, 30)),
    )
    problem = dbo.Problem(
        lambda x, y, b: jnp.sum((y - b[1]) ** 2) / 2,
        lambda x, y, b: (y - x) @ b[0] @ (y - x) / 2,
    )
    method = personal(problem, channel=SERVER, upper_step=0.3)
    start = method.init(*jnp.ones((2, 2, 30)))
    state, history = dbo.run(method, KEY, start, (hessians, targets), 60)
    np.testing.assert_allclose(state.x[0], targets.mean(0), atol=1e-4)
    assert not history.problems()
    _, history = dbo.run(
        method, KEY, start, (-hessians, targets), 3, stop_on_nonfinite=False
    )
    assert history.problems()


def test_refusals_name_a_way_on():
    gossip = functools.partial(dbo.algorithms.c2dfb_plus, graph=dbo.topology.ring(8))
    for method in dbo.algorithms.ef_soba_plus, gossip:
        with pytest.raises(ValueError, match=r"algorithms\.personal"):
            dbo.minimize(
                PROBLEM, *ZEROS[:2], DATA, method=method, steps=5, personal=True
            )
    with pytest.raises(ValueError, match="with a server"):
        personal(PROBLEM, channel=dbo.channels.local(), upper_step=1, participants=2)
    with pytest.raises(ValueError, match=r"`problem\.lower` or `hyper`"):
        personal(dbo.Problem(upper), channel=SERVER, upper_step=optax.adam(1))


def with_own_solver(problem, channel, **options):
    inner = dbo.hypergradients.descent(problem, optax.sgd(0.4), 5)
    hyper = dbo.hypergradients.reverse(problem, inner)
    adam = optax.adam(optax.linear_schedule(0.1, 0, 300))
    return personal(problem, channel=channel, upper_step=adam, hyper=hyper, **options)


def test_an_own_solver_finds_the_solution_over_a_server_that_compresses():
    targets = np.random.default_rng(1).normal(1, size=(4, 64))
    problem = dbo.Problem(
        lambda x, y, b: jnp.sum((y - b) ** 2), lambda x, y, b: jnp.sum((y - x) ** 2)
    )
    blocks = dbo.compressors.blockwise(unbiased=True)
    method = with_own_solver(problem, dbo.channels.ef14(blocks, blocks))
    state, _ = dbo.run(method, KEY, method.init(0 * targets, 0 * targets), targets, 300)
    assert abs(state.x - targets.mean(0, keepdims=True)).max() < 0.1


def test_an_own_solver_averages_over_any_server():
    def averages(channel):
        return dbo.Traits.of(with_own_solver(PROBLEM, channel)).replicas == ("x",)

    C, Q, ring = dbo.channels, dbo.compressors, dbo.topology.ring(4)
    top, half = Q.top_k(0.5), Q.cast(jnp.bfloat16)
    feedback = C.ef14(top)
    for channel in (
        feedback,
        feedback._replace(exchange=lambda *given: feedback.exchange(*given)),
        C.ef14(Q.top_k(10_000)),
        C.smoothed(C.ef21(Q.per_leaf(top)), 0.5),
        C.diana(Q.random_k(0.5)),
        C.server(downlink=Q.int8()),
        C.server(half),
        C.relay(ring, top),
        SERVER,
        C.server(Q.random_k(1.0), Q.per_leaf(Q.cast(jnp.float16))),
        C.ef14(half),
        C.relay(ring),
    ):
        assert averages(channel), channel
    mix = dbo.mixing.mixer(dbo.topology.metropolis(ring))
    assert not averages(C.choco(mix, top, 0.3))
