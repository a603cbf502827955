"""The rotated, blockwise quantizer: a NumPy loop, errors, ranges, bytes, channels."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.linalg

import dbojax as dbo
from dbojax.compressors import _blockwise, blockwise, direct


def received(c, key, v):
    return c.decompress(c.compress(key, v), v)


def by_hand(v, rotation, levels, unbiased):
    u = rotation @ v
    large = np.abs(u) > {2: 0, 3: 0.75, 4: 1.23}[levels] * np.abs(u).mean()
    q = np.sign(u) * np.where(large, 1, 0.3 * (levels == 4))
    return (u @ u / (u @ q) if unbiased else u @ q / (q @ q)) * rotation.T @ q


@pytest.mark.core
@pytest.mark.parametrize(
    ("levels", "rotate", "unbiased"),
    [(2, False, False), (3, True, False), (4, True, True), (3, False, True)],
)
def test_against_a_loop(levels, rotate, unbiased, key):
    """Rotated blocks have 4 x 19 entries, the others 100, 100 and 21."""
    v = np.random.default_rng(0).standard_cauchy(221)
    c = blockwise(levels, 100, rotate=rotate, unbiased=unbiased)

    @jax.jit
    def program(v):
        payload = c.compress(key, v)
        return payload.seed, c.decompress(payload, v), direct.roundtrip(c)(key, v, v)

    seed, got, shortcut = program(v)
    blocks = [(part, np.eye(len(part))) for part in np.split(v, [100, 200])]
    if rotate:
        fourier = scipy.linalg.dft(19)
        mixing = np.kron(scipy.linalg.hadamard(4), fourier.real - fourier.imag)
        signs = np.asarray(
            _blockwise._signs(_blockwise._Code(3, 76, True, False), seed, 76, float)
        )
        assert abs(signs.mean()) < 0.4
        rotation = mixing * signs / 76**0.5
        blocks = [(part, rotation) for part in np.split(np.pad(v, (0, 7)), 3)]
    want = np.hstack([by_hand(*block, levels, unbiased) for block in blocks])[:221]
    np.testing.assert_allclose(got, want, atol=1e-11)
    np.testing.assert_allclose(shortcut, want, atol=1e-11)
    if unbiased:
        assert got @ v == pytest.approx(v @ v)


@pytest.mark.parametrize(
    ("levels", "unbiased", "error"), [(3, False, 0.19), (2, True, 0.57)]
)
def test_errors_and_ranges(levels, unbiased, error):
    c, rng = blockwise(levels, unbiased=unbiased), np.random.default_rng(0)
    send = jax.jit(jax.vmap(lambda key, v: received(c, key, v), (0, None)))
    keys = jax.random.split(jax.random.key(0), 200)
    v = np.float32(rng.normal(size=1024) * np.exp(rng.normal(size=1024)) + 1)
    got = np.asarray(send(keys, v))
    assert ((got - v) ** 2).sum(1).mean() / (v @ v) == pytest.approx(error, rel=0.15)
    if unbiased:  # the errors of different keys cancel
        assert ((got.mean(0) - v) ** 2).sum() < 0.03 * v @ v
    for scale in np.float32(2.0 ** np.array([-100, -66, 66, 100])):
        np.testing.assert_allclose(send(keys, scale * v) / scale, got, atol=1e-4)
    assert not np.any(send(keys, 0 * v))
    for bad in (np.nan, np.inf):
        found = np.asarray(send(keys, np.where(np.arange(1024) == 300, bad, v)))
        assert (np.isnan(found) == (np.arange(1024) // 256 == 1)[None]).all()


@pytest.mark.parametrize("rotate", [True, False])
def test_ternary_blocks_save_15_times_from_1000_entries(rotate):
    for d in (1000, 1025, 1281, 4097, 65537):
        like = jax.ShapeDtypeStruct((d,), jnp.float32)
        assert 4 * d >= 17 * direct.message_bytes(blockwise(rotate=rotate), like)


C, MIX = dbo.channels, dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(8)))
CHANNELS = {
    "ef14": C.ef14(blockwise(3, 40), blockwise(3, 40, rotate=False)),
    "ef21": C.ef21(blockwise(2, 40), blockwise(4, 40)),
    "diana": C.diana(blockwise(4, 40, unbiased=True), blockwise(), rate=0.3),
    "choco": C.choco(MIX, blockwise(3, 40), gamma=1.0),
}


@pytest.mark.parametrize("name", CHANNELS)
def test_channels_find_the_mean_on_one_device_and_on_eight(name):
    channel, rng = CHANNELS[name], np.random.default_rng(0)
    v = {"a": rng.normal(size=(8, 10, 7)), "b": rng.normal(size=(8, 3))}

    @jax.jit
    def run(v):
        def step(carry, key):
            v, state = carry
            mean, state, _ = channel.send(key, v, state)
            return (mean if name == "choco" else v, state), mean["a"]

        start = v, channel.init(jax.tree.map(lambda a: 0 * a, v))
        return jax.lax.scan(step, start, jax.random.split(jax.random.key(0), 200))

    (_, one), ((_, state), eight) = run(v), run(dbo.place(v, dbo.mesh(8)))
    np.testing.assert_allclose(one[:10], eight[:10], atol=1e-10)
    found = np.asarray(eight[-1])
    if name == "ef14":  # what has not arrived is in the residuals
        found = (eight.sum(0)[0] - state.workers["a"].mean(0) - state.down["a"]) / 200
    assert np.abs(np.asarray(found) - v["a"].mean(0)).max() < 1e-4


def test_vmap_does_not_map_a_message_that_depends_on_no_mapped_value(key):
    channel, v = dbo.channels.server(dbo.compressors.blockwise()), jnp.ones((2, 1920))

    def f(rate):
        return rate * channel.send(key, v, channel.init(v))[0].mean()

    assert jax.eval_shape(jax.jacfwd(f), 1.0).shape == ()
