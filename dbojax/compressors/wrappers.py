"""Compressors that wrap or combine others."""

from functools import partial

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined
from dbojax._helpers import _check, _printing, _trees
from dbojax._helpers._traits import declare
from dbojax.base import Compressor, Tree
from dbojax.compressors.direct import derived, pass_feedback, roundtrip
from dbojax.compressors.sparse import cached, from_vectors, on_vectors

_EXAMPLE = "dbo.compressors.top_k(0.1)"


@_printing.as_call
@cached
def scaled(compressor: Compressor) -> Compressor:
    r"""Turn an unbiased compressor into a contraction: divide by ``1 + omega``.

    .. math::
        C'(v) = \frac{C(v)}{1 + \omega}, \qquad
        E\|C'(v) - v\|^2 \le \Bigl(1 - \frac{1}{1 + \omega}\Bigr) \|v\|^2,

    since :math:`E\|C(v)\|^2 \le (1 + \omega)\|v\|^2` and :math:`E\,C(v) = v`. Only the
    receiver divides.

    Examples:
        >>> scaled(dbo.compressors.random_k(0.25)).delta(100)
        0.25
    """
    _check.kind(compressor, Compressor, "compressor", _EXAMPLE)
    omega = compressor.omega
    if omega is None:
        raise ValueError(
            "`scaled` needs an unbiased compressor, e.g. `qsgd(7)`, got a biased one. "
            "Use it without `scaled`."
        )

    def shrunk(decode, like):
        factor = 1 + omega(_trees.size(like))
        # In float16, values may overflow before the division.
        sent = decode(optax.tree.zeros_like(_trees.wide_shapes(like)))
        return optax.tree.cast_like(jax.tree.map(lambda a: a / factor, sent), like)

    def decompress(payload, like):
        return shrunk(partial(compressor.decompress, payload), like)

    def direct(key, v, like):
        return shrunk(partial(roundtrip(compressor), key, v), like)

    made = Compressor(compressor.compress, decompress, lambda d: 1 / (1 + omega(d)))
    return derived(compressor, made, direct)


@_printing.as_call
@cached
def composed(sparsifier: Compressor, quantiser: Compressor) -> Compressor:
    r"""Keep some entries with a sparsifier, then compress their values.

    ``composed(top_k(0.1), scaled(qsgd(7)))`` keeps a tenth of the entries, in four bits
    each. If the sparsifier keeps entries unchanged, :math:`S(v) = P v`, both errors are
    orthogonal and, for ``k`` kept values,

    .. math::
        E\|C(v) - v\|^2 \le \|v\|^2 - \delta_2 E\|Pv\|^2
        \le (1 - \delta_1(d)\, \delta_2(k)) \|v\|^2.

    If both are unbiased, :math:`E\|C(v)\|^2 \le (1 + \omega_2) E\|S(v)\|^2` gives

    .. math:: \omega(d) = (1 + \omega_1(d))(1 + \omega_2(k)) - 1.

    A biased sparsifier with an unbiased quantizer has neither bound; wrap the quantizer
    in :func:`scaled`.

    Args:
        sparsifier: compressor whose payload has a field ``values``. If it declares
            ``delta``, it must keep entries unchanged, as :func:`top_k` and
            ``scaled(random_k(k))`` do.
        quantiser: compresses the kept values.

    Examples:
        >>> top, half = dbo.compressors.top_k(2), dbo.compressors.cast(jnp.float16)
        >>> c, v = composed(top, half), jnp.array([1.0, -5.0, 2.0, 4.0])
        >>> payload = c.compress(jax.random.key(0), v)
        >>> payload.values.dtype, c.decompress(payload, v).tolist()
        (dtype('uint16'), [0.0, -5.0, 0.0, 4.0])
    """
    for part in (sparsifier, quantiser):
        _check.kind(part, Compressor, "compressor", _EXAMPLE)

    def kept(like):
        """Return shape and dtype of the kept values."""
        key = jax.eval_shape(jax.random.key, 0)
        return jax.eval_shape(sparsifier.compress, key, like).values

    def compress(key, v):
        first, second = jax.random.split(_trees.threefry(key))
        payload = sparsifier.compress(first, v)
        return payload._replace(values=quantiser.compress(second, payload.values))

    def opened(payload, like):
        values = quantiser.decompress(payload.values, jnp.zeros_like(kept(like)))
        return payload._replace(values=values)

    def decompress(payload, zeros):
        return sparsifier.decompress(opened(payload, zeros), zeros)

    def law(first, second, join):
        if first is None or second is None:
            return None

        def of_length(d):
            k = kept(jax.ShapeDtypeStruct((d,), jnp.float32)).size
            return join(first(d), second(k))

        return of_length

    made = from_vectors(
        compress,
        decompress,
        law(sparsifier.delta, quantiser.delta, lambda a, b: a * b),
        law(sparsifier.omega, quantiser.omega, lambda a, b: (1 + a) * (1 + b) - 1),
    )
    if vectors := on_vectors(sparsifier):
        made.numbers = lambda payload, like: vectors.numbers(
            opened(payload, like), like
        )
        made.add = lambda payload, total, change: vectors.add(
            opened(payload, total), total, change
        )
    return made


