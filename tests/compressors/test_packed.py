"""Short messages: errors on Gaussian entries, sizes, and averages without a server."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax import compressors as C
from dbojax._helpers import _trees
from dbojax.testing import wire

D = 98_304
SPARSE = C.composed(C.chunked_top_k(1 / 64, chunk=4096), C.codebook(2))
# Squared error relative to that of sending nothing, and bits of an entry.
NORMAL = {
    "sign": (C.sign(), 0.364, 1),
    "ternary": (C.ternary(), 0.192, 1.6),
    "2 bits": (C.codebook(2), 0.126, 2),
    "3 bits": (C.codebook(3), 0.042, 3.2),
    "4 bits": (C.codebook(4), 0.014, 4),
    "sparse": (SPARSE, 0.880, 0.157),
}


def test_errors_and_sizes_on_gaussian_entries(key):
    v = jnp.asarray(np.random.default_rng(0).normal(size=D), jnp.float32)

    @jax.jit
    def run(v):
        found = {}
        for name, (c, *_) in NORMAL.items():
            payload = c.compress(key, v)
            error = jnp.sum((c.decompress(payload, v) - v) ** 2) / jnp.sum(v**2)
            found[name] = error, C.coded_bytes(payload)
        return found, C.coded_bytes(C.qsgd(7).compress(key, v))

    found, levels = run(v)
    for name, (c, wanted, bits) in NORMAL.items():
        error, coded = found[name]
        assert error == pytest.approx(wanted, rel=0.05), name
        size = _trees.nbytes(jax.eval_shape(c.compress, key, v))
        assert 8 * size / D == pytest.approx(bits, rel=0.005), name
        assert 0.9 * size < coded < 1.001 * size  # already short
    assert 8 * levels / D == pytest.approx(0.145, rel=0.05)  # of 4, most are zero


def test_codebook_and_ternary_against_loops(key):
    v = np.random.default_rng(1).normal(size=99) ** 3
    size = np.abs(v)

    def split(at, depth):
        """Replace each magnitude by the mean of its part."""
        mean = size[at].mean()
        up = size[at] > mean
        if depth == 0 or up.all() or not up.any():
            return {i: mean for i in at}
        return split(at[up], depth - 1) | split(at[~up], depth - 1)

    scale = 1.5 * size.mean()
    for _ in range(3):
        kept = size > scale / 2
        scale = size[kept].mean()
    wanted = {"ternary": np.sign(v) * scale * kept}
    for bits in (1, 2, 4):
        means = split(np.arange(99), bits - 1)
        wanted[f"{bits} bits"] = np.sign(v) * [means[i] for i in range(99)]
    both = {f"{bits} bits": C.codebook(bits) for bits in (1, 2, 4)}
    both["ternary"] = C.ternary()

    @jax.jit
    def run(v):
        return {k: c.decompress(c.compress(key, v), v) for k, c in both.items()}

    for name, found in run(jnp.asarray(v)).items():
        np.testing.assert_allclose(found, wanted[name], rtol=1e-12, err_msg=name)


def test_cosine_coefficients(key):
    """One coefficient for each run of a cosine; all give the vector, also padded."""
    t = (jnp.arange(24) + 0.5) / 8
    waves = jnp.cos(3 * jnp.pi * t) * jnp.array([1.0, 5.0, 2.0]).repeat(8)
    rough = jnp.asarray(np.random.default_rng(0).normal(size=21))

    @jax.jit
    def run(waves, rough):
        few, all_ = C.dct(C.top_k(3), 8), C.dct(C.identity(), 8)
        payload = few.compress(key, waves)
        back = all_.decompress(all_.compress(key, rough), rough)
        return payload.values, few.decompress(payload, waves), back

    values, found, back = run(waves, rough)
    np.testing.assert_allclose(np.abs(values), [2, 10, 4])  # 2 = sqrt(8 / 2)
    np.testing.assert_allclose(found, waves, atol=1e-12)
    np.testing.assert_allclose(back, rough, atol=1e-12)
    assert C.dct(C.top_k(3), 8).delta(21) == 3 / 24


@pytest.mark.slow
@pytest.mark.parametrize(("n", "generator"), [(2, "rbg"), (8, "threefry2x32")])
def test_averages_without_a_server(n, generator):
    """Each worker averages a chunk: about two messages each, whatever their number."""
    key, top = jax.random.key(7, impl=generator), C.top_k(0.1)
    channels = {
        "dense": dbo.channels.server(chunks=True),
        "both ways": dbo.channels.server(C.int8(), top, chunks=True),
    }
    v = {"a": np.random.default_rng(n).normal(size=(n, 30, 7)), "b": np.ones((n, 3))}
    lost = dbo.Participation(jnp.arange(n) > 0, n - 1)

    @jax.jit
    def run(v):
        return {
            name: (
                channel.exchange(key, v, ())[::2],
                channel.exchange(key, v, (), lost),
            )
            for name, channel in channels.items()
        }

    here, mesh = run(v), dbo.mesh(n)
    placed = dbo.place(v, mesh)
    there = run(placed)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-12), here, there)
    (mean, _), (others, *_) = here["dense"]
    for name, leaf in v.items():
        np.testing.assert_allclose(mean[name], leaf.mean(0)[None].repeat(n, 0))
        np.testing.assert_allclose(others[name], leaf[1:].mean(0)[None].repeat(n, 0))
    for name, channel in channels.items():
        once = jax.jit(lambda v, c=channel: c.exchange(key, v, ())[0])
        traffic = here[name][0][1]
        sent = wire(once.lower(placed).compile())
        assert set(sent) == {"all-to-all", "all-gather"}
        assert sum(sent.values()) == traffic.total
        assert traffic.total == n * (traffic.message + traffic.down)
