"""Quantizers: send every entry in fewer bits."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import _joined
from dbojax._helpers import _check, _printing, _trees
from dbojax._tracing.rules import rounding
from dbojax.base import Compressor
from dbojax.compressors import _kernels
from dbojax.compressors._chunking import entrywise
from dbojax.compressors._codes import from_codes, pack, unpack
from dbojax.compressors.sparse import cached, from_vectors, in_rows


def rounded(u: jax.Array, draws: jax.Array) -> jax.Array:
    """Round at random: up with the probability of the fractional part, else down.

    ``draws`` are uniform in [0, 1).
    """
    # `floor(u + draws)` would sometimes change a whole `u`, since the sum is rounded.
    floor = jnp.floor(u)
    return jnp.where(draws < u - floor, floor + 1, floor)


@_printing.as_call
@cached
def identity() -> Compressor:
    """Send the tree unchanged: ``delta = 1`` and ``omega = 0``.

    Examples:
        >>> v, c = jnp.arange(3.0), identity()
        >>> c.decompress(c.compress(jax.random.key(0), v), v).tolist()
        [0.0, 1.0, 2.0]
    """
    made = Compressor(
        compress=lambda key, v: v,
        decompress=lambda payload, like: payload,
        delta=lambda d: 1.0,
        omega=lambda d: 0.0,
    )
    return entrywise(_joined.marked(made))


@_printing.as_call
@cached
def qsgd(levels: int) -> Compressor:
    r"""Round each magnitude at random to one of ``levels`` fractions of the norm.

    With :math:`s` levels and :math:`u_j = s |v_j| / \|v\|_2`,

    .. math::
        C(v)_j = \|v\|_2 \, \mathrm{sign}(v_j) \, q_j / s, \qquad
        q_j = \lfloor u_j \rfloor + \mathrm{Ber}(u_j - \lfloor u_j \rfloor),

    so that :math:`E\,C(v) = v` and
    :math:`E\|C(v) - v\|^2 \le \min(d/s^2, \sqrt d / s) \|v\|^2`. For a contraction
    write ``scaled(qsgd(levels))``.

    Args:
        levels: number of fractions. An entry takes ``ceil(log2(2 levels + 1))`` bits,
            and 1.6 for one level. Levels of 3, 7, 15 and 127 use all bits.

    Examples:
        >>> v, c = jnp.array([3.0, 0.0, -4.0]), qsgd(5)  # steps of 1
        >>> payload = c.compress(jax.random.key(0), v)
        >>> np.allclose(c.decompress(payload, v), v), payload.words.shape
        (True, (1,))

    References:
        Alistarh et al. (2017), arXiv:1610.02132; the norm is of the whole vector.
    """
    few = levels < 2**15
    _check.that(few, f"`qsgd({levels})` saves nothing; use `cast(jnp.bfloat16)`.")
    _check.count(levels, "levels", "levels")
    s = int(levels)

    @rounding
    def encode(key, v):
        v = _trees.wide(v)
        # Squares of very small or large entries would leave the range. The norm does
        # not depend on this factor, so neither does its derivative.
        largest = jax.lax.stop_gradient(_trees.magnitude(v))
        norm = largest * _trees.root(
            jnp.vdot(v / largest, v / largest, precision="highest")
        )
        u = jnp.abs(v) * (s / jnp.maximum(norm, s * jnp.finfo(v.dtype).tiny))
        # The largest entry may exceed s by rounding of the norm.
        q = jnp.minimum(rounded(u, _kernels.uniform(key, v.shape, v.dtype)), s)
        codes = s + jnp.where(v < 0, -q, q).astype(jnp.int32)
        return codes, norm

    def read(codes, norm):
        steps = codes.astype(jnp.int32) - s
        # Dividing first avoids overflow, and infinite norms then give NaN.
        return norm * (steps.astype(norm.dtype) / s)

    def omega(d):
        return min(d / s**2, d**0.5 / s)

    return from_codes(encode, 2 * s + 1, read, omega=omega)


@_printing.as_call
@cached
def sign() -> Compressor:
    r"""Send one bit per entry and the mean magnitude.

    .. math::
        C(v) = \frac{\|v\|_1}{d} \, \mathrm{sign}(v), \qquad
        \|C(v) - v\|^2 = \|v\|^2 - \|v\|_1^2 / d \le (1 - 1/d) \|v\|^2,

    with sign(0) = +1. The worst case is a single nonzero entry; for Gaussian entries
    the contraction is :math:`\delta \approx 2/\pi`.

    Examples:
        >>> v, c = jnp.array([1.0, -3.0, 0.0, 4.0]), sign()
        >>> payload = c.compress(jax.random.key(0), v)
        >>> c.decompress(payload, v).tolist(), payload.words.nbytes
        ([2.0, -2.0, 2.0, 2.0], 4)

    References:
        Karimireddy et al. (2019), arXiv:1901.09847.
    """

    @rounding
    def encode(key, v):
        del key
        return v >= 0, jnp.mean(jnp.abs(_trees.wide(v)))

    def read(codes, scale):
        return jnp.where(codes == 1, scale, -scale)

    return from_codes(encode, 2, read, delta=lambda d: 1 / d)


@_printing.as_call
@cached
def cast(dtype: Any) -> Compressor:
    r"""Send each entry in a shorter floating-point type.

    .. math:: |C(v)_j - v_j| \le \epsilon |v_j|, \qquad \delta = 1 - \epsilon^2,

    with :math:`\epsilon` = 2^-10 for float16 and 2^-7 for bfloat16, within the normal
    range. Larger entries become the largest finite value; smaller ones lose digits.
    The range of float16 is small (6e-5 to 65504); use bfloat16 for differences that
    vanish. Infinities and NaNs are kept.

    Args:
        dtype: ``jnp.float16``, ``jnp.bfloat16`` or ``jnp.float32``.

    Examples:
        >>> v, c = jnp.array([1.0, -0.5, 1e30]), cast(jnp.float16)
        >>> payload = c.compress(jax.random.key(0), v)
        >>> c.decompress(payload, v).tolist(), payload.dtype
        ([1.0, -0.5, 65504.0], dtype('uint16'))
    """
    short = jnp.dtype(dtype)
    patterns = {"float16": jnp.uint16, "bfloat16": jnp.uint16, "float32": jnp.uint32}
    if short.name not in patterns:
        raise ValueError(f"`cast` needs {', '.join(patterns)}, got {short.name}.")
    limits = jnp.finfo(short)

    def compress(key, v):
        del key
        if jnp.finfo(v.dtype).max > limits.max:
            largest = jnp.asarray(limits.max, v.dtype)
            v = jnp.where(jnp.isfinite(v), jnp.clip(v, -largest, largest), v)
        if jnp.finfo(v.dtype).bits > limits.bits:
            # XLA may remove a conversion there and back, but not this rounding. It
            # would flush entries below the normal range to zero, so these are exempt.
            exact = jax.lax.reduce_precision(v, limits.nexp, limits.nmant)
            v = jnp.where(jnp.abs(v) < float(limits.tiny), v, exact)
        # Some back ends send half precision as float32, but integers as they are.
        return jax.lax.bitcast_convert_type(v.astype(short), patterns[short.name])

    def decompress(payload, zeros):
        return jax.lax.bitcast_convert_type(payload, short).astype(zeros.dtype)

    delta = 1 - float(limits.eps) ** 2
    return entrywise(from_vectors(compress, decompress, delta=lambda d: delta))


class _Powers(NamedTuple):
    codes: jax.Array  # (d,) uint8, exponents; for float64 uint16 with signs in bit 11
    signs: Any  # (ceil(d / 32),) uint32, one bit per entry; for float64 ()


@_printing.as_call
@cached
def natural() -> Compressor:
    r"""Round each magnitude at random to one of the two nearest powers of two.

    With :math:`|v_j| = 2^e (1 + f)`, :math:`0 \le f < 1`,

    .. math::
        C(v)_j = \mathrm{sign}(v_j) \, 2^{e + \mathrm{Ber}(f)}, \qquad
        E\,C(v) = v, \qquad E\|C(v) - v\|^2 \le \tfrac18 \|v\|^2,

    since :math:`f(1 - f) \le (1 + f)^2 / 8`, with equality at :math:`f = 1/3`. Powers
    of two and zero are unchanged.

    An entry takes nine bits, an exponent of one byte and a sign; for float64, 16 bits.
    In float32, magnitudes below 2e-38 become that power of two or zero, also unbiased.
    Finite entries stay finite; infinities and NaNs become NaN.

    Examples:
        >>> v, c = jnp.array([4.0, -0.25, 0.0, 3.0], jnp.float32), natural()
        >>> payload = c.compress(jax.random.key(0), v)
        >>> got = c.decompress(payload, v).tolist()
        >>> got[:3], got[3] in (2.0, 4.0), payload.codes.nbytes
        ([4.0, -0.25, 0.0], True, 4)

    References:
        Horváth et al. (2019), arXiv:1905.10988.
    """

    def compress(key, v):
        v = _trees.wide(v)
        info = jnp.finfo(v.dtype)
        digits, last = info.nmant, (1 << (info.bits - 1 - info.nmant)) - 1
        word = np.dtype(f"uint{info.bits}").type
        bits = jax.lax.bitcast_convert_type(v, word)
        sign = word(1 << (info.bits - 1))
        magnitude = bits & (sign - word(1))
        draws = _kernels.uniform(key, v.shape, v.dtype)
        draws = draws * np.asarray(2 << digits, v.dtype)
        draws = draws.astype(f"int{info.bits}").astype(word)  # digits + 1 random bits
        # The mantissa is f in units of 2^-digits: adding as many random bits carries
        # into the exponent with probability f. Below the smallest power, the bits are
        # the entry in units of 2^-(digits + 1) of that power. Code 0 means zero, `last`
        # means not finite.
        low = (magnitude + draws) >> word(digits + 1)
        high = ((magnitude + (draws >> word(1))) >> word(digits)) - word(1)
        codes = jnp.where(magnitude < word(2 << digits), low, high)
        codes = jnp.where(magnitude >= word(last << digits), word(last), codes)
        negative = bits >= sign
        if info.bits == 32:
            return _Powers(codes.astype(jnp.uint8), pack(negative, 2))
        signs = negative.astype(jnp.uint16) << np.uint16(11)
        return _Powers(codes.astype(jnp.uint16) | signs, ())

    def decompress(payload, zeros):
        if payload.codes.dtype == jnp.uint8:
            word, kind, digits, last = np.uint32, jnp.float32, 23, 255
            codes, negative = payload.codes, unpack(payload.signs, 2, zeros.size) == 1
        else:
            word, kind, digits, last = np.uint64, jnp.float64, 52, 2047
            codes, negative = payload.codes & 2047, payload.codes > 2047
        field = jnp.where(codes > 0, codes.astype(word) + word(1), word(0))
        power = jax.lax.bitcast_convert_type(field << word(digits), kind)
        largest = float(min(jnp.finfo(zeros.dtype).max, jnp.finfo(kind).max))
        power = jnp.where(codes == last, jnp.nan, jnp.minimum(power, largest))
        return jnp.where(negative, -power, power).astype(zeros.dtype)

    return from_vectors(compress, decompress, omega=lambda d: 1 / 8)


class _Integers(NamedTuple):
    codes: jax.Array  # (d,) int8, from -127 to 127
    scales: jax.Array  # (ceil(d / block),), the value of code 127; at least float32


@_printing.as_call
@cached
def int8(block: int | None = 1024) -> Compressor:
    r"""Round at random to 8-bit integers, with one scale per contiguous block.

    In a block :math:`b` of :math:`m` entries, with :math:`s = \max_{i \in b}|v_i|/127`,

    .. math::
        C(v)_j = s \, (\lfloor u_j \rfloor + \mathrm{Ber}(u_j - \lfloor u_j \rfloor)),
        \quad u_j = v_j / s, \qquad E\,C(v) = v,

    .. math::
        E\|C(v) - v\|^2 \le \omega \|v\|^2, \qquad
        \omega = \tfrac12 \Bigl(\sqrt{1 + (m - 1) / 127^2} - 1\Bigr)
        \le \frac{m - 1}{4 \cdot 127^2}.

    Proof. If f is the fractional part of :math:`|u|`, an entry adds :math:`f(1 - f)` to
    the variance and at least :math:`f^2` to the squared norm; the largest adds 0 and
    :math:`127^2`. Equal fractions are the worst case (Cauchy and Schwarz). Then omega
    is the maximum of :math:`f(1 - f)/(a + f^2)` with :math:`a = 127^2 / (m - 1)`.

    Blocks of 1024 cost 0.4 % more bytes than one scale for all, but omega is 0.016
    instead of 3.5 for a million entries. An infinity or NaN makes its whole block NaN.
    In float32 the bound fails for entries below 1e-36.

    Args:
        block: entries that share a scale; None: all.

    Examples:
        >>> v, c = jnp.array([127.0, -3.0, 0.0, 1.0]), int8()  # steps of 1
        >>> payload = c.compress(jax.random.key(0), v)
        >>> c.decompress(payload, v).tolist(), payload.codes.dtype
        ([127.0, -3.0, 0.0, 1.0], dtype('int8'))

    References:
        Alistarh et al. (2017), arXiv:1610.02132, section 4; the constant is ours.
    """
    if block is not None:
        _check.count(block, "block", "entries per scale, or None")

    def width(d):
        return d if block is None else min(int(block), d)

    @rounding
    def compress(key, v):
        blocks = in_rows(_trees.wide(v), width(v.size))
        least = 127 * float(jnp.finfo(blocks.dtype).tiny)
        scales = jnp.maximum(jnp.max(jnp.abs(blocks), axis=1), least)
        # 127 / scale is a normal number, but 1 / scale may be too small.
        u = (blocks * (127 / scales)[:, None]).reshape(-1)[: v.size]
        q = rounded(u, _kernels.uniform(key, u.shape, u.dtype))
        # The largest entry may exceed 127 by rounding of the quotient.
        return _Integers(jnp.clip(q, -127, 127).astype(jnp.int8), scales)

    def decompress(payload, zeros):
        fractions = payload.codes.astype(payload.scales.dtype) / 127
        blocks = in_rows(fractions, width(zeros.size)) * payload.scales[:, None]
        return blocks.reshape(-1)[: zeros.size].astype(zeros.dtype)

    def omega(d):
        return ((1 + (width(d) - 1) / 127**2) ** 0.5 - 1) / 2

    return from_vectors(compress, decompress, omega=omega)