@_printing.as_call
@cached
def multi_step(compressor: Compressor, rounds: int) -> Compressor:
    r"""Send ``rounds`` messages, each with the remaining error of the earlier ones.

    An unbiased compressor, with :math:`q = \omega / (1 + \omega)`, stays unbiased:

    .. math::
        v^0 = 0, \quad v^r = v^{r-1} + \frac{C^{(r)}(v - v^{r-1})}{1 + \omega}, \quad
        C_R(v) = \frac{v^R}{1 - q^R}, \qquad \omega_R = \frac{q^R}{1 - q^R}.

    Proof. The errors :math:`e_r = v - v^r` have :math:`E\,e_r = q\,e_{r-1}` and
    :math:`E\|e_r\|^2 \le q\,\|e_{r-1}\|^2`, so the variance of :math:`v^R` is at most
    :math:`(q^R - q^{2R})\|v\|^2`, with equality for :func:`random_k`. (The bound
    :math:`\omega q^R` found in some papers is wrong: at R = 1 it is below omega.)

    A contraction stays one:

    .. math::
        v^r = v^{r-1} + C^{(r)}(v - v^{r-1}), \quad C_R(v) = v^R, \qquad
        \delta_R = 1 - (1 - \delta)^R.

    Args:
        compressor: with ``omega`` or ``delta``; ``omega`` is used if there are both.
        rounds: R, the number of messages, each with its own key.

    Examples:
        >>> c, v = dbo.compressors.top_k(1), jnp.array([1.0, -5.0, 2.0, 4.0])
        >>> twice = multi_step(c, 2)
        >>> payload = twice.compress(jax.random.key(0), v)
        >>> twice.decompress(payload, v).tolist(), twice.delta(4)
        ([0.0, -5.0, 0.0, 4.0], 0.4375)

    References:
        He et al. (2024), arXiv:2405.18858; Huang et al. (2022), arXiv:2206.03665, for
        contractions. Both forms and bounds are derived here.
    """
    _check.count(rounds, "rounds", "rounds")
    # Both forms repeat a contraction. For unbiased compressors the result is scaled.
    inner = scaled(compressor) if compressor.omega else compressor
    once = inner.delta
    if once is None:
        raise ValueError(
            "`multi_step` needs a compressor with `omega` or `delta`; this one has "
            "neither. Write e.g. `composed(top_k(0.1), scaled(qsgd(7)))`."
        )
    if rounds == 1:
        return compressor

    def compress(key, v):
        def send(rest, key):
            message = inner.compress(key, rest)
            sent = inner.decompress(message, rest)
            return jax.tree.map(jnp.subtract, rest, sent), message

        keys = jax.random.split(_trees.threefry(key), rounds)
        return jax.lax.scan(send, v, keys)[1]

    def decompress(payload, like):
        wide = optax.tree.zeros_like(_trees.wide_shapes(like))

        def add(total, message):
            sent = inner.decompress(message, wide)
            return jax.tree.map(jnp.add, total, sent), None

        return estimate(jax.lax.scan(add, wide, payload, rounds)[0], like)

    def direct(key, v, like):
        wide = optax.tree.zeros_like(_trees.wide_shapes(like))

        def send(carry, key):
            rest, total = carry
            sent = roundtrip(inner)(key, rest, wide)
            rest = jax.tree.map(jnp.subtract, rest, optax.tree.cast_like(sent, rest))
            return (rest, jax.tree.map(jnp.add, total, sent)), None

        keys = jax.random.split(_trees.threefry(key), rounds)
        (_, total), _ = jax.lax.scan(send, (v, wide), keys)
        return estimate(total, like)

    def estimate(total, like):
        gain = 1 / delta(_trees.size(like)) if compressor.omega else 1.0
        return optax.tree.cast_like(jax.tree.map(lambda a: gain * a, total), like)

    def delta(d):
        return 1 - (1 - once(d)) ** rounds

    law = (
        {"omega": lambda d: 1 / delta(d) - 1} if compressor.omega else {"delta": delta}
    )
    made = Compressor(compress, decompress, **law)
    return derived(compressor, made, direct)


