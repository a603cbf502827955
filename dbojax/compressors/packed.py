"""Quantization to between one and four bits per entry, and cosine transforms."""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _check, _printing, _trees
from dbojax.base import Compressor, Payload
from dbojax.compressors import _kernels, direct
from dbojax.compressors._codes import from_codes
from dbojax.compressors.sparse import (
    cached,
    from_vectors,
    in_rows,
    with_vector_roundtrip,
)


@_printing.as_call
@cached
def ternary() -> Compressor:
    r"""Send each entry as -s, 0 or s, five entries in a byte.

    Entries with magnitudes above :math:`s / 2` are sent, and s is the mean of these
    magnitudes. Starting from 1.5 times the mean of all magnitudes, s is computed three
    times. If k entries are sent,

    .. math::
        \|C(v) - v\|^2 = \|v\|^2 - k s^2 \le (1 - 1/d) \|v\|^2.

    Proof. The squares of the sent entries sum to at most :math:`k^2 s^2`. Those of the
    others are below :math:`t^2` for a threshold t < s, and sum to at most
    :math:`(d - k) s^2`. So :math:`\|v\|^2 \le d k s^2`.

    For Gaussian entries the error is :math:`0.19 \|v\|^2`.

    Examples:
        >>> v, c = jnp.array([1.0, -5.0, 0.5, 7.0, 0.0]), ternary()
        >>> payload = c.compress(jax.random.key(0), v)
        >>> c.decompress(payload, v).tolist(), payload.words.nbytes
        ([0.0, -6.0, 0.0, 6.0, 0.0], 1)
    """

    def encode(key, v):
        del key
        size = jnp.abs(_trees.wide(v))
        mean = jnp.mean(size)
        scale, sent = 1.5 * mean, size > 0
        for _ in range(3):
            sent = size > scale / 2
            scale = jnp.sum(jnp.where(sent, size, 0)) / jnp.maximum(jnp.sum(sent), 1)
        codes = jnp.where(sent, jnp.where(v < 0, 0, 2), 1)
        return codes, jnp.where(jnp.isfinite(mean), scale, jnp.nan)

    def read(codes, scale):
        return scale * (codes.astype(scale.dtype) - 1)

    return from_codes(encode, 3, read, delta=lambda d: 1 / d)


@_printing.as_call
@cached
def codebook(bits: int) -> Compressor:
    r"""Send the sign of each entry, and its magnitude in ``bits - 1`` bits.

    The magnitudes are split at their mean, then each part at its own mean, ``bits - 1``
    times in all. Each magnitude is replaced by the mean :math:`m_b` of its part b, so

    .. math::
        \|C(v) - v\|^2 = \|v\|^2 - \textstyle\sum_b n_b m_b^2
        \le \|v\|^2 - \|v\|_1^2 / d \le (1 - 1/d) \|v\|^2.

    For Gaussian entries the error is 0.126, 0.042 and 0.014 times :math:`\|v\|^2` for
    2, 3 and 4 bits. One bit is :func:`sign`.

    Args:
        bits: from 1 to 8. An entry takes ``32 / (32 // bits)`` bits of the message,
            e.g. 3.2 for ``bits=3``. With more than 4 bits it is slow, above all on
            TPUs; use :func:`qsgd` or :func:`int8` then.

    Examples:
        >>> v, c = jnp.array([1.0, -5.0, 3.0, 7.0]), codebook(2)
        >>> payload = c.compress(jax.random.key(0), v)
        >>> c.decompress(payload, v).tolist(), payload.scale.tolist()
        ([2.0, -6.0, 2.0, 6.0], [2.0, 6.0])
    """
    _check.count(bits, "bits", "bits")
    _check.that(bits <= 8, f"`codebook` needs at most 8 bits, got {bits}.")

    def means(size, codes, parts):
        """Return the mean magnitude of each part."""

        def by_rows(size, codes):
            rows = codes[None] == jnp.arange(parts, dtype=codes.dtype)[:, None]
            total = jnp.sum(jnp.where(rows, size[None], 0), axis=1)
            return total, jnp.sum(rows, axis=1, dtype=jnp.int32)

        def at_once(size, codes):  # a TPU takes a fifth of the time
            chosen = [codes == part for part in range(parts)]
            totals = [jnp.where(part, size, 0) for part in chosen]
            counts = [part.astype(jnp.int32) for part in chosen]
            sums = _kernels.sums(totals + counts)
            return jnp.stack(sums[:parts]), jnp.stack(sums[parts:])

        total, count = jax.lax.platform_dependent(
            size,
            codes,
            cpu=at_once if parts == 8 else by_rows,
            default=at_once if parts <= 16 else by_rows,
        )
        return total / jnp.maximum(count, 1)

    def encode(key, v):
        del key
        size, codes = jnp.abs(_trees.wide(v)), jnp.zeros(v.shape, jnp.uint32)
        levels = means(size, codes, 1)
        for step in range(1, bits):
            codes = 2 * codes + (size > _entries(levels, codes))
            levels = means(size, codes, 2**step)
        return 2 * codes + (v < 0), levels

    def read(codes, levels):
        size = _entries(levels, codes >> 1)
        return jnp.where(codes & 1, -size, size)

    return from_codes(encode, 2**bits, read, delta=lambda d: 1 / d)


