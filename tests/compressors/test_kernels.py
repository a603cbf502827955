"""The fast forms against their plain twins."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from dbojax._helpers import _trees
from dbojax._helpers._hashing import hashed
from dbojax.compressors import _kernels


def hard(d, dtype):
    """Vectors on which a threshold is hard to find, one in each row."""
    rng = np.random.default_rng(0)
    info, normal = jnp.finfo(dtype), rng.normal(size=d)
    missing = normal.copy()
    missing[rng.integers(0, d, 5)] = [np.nan, -np.nan, np.nan, -np.inf, np.inf]
    rows = [
        normal,
        np.round(2 * normal) / 2,  # ties
        np.where(rng.random(d) < 0.95, -0.0, normal),
        np.full(d, -1.0),
        missing,
        np.full(d, np.nan),
        normal * 10.0 ** rng.uniform(-4, 4, d),
        np.arange(d) / d,
        1 + float(info.eps) * rng.integers(0, 50, d),  # only the last bits differ
        np.where(normal > 0, float(info.max), float(info.tiny)),
    ]
    return jnp.asarray(np.stack(rows), dtype)


@pytest.mark.parametrize(
    ("d", "k", "dtype"),
    [
        (130, 13, jnp.float32),  # by `lax.top_k`
        (300, 300, jnp.float32),
        (5001, 700, jnp.float32),  # by counting
        (4200, 300, jnp.float32),  # the same, except on a GPU
        (4608, 4608, jnp.float32),
        (4608, 4607, jnp.float64),
        (4600, 300, jnp.bfloat16),
        (4600, 300, jnp.float16),
    ],
)
@pytest.mark.parametrize("platform", ["cpu", "cuda", "tpu"])
def test_largest(d, k, dtype, platform, code_of, monkeypatch):
    v = hard(d, dtype)
    monkeypatch.setattr(_kernels, "_SHORT_ON_GPU", 4500)
    code_of(platform)
    found = jax.jit(jax.vmap(lambda v: _kernels.largest(v, k)))(v)
    sparse = jax.jit(jax.vmap(lambda v: _kernels.only_largest(v, k)))(v)
    for row, at, kept in zip(np.asarray(v, float), found, sparse, strict=True):
        order = np.lexsort((np.arange(d), -abs(row), ~np.isnan(row)))  # NaN, then size
        np.testing.assert_array_equal(np.sort(at), np.sort(order[:k]))
        wanted = np.where(np.isin(np.arange(d), order[:k]), row, 0)
        np.testing.assert_array_equal(np.asarray(kept, float), wanted)


def test_node_mean():
    rng = np.random.default_rng(0)
    tree = {"a": rng.normal(size=(7, 3, 2)), "b": rng.normal(size=7).astype("float32")}
    got = _trees.node_mean(jax.tree.map(jnp.asarray, tree))
    for name, leaf in tree.items():
        assert got[name].dtype == leaf.dtype
        np.testing.assert_allclose(got[name], leaf.mean(axis=0), rtol=1e-6, atol=1e-7)
    for counts in (jnp.array([1, 2, 6]), jnp.array([True, False, False, True])):
        assert _trees.node_mean(counts) == counts.mean()


@pytest.mark.parametrize("uniform", [_kernels.uniform, jax.random.uniform])
def test_uniform(uniform, key):
    """Both sources pass the same tests of moments, neighbours and keys."""
    keys = jax.random.split(key, 400)
    draw = jax.jit(jax.vmap(lambda key: uniform(key, (1000,), jnp.float32)))
    u = np.asarray(draw(keys), float)
    assert 0 <= u.min() < u.max() < 1
    scale = u.size**0.5
    assert abs(u.mean() - 1 / 2) * scale < 5 * 12**-0.5
    assert abs((u**2).mean() - 1 / 3) * scale < 5 * (4 / 45) ** 0.5
    centred = u - 1 / 2
    assert abs((centred[:-1] * centred[1:]).mean()) * scale < 5 / 12
    for lag in (1, 2, 16, 32, 256):
        product = centred[:, lag:] * centred[:, :-lag]
        assert abs(product.mean()) * product.size**0.5 < 5 / 12
    cells = (16 * u[:, :-1]).astype(int) * 16 + (16 * u[:, 1:]).astype(int)
    counts, each = np.bincount(cells.ravel(), minlength=256), cells.size / 256
    chi = ((counts - each) ** 2 / each).sum()  # 255 degrees of freedom
    assert abs(chi - 255) < 5 * (2 * 255) ** 0.5


def test_streams_that_share_a_seed_word_differ(key):
    words = jax.random.bits(key, (3, 400), jnp.uint32)
    counter = jnp.arange(1000, dtype=jnp.uint32)
    stream = jax.vmap(lambda a, b: hashed(jnp.stack([a, b]), counter) / 2**32)
    one, two, three = (stream(words[i], words[j]) for i, j in ((0, 1), (0, 2), (2, 1)))
    for other in (two, three):
        product = np.asarray((one - 0.5) * (other - 0.5))
        assert abs(product.mean()) * product.size**0.5 < 5 / 12


@pytest.mark.parametrize("dtype", [jnp.float16, jnp.bfloat16, jnp.float64])
def test_uniform_stays_below_one(dtype, key):
    u = _kernels.uniform(key, (300, 300), dtype)
    assert (u.dtype, u.shape) == (dtype, (300, 300))
    assert 0 <= float(u.min()) < float(u.max()) < 1
