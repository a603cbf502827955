"""Checks of compressors, channels and hypergradient estimators."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import nodes
from dbojax._helpers import _check, _warnings
from dbojax.base import Channel, Compressor, Hypergradient, Problem

_SAMPLES = 2000  # messages of each vector, for the means of random compressors


def check_compressor(compressor: Compressor, size: int = 24, seed: int = 0) -> None:
    """Check the declared ``delta`` or ``omega``, shapes, and NaN and zero inputs.

    Methods pass whole variables. So a warning reports a compressor that fails on a tree
    with a matrix, a scalar and an odd number of entries; see
    :func:`~dbojax.compressors.from_vectors`.

    Args:
        compressor: the compressor to test; it must accept vectors.
        size: number of entries of the vectors.
        seed: random seed of the vectors and of the compressor.

    Examples:
        >>> C = dbo.compressors
        >>> check_compressor(C.top_k(0.5))
        >>> check_compressor(C.top_k(0.5)._replace(delta=lambda d: 0.9))
        Traceback (most recent call last):
        AssertionError: `delta(24)` is 0.9, which allows an error of 0.1 times ...
    """
    _check.kind(compressor, Compressor, "compressor", "dbo.Compressor(...)")
    declared = compressor.delta or compressor.omega
    _that(declared is not None, "The compressor declares neither `delta` nor `omega`.")
    rng = np.random.default_rng(seed)
    normal = rng.normal(size=size)
    vectors = {
        "normal": normal,
        "heavy-tailed": rng.standard_cauchy(size=size),
        "constant": np.ones(size),
        "one-hot": np.eye(size)[-1],
        "zero": np.zeros(size),
        "incomplete": np.where(np.arange(size) == size // 3, np.nan, normal),
    }
    dtype = jnp.result_type(float)

    def received(key, v):
        zeros = jax.tree.map(jnp.zeros_like, v)
        return compressor.decompress(compressor.compress(key, v), zeros)

    @jax.jit
    def program(rows):
        keys = jax.random.split(jax.random.key(seed), _SAMPLES)
        return jax.lax.map(lambda v: jax.vmap(received, (0, None))(keys, v), rows)

    rows = jnp.asarray(np.stack(list(vectors.values())), dtype)
    got = program(rows)
    shape, wanted = got.shape[2:], rows.shape[1:]
    message = f"`decompress` returned {got.dtype}{shape} for {rows.dtype}{wanted}."
    _that((shape, got.dtype) == (wanted, rows.dtype), message)
    arrived = dict(zip(vectors, np.asarray(got, float), strict=True))
    _that(not arrived.pop("zero").any(), "A vector of zeros must decompress to zeros.")
    lost = "A NaN was lost. It must propagate, so that divergence is detected."
    _that(np.isnan(arrived.pop("incomplete")).any(), lost)
    for name, samples in arrived.items():
        check_law(compressor, vectors[name], samples, name)
    tree = {"w": jnp.ones((size, 2)), "b": (jnp.ones(size * 2), jnp.ones(()))}
    try:
        got = jax.eval_shape(received, jax.random.key(seed), tree)
        _check.like(got, tree, "decompress(...)", "like")
    except Exception as error:  # of a user's compressor, which may serve one vector
        _warnings.warn(
            f"The compressor fails on a tree of {4 * size + 1} entries, as it would on "
            f"a network: {error!r}. Write it for vectors of any length, and build it "
            "with `dbo.compressors.from_vectors(compress, decompress, ...)`."
        )


def check_law(
    compressor: Compressor, v: np.ndarray, samples: np.ndarray, name: str = "given"
) -> None:
    """Check ``delta`` and ``omega``: samples (n, d) are decompressed messages of v."""
    size, total = len(v), float((v**2).sum())
    errors = ((samples - v) ** 2).sum(axis=1)
    noise = 5 * errors.std() / len(samples) ** 0.5 + 1e-6 * total
    error = float(errors.mean()) / total
    for law, bound in (("delta", compressor.delta), ("omega", compressor.omega)):
        if bound is None:
            continue
        limit = 1 - bound(size) if law == "delta" else bound(size)
        _that(
            error <= limit + noise / total,
            f"`{law}({size})` is {bound(size):.3g}, which allows an error of "
            f"{limit:.3g} times the squared norm; a {name} vector has {error:.3g}.",
        )
    if compressor.omega:
        spread = 5 * samples.std(axis=0) / len(samples) ** 0.5 + 1e-5 * total**0.5
        _that(
            (np.abs(samples.mean(axis=0) - v) <= spread).all(),
            "`omega` declares an unbiased compressor, but the mean of the messages of "
            f"a {name} vector differs from it.",
        )


def check_channel(
    channel: Channel, n: int, exchanges: int = 1000, seed: int = 0
) -> None:
    """Check that n nodes preserve their mean and reach consensus on it.

    Args:
        channel: the channel to test.
        n: number of nodes.
        exchanges: number of rounds after which at most 1 % of the initial consensus
            error may remain.
        seed: random seed of the values and of the channel.

    Examples:
        >>> mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
        >>> check_channel(dbo.channels.choco(mix, dbo.compressors.top_k(0.5), 0.3), n=4)
    """
    _check.kind(channel, Channel, "channel", "dbo.channels.exact(mix)")
    values = np.random.default_rng(seed).normal(size=(n, 16))
    v = jnp.asarray(values, jnp.result_type(float))

    def send(carry, number):
        v, memory = carry
        key = jax.random.fold_in(jax.random.key(seed), number)
        new, memory, _ = channel.send(key, v, memory)
        # A server answers with the mean; the workers keep their own values.
        kept = v if channel.kind == "server" else new
        return (kept, memory), new

    numbers = jnp.arange(exchanges)
    start = v, channel.init(nodes.zeros(v))
    got = jax.jit(lambda start: jax.lax.scan(send, start, numbers)[1])(start)
    # With error feedback, only the time average of the server's results is exact.
    end = np.asarray(got.mean(0) if channel.kind == "server" else got[-1])
    mean, spread = values.mean(0), np.linalg.norm(values - values.mean(0))
    drift = float(np.linalg.norm(end.mean(0) - mean) * n**0.5 / spread)
    _that(drift < 0.01, f"The mean of the nodes moved by {drift:.2g} of their spread.")
    left = float(np.linalg.norm(end - mean) / spread)
    message = f"{100 * left:.2g} % of the consensus error remains after {exchanges} "
    _that(left < 0.01, f"{message}exchanges.")


def check_hypergradient(
    make: Callable[[Problem], Hypergradient], error: float = 0.01, calls: int = 200
) -> None:
    """Compare an estimator with the exact hypergradient of a quadratic problem.

    Args:
        make: ``problem -> estimator``.
        error: tolerance for the relative error of the mean of the last half of the
            estimates.
        calls: number of estimates at the same x; y and the state are carried over.

    Examples:
        >>> def make(problem):
        ...     inner = dbo.hypergradients.descent(problem, optax.sgd(0.3), 100)
        ...     return dbo.hypergradients.reverse(problem, inner)
        >>> check_hypergradient(make, calls=2)
    """
    rng = np.random.default_rng(0)
    mixed, target = rng.normal(size=(4, 3)), rng.normal(size=4)
    curvature = np.array([0.5, 1.0, 1.5, 2.0])

    def lower(x, y, batch):
        return jnp.sum(curvature * y**2) / 2 - y @ mixed @ x

    def upper(x, y, batch):
        return jnp.sum((y - target) ** 2) / 2 + x @ x / 2

    x = rng.normal(size=3)
    exact = mixed.T @ ((mixed @ x / curvature - target) / curvature) + x
    estimator = make(Problem(upper, lower))
    _check.kind(estimator, Hypergradient, "make(problem)", "dbo.hypergradients.cg(...)")
    start = jnp.asarray(x, jnp.result_type(float)), jnp.zeros(4)

    def estimate(carry, key):
        y, state = carry
        estimates, y, state, _ = estimator.estimate(key, start[0], y, state, None)
        return (y, state), estimates

    keys = jax.random.split(jax.random.key(0), calls)
    first = start[1], estimator.init(*start)
    estimates = np.asarray(jax.jit(lambda: jax.lax.scan(estimate, first, keys)[1])())
    mean = estimates[calls // 2 :].mean(0)
    gap = float(np.linalg.norm(mean - exact) / np.linalg.norm(exact))
    _that(gap <= error, f"The estimates are {100 * gap:.2g} % off the hypergradient.")


def _that(condition: bool | np.bool_, message: str) -> None:
    """Raise an error even under ``python -O``."""
    if not condition:
        raise AssertionError(message)