def _entries(table: jax.Array, codes: jax.Array) -> jax.Array:
    """Return ``table[codes]`` for a table whose length is a power of two."""

    def chosen(table, codes):  # a TPU reads single entries slowly
        values, bit = list(table), 0
        while len(values) > 1:
            odd = (codes >> bit) & 1 == 1
            pairs = zip(values[::2], values[1::2], strict=True)
            values, bit = [jnp.where(odd, b, a) for a, b in pairs], bit + 1
        return jnp.broadcast_to(values[0], codes.shape)

    return jax.lax.platform_dependent(
        table, codes, cpu=lambda table, codes: table[codes], default=chosen
    )


@_printing.as_call
@cached
def dct(compressor: Compressor, chunk: int = 64) -> Compressor:
    r"""Compress the cosine coefficients of runs of ``chunk`` neighboring entries.

    .. math:: C'(v) = B^\top C(B v), \qquad B B^\top = I

    with the orthonormal DCT-II. Zeros are added to fill the last run, so that the
    length is d'. Then :math:`\delta'(d) = \delta(d')`, and
    :math:`\omega'(d) = \omega(d')`.

    Args:
        compressor: compressor of the coefficients, e.g. ``top_k(1 / 128)``.
        chunk: length of a run.

    Examples:
        >>> v, c = jnp.cos(jnp.pi * (jnp.arange(8) + 0.5) / 8), dct(
        ...     dbo.compressors.top_k(1), chunk=8)
        >>> bool(jnp.allclose(c.decompress(c.compress(jax.random.key(0), v), v), v))
        True

    References:
        Peng, Quesnelle and Kingma (2024), arXiv:2411.19870, DeMo, which transforms
        blocks of 64 x 64 entries of a matrix and sends 32 coefficients of each.
    """
    _check.kind(compressor, Compressor, "compressor", "dbo.compressors.top_k(0.1)")
    _check.count(chunk, "dct(chunk)", "entries")
    k = np.arange(chunk)[:, None]
    basis = np.cos(np.pi * k * (k.T + 0.5) / chunk) * (2 / chunk) ** 0.5
    basis[0] /= 2**0.5

    def turned(v, basis):
        def in_rows_of(runs, v):
            rows = in_rows(_trees.wide(v), runs * chunk)
            several = jnp.asarray(np.kron(np.eye(runs), basis), rows.dtype)
            sums = jnp.matmul(rows, several, precision="highest").reshape(-1)
            return sums[: v.size + -v.size % chunk].astype(v.dtype)

        # A TPU pads shorter rows to 128 entries.
        wide = functools.partial(in_rows_of, max(1, 128 // chunk))
        narrow = functools.partial(in_rows_of, 1)
        return jax.lax.platform_dependent(v, tpu=wide, default=narrow)

    def compress(key, v):
        return compressor.compress(key, turned(v, basis.T))

    def decompress(payload, zeros):
        coefficients = compressor.decompress(payload, in_rows(zeros, chunk).reshape(-1))
        return turned(coefficients, basis)[: zeros.size]

    def roundtrip(key: jax.Array, v: jax.Array) -> jax.Array:
        coefficients = turned(v, basis.T)
        sent = direct.roundtrip(compressor)(
            key, coefficients, _trees.wide(coefficients)
        )
        return turned(sent, basis)[: v.size]

    def padded(law):
        return law and (lambda d: law(d + -d % chunk))

    made = from_vectors(
        compress,
        decompress,
        delta=padded(compressor.delta),
        omega=padded(compressor.omega),
    )
    is_direct = direct.is_direct(compressor)
    return with_vector_roundtrip(made, roundtrip) if is_direct else made


def coded_bytes(payload: Payload) -> jax.Array:
    r"""Return the size of a message after ideal coding of its single bytes.

    .. math:: \sum_{\text{bytes } b} -\log_2(\text{frequency of } b) / 8

    for each array of integers; arrays of floats count in full. The result shows what an
    entropy coder could save. None is used: ``Traffic`` counts the bytes of the payload.

    Examples:
        >>> c, v = dbo.compressors.sign(), jnp.ones(320)
        >>> payload = c.compress(jax.random.key(0), v)  # 40 equal bytes, and the scale
        >>> float(coded_bytes(payload)) == payload.scale.nbytes
        True
    """

    def size(a):
        if jnp.issubdtype(a.dtype, jnp.floating):
            return a.nbytes
        parts = jax.lax.bitcast_convert_type(a, jnp.uint8).reshape(-1)
        share = jnp.bincount(parts, length=256) / max(parts.size, 1)
        return (
            -parts.size * jnp.sum(jax.scipy.special.xlogy(share, share)) / np.log(256)
        )

    return jnp.asarray(sum(map(size, jax.tree.leaves(payload))), float)
