"""Compressors: declared laws, NumPy loops from the formulas, bytes, edges."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.flatten_util import ravel_pytree

from dbojax import channels
from dbojax import compressors as C
from dbojax._helpers import _trees
from dbojax.compressors import _kernels, quantised, sparse
from dbojax.testing import check_law

CASES = {
    "identity": C.identity(),
    "top_k": C.top_k(0.2),
    "block_top_k": C.block_top_k(5),
    "chunked_top_k": C.chunked_top_k(0.2, chunk=8),
    "random_k": C.random_k(0.25),
    "random_block": C.random_block(5),
    "qsgd": C.qsgd(3),
    "natural": C.natural(),
    "int8": C.int8(5),
    "sign": C.sign(),
    "cast": C.cast(jnp.bfloat16),
    "ternary": C.ternary(),
    "codebook": C.codebook(3),
    "blockwise": C.blockwise(3, 10),
    "blockwise_unrotated": C.blockwise(4, 10, rotate=False),
    "dct": C.dct(C.top_k(0.2), 7),
    "dct_unbiased": C.dct(C.random_k(0.25), 7),
    "scaled": C.scaled(C.qsgd(2)),
    "composed": C.composed(C.top_k(0.2), C.scaled(C.qsgd(3))),
    "composed_unbiased": C.composed(C.random_k(0.25), C.natural()),
    "multi_step": C.multi_step(C.top_k(0.1), 2),
    "multi_step_unbiased": C.multi_step(C.random_k(0.25), 3),
    "per_leaf": C.per_leaf(C.qsgd(3)),
}
EXACT = "random_k", "random_block", "multi_step_unbiased"
D, TIMES = 24, 4000


def vectors():
    rng = np.random.default_rng(0)
    normal = rng.normal(size=D)
    return {
        "normal": normal,
        "heavy": rng.standard_cauchy(size=D),
        "equal": np.ones(D),
        "one_hot": np.eye(D)[D - 1],
        "sparse": np.where(rng.random(D) < 0.2, normal, 0.0),
        "zeros": np.zeros(D),
        "missing": np.where(np.arange(D) == 7, np.nan, normal),
    }


def mixed():
    """A tree with two dtypes, a scalar and an empty leaf."""
    rng = np.random.default_rng(1)
    return {
        "matrix": jnp.asarray(rng.normal(size=(2, 5)), jnp.float32),
        "rest": [jnp.float32(-1.5), jnp.zeros((0, 2), jnp.float32)],
        "short": jnp.asarray(rng.normal(size=9), jnp.bfloat16),
    }


def received(c, key, v):
    return c.decompress(c.compress(key, v), jax.tree.map(jnp.zeros_like, v))


@functools.cache
def outcome(name):
    """All that the tests of one case look at, from one program."""
    once = functools.partial(received, CASES[name])
    rows = jnp.asarray(np.stack(list(vectors().values()))).reshape(-1, 4, 6)

    @jax.jit
    def program(keys, rows, tree):
        flat, unravel = ravel_pytree(tree)
        return {
            "rows": jax.vmap(lambda v: jax.vmap(once, (0, None))(keys, v))(rows),
            "tree": jax.lax.map(lambda key: once(key, tree), keys[:3]),
            "flat": jax.vmap(lambda key: unravel(once(key, flat)))(keys[:3]),
            "short": once(keys[0], rows[0].astype(jnp.bfloat16)),
        }

    got = program(jax.random.split(jax.random.key(7), TIMES), rows, mixed())
    samples = np.asarray(got.pop("rows")).reshape(len(rows), TIMES, D)
    return dict(zip(vectors(), samples, strict=True)) | got


@pytest.mark.core
@pytest.mark.parametrize("name", CASES)
def test_law(name):
    c, got = CASES[name], outcome(name)
    for kind in ("normal", "heavy", "equal", "one_hot", "sparse"):
        v, samples = vectors()[kind], got[kind]
        check_law(c, v, samples, kind)
        if name in EXACT:  # the law is an equality
            total, errors = (v**2).sum(), ((samples - v) ** 2).sum(axis=1)
            noise = 5 * errors.std() / TIMES**0.5 + 1e-9 * total
            assert abs(errors.mean() - c.omega(D) * total) <= noise
    assert c.delta or c.omega
    assert (got["zeros"] == 0).all()
    assert np.isnan(got["missing"]).any()


@pytest.mark.parametrize("name", CASES)
def test_trees_and_dtypes(name):
    got = outcome(name)
    for leaf, like in zip(*map(jax.tree.leaves, (got["tree"], mixed())), strict=True):
        assert (leaf.dtype, leaf.shape[1:]) == (like.dtype, like.shape)
        assert bool(jnp.isfinite(leaf).all())
    if name != "per_leaf":  # the others see one vector
        # Between its rounds `multi_step` rounds to bfloat16 in the tree alone.
        rtol = 0.01 if "multi_step" in name else 1e-6
        same = functools.partial(np.testing.assert_allclose, rtol=rtol)
        wide = jax.tree.map(lambda a: a.astype(float), (got["tree"], got["flat"]))
        jax.tree.map(same, *wide)
    assert got["short"].dtype == jnp.bfloat16
    assert bool(jnp.isfinite(got["short"]).all())


@pytest.mark.parametrize("name", CASES)
def test_nothing_is_sent_of_nothing(name, key):
    c = CASES[name]
    assert c.delta is None or c.delta(0) == 1
    assert c.omega is None or c.omega(0) == 0
    for v in ((), {"a": jnp.zeros((0, 2))}):
        payload = jax.eval_shape(c.compress, key, v)
        assert _trees.nbytes(payload) == 0
        back = jax.eval_shape(c.decompress, payload, v)
        assert jax.tree.map(jnp.shape, back) == jax.tree.map(jnp.shape, v)


def test_all_entries_are_the_vector(key):
    v = jnp.arange(1.0, 4.0)
    makers = (C.top_k, C.block_top_k, C.chunked_top_k, C.random_k, C.random_block)
    exact = [make(k) for make in makers for k in (1.0, 3, 50)]
    for got in jax.jit(lambda: [received(c, key, v) for c in exact])():
        np.testing.assert_array_equal(got, v)
    one = jnp.array([-3.0])
    exact = (C.sign(), C.qsgd(1), C.int8(), C.cast(jnp.float32))
    for got in jax.jit(lambda: [received(c, key, one) for c in exact])():
        assert got.tolist() == [-3.0]


def test_typed_and_raw_keys_give_the_same():
    random = C.random_k(0.25), C.random_block(5), C.qsgd(3)
    v = jnp.asarray(vectors()["normal"]).reshape(4, 6)

    @jax.jit
    def draw(*keys):
        return [[received(c, key, v) for key in keys] for c in random]

    for typed, raw, other in draw(
        jax.random.key(3), jax.random.PRNGKey(3), jax.random.key(4)
    ):
        np.testing.assert_array_equal(typed, raw)
        assert (np.asarray(typed) != other).any()


# Wrappers


def test_declared_laws_of_wrappers():
    assert C.scaled(C.random_k(5)).delta(20) == pytest.approx(1 / 4)
    both = C.composed(C.random_k(25), C.qsgd(5))  # omega 3, and 1 for 25 values
    assert both.omega(100) == pytest.approx((1 + 3) * (1 + 1) - 1)
    assert both.delta is None
    both = C.composed(C.top_k(0.1), C.sign())
    assert both.delta(100) == pytest.approx(1 / 10 * 1 / 10)
    neither = C.composed(C.top_k(0.1), C.qsgd(3))
    assert (neither.delta, neither.omega) == (None, None)
    for rounds in (1, 2, 5):
        q = 1 / 2
        many = C.multi_step(C.random_k(10), rounds)
        assert many.omega(20) == pytest.approx(q**rounds / (1 - q**rounds))
        assert C.multi_step(C.top_k(0.5), rounds).delta(10) == 1 - q**rounds
    assert C.multi_step(C.top_k(0.5), 1) is C.top_k(0.5)
    assert C.multi_step(C.identity(), 3).omega(5) == 0
    like = {"a": jnp.zeros(5), "b": jnp.zeros(11)}
    assert C.per_leaf(C.top_k(0.2), like).delta(16) == min(1 / 5, 3 / 11)
    assert C.per_leaf(C.qsgd(2), like).omega(16) == C.qsgd(2).omega(11)
    anyhow = min(C.top_k(0.2).delta(d) for d in range(1, 17))
    assert C.per_leaf(C.top_k(0.2)).delta(16) == anyhow
    assert C.per_leaf(C.sign()).omega is None


def test_wrappers_against_their_parts(key):
    v = jnp.asarray(vectors()["normal"])
    tree = {"a": v[:9], "b": v[9:]}
    c, quantiser = C.random_k(0.25), C.qsgd(2)

    @jax.jit
    def program():
        first, second = jax.random.split(key)
        step = 1 / (1 + quantiser.omega(D))
        once = step * received(quantiser, first, v)
        twice = once + step * received(quantiser, second, v - once)
        message = C.top_k(6).compress(first, v)
        values = received(quantiser, second, message.values)
        return {
            "scaled": (received(C.scaled(c), key, v), received(c, key, v) / 4),
            "multi_step": (
                received(C.multi_step(quantiser, 2), key, v),
                twice / (1 - (1 - step) ** 2),
            ),
            "top_k in steps": (
                received(C.multi_step(C.top_k(3), 4), key, v),
                received(C.top_k(12), key, v),
            ),
            "steps commute": (
                received(C.multi_step(C.scaled(c), 3), key, v),
                received(C.scaled(C.multi_step(c, 3)), key, v),
            ),
            "composed": (
                received(C.composed(C.top_k(6), quantiser), key, v),
                C.top_k(6).decompress(message._replace(values=values), v),
            ),
            "per_leaf": (
                received(C.per_leaf(quantiser), key, tree),
                {
                    "a": received(quantiser, first, tree["a"]),
                    "b": received(quantiser, second, tree["b"]),
                },
            ),
        }

    for got, want in program().values():
        close = functools.partial(np.testing.assert_allclose, rtol=1e-12, atol=1e-14)
        jax.tree.map(close, got, want)


# NumPy loops


@pytest.mark.parametrize(("k", "d"), [(3, 7), (4, 12), (90, 1003)])
def test_block_top_k_against_a_loop(k, d, key):
    v = np.random.default_rng(d).normal(size=d)
    want = np.zeros(d)
    for j in range(k):
        block = np.arange(j, d, k)
        best = block[np.argmax(np.abs(v[block]))]
        want[best] = v[best]
    got = jax.jit(lambda v: received(C.block_top_k(k), key, v))(v)
    np.testing.assert_array_equal(got, want)


@pytest.mark.parametrize(("d", "k", "chunk"), [(23, 5, 8), (2000, 0.4, 900), (9, 9, 4)])
def test_chunked_top_k_against_a_loop(d, k, chunk, key):
    v = np.random.default_rng(d).normal(size=d)
    m = math.ceil(d / chunk)
    c = math.ceil(d / m)
    q = math.ceil((k if isinstance(k, int) else int(k * d)) / m)
    want = np.zeros(d)
    for first in range(0, d, c):
        at = first + np.argsort(-np.abs(v[first : first + c]))[:q]
        want[at] = v[at]
    got = jax.jit(lambda v: received(C.chunked_top_k(k, chunk), key, v))(v)
    np.testing.assert_array_equal(got, want)
    assert C.chunked_top_k(k, chunk).delta(d) == q / c


def test_quantisers_against_loops(key):
    """The receiver gets what the formulas say for the same random numbers."""
    rng = np.random.default_rng(3)
    v = rng.normal(size=100)
    wide = (v * 10.0 ** rng.integers(-30, 30, 100)).astype(np.float32)
    levels, blocks = (1, 2, 7, 100, 32767), (1, 7, 100, None)

    @jax.jit
    def program(v, wide):
        return {
            "draws": _kernels.uniform(key, v.shape, v.dtype),
            "short draws": _kernels.uniform(key, wide.shape, wide.dtype),
            "qsgd": [received(C.qsgd(s), key, v) for s in levels],
            "int8": [received(C.int8(block), key, v) for block in blocks],
            "natural": received(C.natural(), key, wide),
            "sign": received(C.sign(), key, v),
        }

    got = program(v, wide)
    r = np.asarray(got["draws"])
    norm = np.sqrt((v**2).sum())
    for s, values in zip(levels, got["qsgd"], strict=True):
        u = s * np.abs(v) / norm
        q = np.floor(u) + (r < u - np.floor(u))
        np.testing.assert_allclose(values, norm * np.sign(v) * q / s, rtol=1e-9)
    for m, values in zip(blocks, got["int8"], strict=True):
        m = m or 100
        largest = [np.abs(v[j // m * m : (j // m + 1) * m]).max() for j in range(100)]
        scale = np.array(largest) / 127
        u = v / scale
        q = np.floor(u) + (r < u - np.floor(u) - 1e-12)
        np.testing.assert_allclose(values, scale * q, rtol=1e-9)
    half, exponent = np.frexp(np.abs(wide))  # |v| = half 2^exponent, 1/2 <= half < 1
    up = np.asarray(got["short draws"], float) + (2 * half.astype(float) - 1) >= 1
    want = np.sign(wide) * 2.0 ** (exponent - 1 + up)
    np.testing.assert_array_equal(got["natural"], want)
    want = np.abs(v).mean() * np.where(v >= 0, 1, -1)
    np.testing.assert_allclose(got["sign"], want, rtol=1e-12)


def test_messages_scale_with_the_values(key):
    """Also where squares of the entries leave the range of float32."""
    v = jnp.asarray(np.random.default_rng(0).normal(size=50), jnp.float32)
    scales = jnp.asarray(2.0 ** np.arange(-110, 111, 20), jnp.float32)
    for c in (C.qsgd(7), C.int8(), C.sign(), C.natural()):
        got = jax.jit(jax.vmap(lambda s, c=c: received(c, key, s * v) / s))(scales)
        np.testing.assert_allclose(got, jnp.tile(got[5], (12, 1)), rtol=1e-5)


def test_whole_steps_are_never_rounded_up():
    whole = jnp.array([0.0, 3.0, 127.0], jnp.float32)
    np.testing.assert_array_equal(quantised.rounded(whole, 1 - 2.0**-24), whole)


@pytest.mark.parametrize("d", [1, 33, 1000])
def test_pack_and_unpack(d):
    rng = np.random.default_rng(d)
    codes = {levels: rng.integers(0, levels, d) for levels in (2, 3, 7, 256, 65535)}

    @jax.jit
    def there_and_back(codes):
        words = {s: quantised.pack(each, s) for s, each in codes.items()}
        return words, {s: quantised.unpack(each, s, d) for s, each in words.items()}

    words, back = there_and_back(codes)
    for levels, in_word in ((2, 32), (3, 5), (7, 10), (256, 4), (65535, 2)):
        assert words[levels].shape == (math.ceil(d / in_word),)
        np.testing.assert_array_equal(back[levels], codes[levels])


@pytest.mark.parametrize(
    ("d", "k"), [(4096, 64), (1000003, 500), (7, 1), (64, 64), (3000, 1100), (1, 1)]
)
@pytest.mark.parametrize("platform", ["cpu", "tpu"])
def test_packed_indices(d, k, platform, code_of):
    """Elias and Fano: l bits of each index, and a bitmap of the others."""
    code_of(platform)
    rng = np.random.default_rng(d)
    rows = [np.sort(rng.choice(d, k, replace=False)) for _ in range(3)]
    rows = np.stack([*rows, np.arange(k), np.arange(d - k, d)]).astype(np.int32)

    @jax.jit
    @jax.vmap
    def there_and_back(indices):
        words = sparse.pack_indices(indices, d)
        return words, sparse.unpack_indices(words, k, d)

    words, back = there_and_back(rows)
    np.testing.assert_array_equal(back, rows)
    lower = int(np.log2(d / k))
    assert words.shape[1] == math.ceil((k * (1 + lower) + ((d - 1) >> lower)) / 32)


# Laws that a sample of one vector does not show


def test_a_message_is_the_same_under_vmap():
    """Also with a generator of JAX whose own draws are not."""
    keys = jax.random.split(jax.random.key(0, impl="unsafe_rbg"), 3)
    names = "random_k random_block composed_unbiased multi_step_unbiased per_leaf"

    @jax.jit
    def run(keys, v):
        def send(key):
            return {name: CASES[name].compress(key, v) for name in names.split()}

        return jax.vmap(send)(keys), jax.lax.map(send, keys)

    found, alone = run(keys, jnp.asarray(vectors()["normal"]))
    jax.tree.map(np.testing.assert_array_equal, found, alone)
    assert len(np.unique(found["random_k"].indices)) == 6  # two words of each seed


def test_random_k_draws_each_entry_alike(key):
    """Without repeats, with probability k / d, and not always in the same pairs."""
    times = 20_000
    seeds = jax.random.bits(key, (times, 2), jnp.uint32)
    sizes = ((1, 2), (2, 11), (4, 16), (6, 23), (700, 1000), (5, 5))

    @jax.jit
    @jax.vmap
    def draw(seed):
        return [sparse.distinct(seed, k, d) for k, d in sizes]

    drawn = dict(zip(sizes, map(np.asarray, draw(seeds)), strict=True))
    for (k, d), chosen in drawn.items():
        assert (np.diff(np.sort(chosen[:200], axis=1), axis=1) > 0).all()
        counts, p = np.bincount(chosen.ravel(), minlength=d), k / d
        assert len(counts) == d
        assert (np.abs(counts - times * p) <= 5 * (times * p * (1 - p)) ** 0.5).all()
    # Two of 11: one of each half of a circle that begins anywhere.
    gaps = (drawn[2, 11][:, 1] - drawn[2, 11][:, 0]) % 11
    ways = [sum(6 + b - a == g for a in range(6) for b in range(5)) for g in range(11)]
    got = np.bincount(gaps, minlength=11) / times
    np.testing.assert_allclose(got, np.array(ways) / 30, atol=0.02)


@pytest.mark.parametrize("m", [2, 100, 20_000])
def test_law_of_int8_is_sharp(m):
    """One large entry, the others at the worst fraction of a step: equality."""
    omega = C.int8(None).omega(m)
    a = 127**2 / (m - 1)
    f = 1 / (1 + (1 + 1 / a) ** 0.5)
    assert omega == pytest.approx(f * (1 - f) / (a + f**2), rel=1e-6)
    others = np.linspace(0, 127, 100_001)
    part = others - np.floor(others)
    assert (part * (1 - part) <= omega * (others**2 + a) * (1 + 1e-9)).all()
    assert C.int8(m).omega(10 * m) == omega


# Ends of the range


def test_cast_rounds_each_entry(key):
    exponents = np.linspace(-13.9, 15.9, 5001)
    v = jnp.asarray(2.0**exponents * np.where(np.arange(5001) % 2, 1, -1))
    wild = jnp.asarray([1e30, -7e4, 1e-9, 1e-40, -3e-6, np.inf])
    small = jnp.array([3e-6, -1e-7], jnp.float32)  # below the normal range of float16
    half, brain = C.cast(jnp.float16), C.cast(jnp.bfloat16)

    @jax.jit
    def program(v):
        # Inside one program XLA must not drop the conversion there and back.
        lost = [v - received(c, key, v) for c in (half, brain)]
        return lost, received(half, key, wild), half.compress(key, small)

    lost, ends, bits = program(v)
    for error, dtype in zip(lost, (jnp.float16, jnp.bfloat16), strict=True):
        assert (np.abs(error) <= float(jnp.finfo(dtype).eps) * np.abs(v)).all()
        # All but ties, where float64 is rounded twice on its way.
        assert (error == v - v.astype(dtype).astype(v.dtype)).mean() > 0.99
    assert (np.abs(ends - wild)[:-1] <= np.abs(wild)[:-1]).all()
    assert (ends[0], ends[-1]) == (65504, np.inf)
    np.testing.assert_array_equal(bits, small.astype(jnp.float16).view(jnp.uint16))


def test_ends_of_the_range(key):
    dtypes = (jnp.float16, jnp.bfloat16, jnp.float32, jnp.float64)
    wild = jnp.asarray([jnp.nan, jnp.inf, -jnp.inf])
    ends = [jnp.finfo(t).max * jnp.where(jnp.arange(99) == 1, -1, 1) for t in dtypes]
    ends = [v.astype(t) for v, t in zip(ends, dtypes, strict=True)]

    @jax.jit
    def program(ends):
        return [
            (received(c, key, wild.astype(v.dtype)), received(c, key, v) / v)
            for c in (C.natural(), C.int8())
            for v in ends
        ]

    for missing, ratio in program(ends):
        assert not np.isfinite(missing.astype(float)).any()
        np.testing.assert_allclose(ratio.astype(float), 1, atol=0.5)  # no overflow


def test_the_norm_of_numbers_whose_inverse_is_out_of_range(key):
    large = jnp.array([1e38, 0.0], jnp.float32)
    for got in (
        received(C.qsgd(3), key, large),
        jax.jit(received, static_argnums=0)(C.qsgd(3), key, large),
    ):
        np.testing.assert_allclose(np.asarray(got, float), [1e38, 0], rtol=1e-6)


@pytest.mark.parametrize("dtype", [np.float32, np.float64], ids=["float32", "float64"])
def test_small_entries_stay_unbiased(dtype, key):
    """Below the smallest power, also where the input is a denormal number."""
    power, parts = 2 * np.finfo(dtype).tiny, np.array([1.25, 4, 8], dtype)
    v = np.repeat(power / parts, 8000) * np.tile([1, -1], 12000).astype(dtype)
    got = np.asarray(jax.jit(lambda v: received(C.natural(), key, v))(v)) / power
    assert set(np.abs(got)) == {0.0, 1.0}
    assert (got * np.sign(v) >= 0).all()
    p = 1 / parts
    z = np.abs(got).reshape(3, -1).mean(axis=1) - p
    assert (np.abs(z) < 5 * (p * (1 - p) / 8000) ** 0.5).all()


def test_derivatives(key):
    v = jnp.array([1.0, -5.0, 2.0, 4.0, -0.5])
    dv = jnp.array([10.0, 20.0, 30.0, 40.0, 50.0])
    long = jnp.asarray(np.random.default_rng(0).normal(size=600))

    @jax.jit
    def both(v, dv):
        def pair(c, v, dv):
            send = functools.partial(received, c, key)
            along = jax.jvp(send, (v,), (dv,))[1]
            return along, jax.grad(lambda v: jnp.vdot(dv, send(v)))(v)

        blocks = pair(C.block_top_k(2), v, dv)  # blocks (1, 2, -0.5) and (-5, 4)
        few, steps = pair(C.top_k(2), v, dv), pair(C.qsgd(3), v, dv)
        steps += received(C.qsgd(3), key, v), *pair(C.qsgd(3), 0 * v, dv)
        largest = pair(C.top_k(300), long, long)
        return few, blocks, pair(C.sign(), v, dv), largest, steps

    few, blocks, signs, largest, steps = both(v, dv)
    along, back, sent, *at_zero = steps  # the norm has a derivative, steps have none
    square = jnp.vdot(v, v)
    np.testing.assert_allclose(along, sent * jnp.vdot(v, dv) / square, rtol=1e-12)
    np.testing.assert_allclose(back, v * jnp.vdot(dv, sent) / square, rtol=1e-12)
    np.testing.assert_array_equal(at_zero, np.zeros((2, 5)))
    for got in few:
        np.testing.assert_array_equal(got, [0, 20, 0, 40, 0])
    for got in blocks:
        np.testing.assert_array_equal(got, [0, 20, 30, 0, 0])
    for got in signs:  # the scale has a derivative, signs have none
        np.testing.assert_allclose(got, jnp.sign(v) * jnp.mean(jnp.sign(v) * dv))
    kept = np.abs(long) >= np.sort(np.abs(long))[-300]
    for got in largest:
        np.testing.assert_array_equal(got, np.where(kept, long, 0))


# Bytes


def indices(k, d):
    """Bytes of k indices below d: floor(log2(d / k)) bits each, and a bitmap."""
    lower = int(np.log2(d / k))
    return 4 * math.ceil((k * lower + k + ((d - 1) >> lower)) / 32)


@pytest.mark.core
@pytest.mark.parametrize(
    ("c", "d", "dtype", "size"),
    [
        (C.identity(), 10, "float32", 40),
        (C.top_k(5), 256, "float32", 5 * 4 + indices(5, 256)),
        (C.top_k(5), 65537, "float32", 5 * 4 + indices(5, 65537)),
        (C.top_k(0.01), 1000, "float64", 10 * 8 + indices(10, 1000)),
        (C.top_k(0.01), 1000, "bfloat16", 10 * 2 + indices(10, 1000)),
        (C.top_k(0.1), 11, "float32", 2 * 4 + 4),  # fractions are rounded up
        (C.top_k(0.07), 100, "float32", 7 * 4 + 8),  # but 0.07 * 100 > 7 is not
        (C.top_k(0.2), 20 * 130_107, "float32", (520_428 + 69_120) * 4),
        (C.block_top_k(0.01), 10_000, "float32", 100 * (4 + 1)),
        (C.block_top_k(10), 10_000, "float32", 10 * (4 + 2)),
        (C.chunked_top_k(0.01), 10_000, "float32", 100 * 4 + indices(100, 10_000)),
        (C.chunked_top_k(1 / 64, 4096), 2**20, "float32", 2**14 * (4 + 1)),
        (C.chunked_top_k(0.01, 250), 10_000, "float32", 120 * 4 + indices(120, 10_000)),
        (C.random_k(0.01), 10_000, "float32", 100 * 4 + 8),
        (C.random_block(0.01), 10_000, "float32", 100 * 4 + 1),
        (C.qsgd(1), 1600, "float32", 320 + 4),  # five in a byte
        (C.qsgd(7), 1600, "bfloat16", 4 * 200 + 4),  # 4 bits, 8 a word
        (C.qsgd(8), 1600, "float32", 4 * 267 + 4),  # 5 bits, 6 a word
        (C.qsgd(32767), 1600, "float32", 4 * 800 + 4),
        (C.natural(), 1001, "float32", 1001 + 4 * 32),
        (C.natural(), 1001, "float64", 2 * 1001),
        (C.int8(), 2049, "float32", 2049 + 4 * 3),
        (C.int8(None), 1001, "float64", 1001 + 8),
        (C.sign(), 1001, "float32", 4 * 32 + 4),
        (C.cast(jnp.bfloat16), 1001, "float32", 2 * 1001),
        (C.scaled(C.random_k(10)), 1000, "float32", 10 * 4 + 8),
        (C.multi_step(C.random_k(9), 2), 99, "float32", 2 * (9 * 4 + 8)),
        (C.composed(C.top_k(0.1), C.qsgd(7)), 1000, "float32", 4 * 17 + 4 * 13 + 4),
        (C.ternary(), 1001, "float32", 201 + 4),
        (C.codebook(3), 1001, "float32", 4 * 101 + 4 * 4),
        (C.blockwise(3), 1025, "float32", 5 * 208 // 5 + 5 * 4 + 4),
        (C.blockwise(3, rotate=False), 1025, "bfloat16", 205 + 5 * 4),
        (C.blockwise(2, 128), 123, "float32", 4 * 4 + 4 + 4),
        (C.blockwise(4, 128), 1024, "float64", 256 + 8 * 8 + 4),
        (C.dct(C.sign(), 64), 65, "float32", 4 * 4 + 4),
    ],
)
def test_bytes(c, d, dtype, size, key):
    payload = jax.eval_shape(c.compress, key, jax.ShapeDtypeStruct((d,), dtype))
    assert _trees.nbytes(payload) == size


def test_quantisers_send_no_short_floats(key):
    """Some back ends send float16 and bfloat16 as float32."""
    v = jnp.ones(50, jnp.bfloat16)
    for c in (C.cast(jnp.float16), C.qsgd(3), C.sign(), C.natural(), C.int8()):
        for leaf in jax.tree.leaves(jax.eval_shape(c.compress, key, v)):
            assert leaf.dtype.name in ("int8", "uint8", "uint16", "uint32", "float32")


# Factories


def test_same_settings_give_the_same_object():
    assert C.top_k(0.2) is C.top_k(0.2)
    assert C.scaled(C.qsgd(7)) is C.scaled(C.qsgd(7))
    assert C.top_k(1) is not C.top_k(1.0)  # one entry, all entries
    like = {"a": jnp.zeros(5)}  # has no hash
    assert C.per_leaf(C.top_k(0.2), like).delta(5) == 0.2


@pytest.mark.parametrize(
    ("message", "build"),
    [
        *[
            (rf"`top_k\(k\)` needs .*k={k!r}\. Write", lambda k=k: C.top_k(k))
            for k in (0, 0.0, 1.5, True, "3")
        ],
        (r"`top_k.*k=\[3\]", lambda: C.top_k([3])),
        ("`block_top_k.*k=0", lambda: C.block_top_k(0)),
        ("`random_k.*k=2.0", lambda: C.random_k(2.0)),
        ("`random_block.*k=-1", lambda: C.random_block(-1)),
        ("`chunked_top_k.*k=0", lambda: C.chunked_top_k(0)),
        (r"`chunked_top_k\(chunk\)`.* got 0", lambda: C.chunked_top_k(0.1, 0)),
        ("`levels` .*positive integer .* levels.* got 2.5", lambda: C.qsgd(2.5)),
        (r"`qsgd\(32768\)` saves nothing", lambda: C.qsgd(2**15)),
        ("`block` .*positive integer .*got 0", lambda: C.int8(0)),
        ("`levels` must be 2, 3 or 4, got 5", lambda: C.blockwise(5)),
        ("`block` .*positive integer .*got 0", lambda: C.blockwise(3, 0)),
        ("`block` must be at most 4096 .* got 5000", lambda: C.blockwise(3, 5000)),
        ("`rounds` .* rounds.* got 0", lambda: C.multi_step(C.sign(), 0)),
        (
            "has neither",
            lambda: C.multi_step(C.composed(C.top_k(0.1), C.qsgd(3)), 2),
        ),
        ("float16, bfloat16, float32, got float64", lambda: C.cast(jnp.float64)),
        ("`scaled` needs an unbiased", lambda: C.scaled(C.top_k(0.1))),
    ],
)
def test_refusals(message, build):
    with pytest.raises(ValueError, match=message):
        build()


def test_long_vectors(key):
    """Indices have 32 bits; leaves can be compressed separately."""
    v = [jax.ShapeDtypeStruct((2**30,), jnp.float32)] * 2
    for c in (C.top_k(9), C.random_k(0.1), C.block_top_k(9), C.chunked_top_k(9)):
        with pytest.raises(ValueError, match=r"2147483648 .* `dbo.*per_leaf"):
            jax.eval_shape(c.compress, key, v)
        jax.eval_shape(C.per_leaf(c).compress, key, v)
    jax.eval_shape(C.sign().compress, key, v)
    channel = channels.server(C.sign(), chunks=True)
    rows = jax.ShapeDtypeStruct((2, 2**32), jnp.float32)
    with pytest.raises(ValueError, match=r"4294967296\. Use `chunks=False`"):
        jax.eval_shape(channel.exchange, key, rows, ())