@_printing.as_call
@cached
def per_leaf(compressor: Compressor, like: Tree | None = None) -> Compressor:
    r"""Compress each leaf of a tree separately, with its own key.

    The errors of leaves of lengths :math:`d_1 + \dots + d_L = d` add up, so

    .. math::
        \delta = \min_l \delta(d_l), \qquad \omega = \max_l \omega(d_l).

    Args:
        compressor: applied to every leaf.
        like: tree of one node (arrays or shapes) to compute these bounds. With None,
            they are the worst case over all lengths up to d, which is weaker and takes
            a time proportional to d.

    Examples:
        >>> tree = {"a": jnp.array([1.0, 2.0]), "b": jnp.array([30.0, 40.0])}
        >>> top = per_leaf(dbo.compressors.top_k(1), like=tree)
        >>> payload = top.compress(jax.random.key(0), tree)
        >>> jax.tree.map(lambda a: a.tolist(), top.decompress(payload, tree))
        {'a': [0.0, 2.0], 'b': [0.0, 40.0]}
        >>> top.delta(4)
        0.5
    """
    sizes = None if like is None else [_trees.size(a) for a in jax.tree.leaves(like)]

    def compress(key, v):
        leaves = jax.tree.leaves(_joined.split(v))
        keys = jax.random.split(_trees.threefry(key), len(leaves))
        return tuple(map(compressor.compress, keys, leaves, strict=True))

    def decompress(payload, like):
        leaves, structure = jax.tree.flatten(optax.tree.zeros_like(_joined.split(like)))
        decoded = structure.unflatten(
            map(compressor.decompress, payload, leaves, strict=True)
        )
        return _joined.like(like, decoded)

    def direct(key, v, like):
        def of_leaf(like, leaf, key):
            return roundtrip(compressor)(key, leaf, like)

        keys = jax.random.split(_trees.threefry(key), _joined.count(v))
        return _joined.map_leaves(of_leaf, optax.tree.zeros_like(like), v, rows=keys)

    def worst(law, extreme, of_nothing):
        def of_length(d):
            lengths = range(1, d + 1) if sizes is None else sizes
            return extreme(map(law, lengths), default=of_nothing)

        return law and of_length

    made = Compressor(
        compress,
        decompress,
        delta=worst(compressor.delta, min, 1.0),
        omega=worst(compressor.omega, max, 0.0),
    )
    declare(compress, decompress, contracts=_check.suits_feedback(compressor))
    pass_feedback(compressor, made, lambda own: per_leaf(own, like))
    return _joined.marked(derived(compressor, made, direct))
