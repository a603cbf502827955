"""A roundtrip without a payload gives what the payload gives, in every channel."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.compressors import direct

C, K, KEY = dbo.channels, dbo.compressors, jax.random.key(0)
EXACT = {
    "top_k": K.top_k(0.2),
    "chunked_top_k": K.chunked_top_k(0.1, chunk=2048),
    "per_leaf": K.per_leaf(K.top_k(3)),
    "multi_step": K.multi_step(K.top_k(0.1), 2),
}
ROUNDED = {
    "sign": K.sign(),
    "ternary": K.ternary(),
    "blockwise": K.blockwise(),
    "codebook": K.codebook(2),
    "qsgd": K.scaled(K.qsgd(7)),
    "random_k": K.multi_step(K.random_k(0.1), 2),
}


def awkward(d):
    """Vectors with distinct entries, ties, zeros, infinities and NaN."""
    rng = np.random.default_rng(0)
    normal, few = rng.normal(size=d), rng.random(d) < 0.02
    rows = [normal, normal.round(), np.sign(normal), 0 * normal, normal * few]
    rows += [np.where(few, value, normal) for value in (np.nan, -np.inf)]
    return np.stack([*rows, np.full(d, np.nan)]).astype(np.float32)


@pytest.mark.slow
@pytest.mark.parametrize("name", EXACT | ROUNDED)
def test_both_paths_agree(name):
    compressor = (EXACT | ROUNDED)[name]
    assert direct.is_direct(compressor)

    def both(row):
        v = {"a": row[:60].reshape(6, 10).astype(jnp.bfloat16), "b": row[60:]}
        by_payload = compressor.decompress(compressor.compress(KEY, v), v)
        return direct.roundtrip(compressor)(KEY, v, v), by_payload

    for d in (100, 5003) if name == "top_k" else (5003,):
        ours, wanted = jax.jit(jax.vmap(both))(awkward(d))
        chex.assert_trees_all_equal_dtypes(ours, wanted)
        for got, right in zip(*map(jax.tree.leaves, (ours, wanted)), strict=True):
            rtol = 0 if name in EXACT else 1e-6
            np.testing.assert_allclose(got.astype(float), right.astype(float), rtol)
        if name == "top_k":  # of equal entries the first are kept
            kept = np.concatenate([ours["a"][2].ravel(), ours["b"][2]]) != 0
            np.testing.assert_array_equal(kept, np.arange(d) < np.ceil(0.2 * d))


MIX = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(3)))
CHANNELS = {
    "choco": lambda c: C.choco(MIX, c, 0.3),
    "choco_links": lambda c: C.choco_links(MIX, c, 0.3),
    "ef21": lambda c: C.ef21(c, c),
    "ef14": lambda c: C.ef14(c, per_sender=True),
}


@pytest.mark.parametrize("make", CHANNELS.values(), ids=CHANNELS)
def test_channels_give_the_same_values_states_and_traffic(make):
    """The vectors are so long that a CPU takes one node after the other."""
    v = np.random.default_rng(0).normal(size=(3, 4100))

    def exchange(compressor):
        channel, rows, mask = make(compressor), v, {}
        if channel.kind == "server":  # one worker fails
            rows, mask = (
                v * np.array([[1], [np.nan], [1]]),
                {"mask": dbo.Participation(None, 3)},
            )
        return jax.jit(
            lambda rows: channel.send(KEY, rows, channel.init(v / 2), **mask)
        )(rows)

    top = K.top_k(9)
    chex.assert_trees_all_close(
        exchange(top), exchange(dbo.Compressor(*top)), atol=1e-14
    )


def test_a_changed_compressor_loses_its_roundtrip():
    assert not direct.is_direct(
        K.top_k(1)._replace(decompress=lambda payload, like: like)
    )
    assert not direct.is_direct(K.per_leaf(dbo.Compressor(*K.sign())))
    K.with_roundtrip(K.int8(), lambda key, v, like: v)
    assert not direct.is_direct(K.int8())
