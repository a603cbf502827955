"""Error feedback around `blockwise(unbiased=True)` neither lags nor grows."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.compressors.direct import in_units

C, KEY = dbo.compressors, jax.random.key(0)


@pytest.mark.parametrize(("levels", "bound"), [(2, 4), (3, 2), (4, 1)])
def test_the_buffer_stays_small_on_short_and_spiky_vectors(levels, bound):
    def rows(size):
        k = np.arange(size)
        return np.array([k == 0, k < 2, k < 4, k >= 0, 1 + 30 * (k == 0), 0.5**k])

    v = [rows(size) for size in (1, 2, 4, 256)]
    channel = dbo.channels.ef14(C.per_leaf(C.blockwise(levels, unbiased=True)))

    def send(state, key):
        mean, state, _ = channel.send(key, v, state)
        return state, (mean, state.workers)

    _, found = jax.lax.scan(send, channel.init(v), jax.random.split(KEY, 500))
    for own, means, errors in zip(v, *found, strict=True):
        norms = np.linalg.norm(own, axis=1)
        assert (np.linalg.norm(errors, axis=2) < bound * norms).all()
        sent = means[:, 0].sum(0) - errors[-1].mean(0)
        np.testing.assert_allclose(sent, 500 * own.mean(0), atol=1e-8)


def distance(a, b):
    return jnp.sum((a - b) ** 2) / 2


PROBLEM = dbo.Problem(lambda x, y, b: distance(y, b), lambda x, y, b: distance(y, x))
SIGNS, A = C.blockwise(2, unbiased=True), dbo.algorithms


class Optimized(NamedTuple):
    x: jax.Array
    optimizer: optax.OptState


def optimizing():
    tx = dbo.optim.cd_adam_plus(optax.sgd(0.2), nodes=3, axis_name=None)

    def step(key, state, targets):
        updates, kept = tx.update(state.x - targets, state.optimizer, key=key)
        return Optimized(state.x + updates[None], kept), ()

    return dbo.Algorithm(lambda x, y: Optimized(x, tx.init(x[0])), step)


METHODS = {
    "cd_adam_plus": optimizing,
    "personal": lambda: A.personal(PROBLEM, upper_step=0.2, compressor="blockwise"),
    "fg2u_plus": lambda: A.fg2u_plus(
        PROBLEM,
        upper_step=0.2,
        lower_step=1.0,
        inner_steps=1,
        depth=1,
        compressor="blockwise",
    ),
}


@pytest.mark.parametrize(("name", "size"), list(zip(METHODS, (4, 2, 9), strict=True)))
def test_a_plain_step_finds_a_short_solution(name, size):
    method, zeros = METHODS[name](), jnp.zeros((3, size), "f4")
    start = method.init(zeros, zeros)

    @jax.jit
    def solved(key, targets):
        def step(state, key):
            return method.step(key, state, targets)[0], ()

        return jax.lax.scan(step, start, jax.random.split(key, 300))[0].x

    for seed in range(12):
        targets = np.random.default_rng(seed).normal(1, 1, (3, size)).astype("f4")
        found = solved(jax.random.key(seed), targets)
        np.testing.assert_allclose(found[0], targets.mean(0), atol=1e-3)


@pytest.mark.parametrize(
    ("compressor", "size", "sent_by"),
    [
        (SIGNS, 7, C.blockwise(2)),
        (SIGNS, 8, SIGNS),
        (C.blockwise(2, 4, unbiased=True), 12, C.blockwise(2, 4)),
        (C.blockwise(3, unbiased=True), 4, C.blockwise(3, unbiased=True)),
        (C.per_leaf(SIGNS), 4, C.per_leaf(C.blockwise(2))),
        (in_units(SIGNS, None), 4, C.blockwise(2)),
    ],
)
def test_only_error_feedback_shrinks_and_only_short_blocks_of_signs(
    compressor, size, sent_by
):
    v = np.random.default_rng(0).normal(size=(1, size))

    def first(channel):
        return jax.jit(channel.send)(KEY, v, channel.init(0 * v))[0]

    links = (
        dbo.channels.Link(compressor, residual=True),
        dbo.channels.Link(C.identity()),
    )
    fed_back = first(dbo.channels.over_server(*links))
    np.testing.assert_allclose(fed_back, first(dbo.channels.server(sent_by)))
    unshrunk = first(dbo.channels.server(compressor))
    assert np.vdot(unshrunk, v) == pytest.approx(np.vdot(v, v))


def test_the_error_feedback_of_sub_models_shrinks_short_blocks_too():
    def moved(compressor):
        method = dbo.federated.rabo(
            PROBLEM,
            capacities=[1, 1],
            upper_step=0.2,
            lower_step=0.5,
            compressor=compressor,
            error_feedback=True,
        )
        state = method.init(jnp.arange(4.0)[None] ** 2, jnp.ones((1, 4)))
        return dbo.run(method, KEY, state, jnp.eye(2, 4), 3)[0].x

    np.testing.assert_allclose(moved(SIGNS), moved(C.blockwise(2)))


def test_other_pairings_are_refused_or_advised():
    unshrunk = C.blockwise(unbiased=True)
    for build, compressor in (
        (dbo.channels.ef21, unshrunk),
        (dbo.channels.ef14, C.blockwise(rotate=False, unbiased=True)),
        (dbo.channels.ef14, C.per_leaf(C.random_k(0.1))),
        (dbo.channels.ef14, unshrunk._replace(decompress=lambda sent, like: like)),
    ):
        with pytest.raises(ValueError, match="needs a contraction"):
            build(compressor)
    strategy = dbo.strategies.allreduce(dbo.channels.server(unshrunk), optax.sgd(1))
    with pytest.warns(dbo.BiasWarning, match=r"ef14\(compressor\)` as the channel"):
        strategy.init(jnp.zeros((4, 4)))


def test_adam_oscillates_only_around_shrunk_messages():
    rng = np.random.default_rng(0)
    a = rng.random((4, 200, 64))  # not centered, so one direction is stiff
    batch = a, a @ rng.normal(size=64) + 0.1 * rng.normal(size=(4, 200))
    problem = dbo.Problem(
        lambda x, y, b: jnp.mean((b[0] @ y - b[1]) ** 2),
        lambda x, y, b: jnp.sum((y - x) ** 2),
    )

    def loss(compressor):
        method = dbo.algorithms.fg2u_plus(
            problem,
            upper_step=optax.adam(0.4),
            lower_step=0.5,
            inner_steps=1,
            depth=1,
            channel=dbo.channels.ef14(compressor, compressor),
        )
        start = method.init(*jnp.zeros((2, 4, 64)))
        return problem.upper(
            None, dbo.run(method, KEY, start, batch, 200)[0].x[0], batch
        )

    least = np.linalg.lstsq(*map(np.concatenate, batch))[1][0] / 800
    assert loss(C.blockwise(unbiased=True)) < 2 * least < loss(C.blockwise())
