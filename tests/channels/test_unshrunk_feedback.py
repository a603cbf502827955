"""Error feedback around `blockwise(unbiased=True)` neither lags nor grows."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

C, KEY = dbo.compressors, jax.random.key(0)


@pytest.mark.parametrize(("levels", "bound"), [(2, 12), (3, 2), (4, 1)])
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
