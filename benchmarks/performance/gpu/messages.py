"""Compressors and gossip, beside a copy of their input and beside PyTorch."""

import functools
import importlib.util
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from benchmarks.common.timing import Loop
from benchmarks.performance.gpu.rows import Rival, Row, distance, on_cpu
from dbojax.compressors.direct import roundtrip

K, T = dbo.compressors, dbo.topology
HAS_TORCH = importlib.util.find_spec("torch") is not None
SHAPES = (10, 10**5), (8, 10**7)
COMPRESSORS = {
    "top_k(0.01)": K.top_k(0.01),
    "top_k(0.2)": K.top_k(0.2),
    "chunked_top_k(0.01)": K.chunked_top_k(0.01),
    "block_top_k(0.01)": K.block_top_k(0.01),
    "random_k(0.1)": K.random_k(0.1),
    "random_block(0.1)": K.random_block(0.1),
    "dct(top_k(0.01))": K.dct(K.top_k(0.01)),
    "sign()": K.sign(),
    "ternary()": K.ternary(),
    "codebook(3)": K.codebook(3),
    "qsgd(7)": K.qsgd(7),
    "natural()": K.natural(),
    "int8()": K.int8(),
    "cast(bfloat16)": K.cast(jnp.bfloat16),
    "blockwise()": K.blockwise(),
    "blockwise(4, 128, unbiased=True)": K.blockwise(4, 128, unbiased=True),
}
_FRACTIONS = {"top_k(0.01)": 0.01, "top_k(0.2)": 0.2}


def _exponential(n: int, sparse: bool) -> Any:
    directed = T.exponential(n, sparse=sparse)
    return directed.maximum(directed.T)


# The graph, its nodes, and the entries of each.
GRAPHS = {
    "ring of 16": (T.ring, 16, 10**7),
    "ring of 100,000": (T.ring, 10**5, 10**3),
    "star of 1024": (T.star, 1024, 10**5),
    "exponential, 1024": (_exponential, 1024, 10**5),
    "random, 64": (functools.partial(T.erdos_renyi, p=0.3, seed=0), 64, 10**6),
    "random, 4096": (functools.partial(T.erdos_renyi, p=0.008, seed=0), 4096, 10**4),
}


def _timer(f: Callable, v: jax.Array) -> Loop:
    """Time ``f(key, v)``, which the compiler must compute again in each round."""

    def step(carry: tuple, i: jax.Array) -> tuple:
        v, i = jax.lax.optimization_barrier((carry[1], i))
        return f(jax.random.fold_in(jax.random.key(0), i), v), v

    return Loop(step, (v, v), block=5)


def _copy(v: jax.Array) -> Loop:
    return Loop(lambda v, i: -v, v, block=5)


def _direct(compressor: dbo.Compressor, key: jax.Array, v: jax.Array) -> jax.Array:
    """Compress and decode each row, as a channel on one device does."""
    return jax.vmap(roundtrip(compressor))(jax.random.split(key, len(v)), v, v)


def _crossed(compressor: dbo.Compressor, d: int) -> float:
    """Return the largest error if this device encodes for a CPU, or decodes for it."""
    v = np.random.default_rng(0).standard_normal((2, d), np.float32)
    v[1] = v[1].round(2)  # equal magnitudes

    def both_ends(v: jax.Array, payload: Any) -> tuple:
        key = jax.random.key(0)
        own = jax.vmap(compressor.compress)(jax.random.split(key, len(v)), v)
        decoded = jax.vmap(compressor.decompress)(payload, v)
        return own, decoded, _direct(compressor, key, v)

    like = jax.eval_shape(
        jax.vmap(compressor.compress, (None, 0)), jax.random.key(0), v
    )
    zeros = jax.tree.map(lambda a: np.zeros(a.shape, a.dtype), like)
    of_cpu, _, wanted = on_cpu(both_ends, v, zeros)
    ours, *found = jax.jit(both_ends)(v, of_cpu)
    found.append(on_cpu(both_ends, v, ours)[1])
    return float(np.max([distance(each, wanted) for each in found]))


def compressors(names: list[str], shape: tuple[int, int], small: bool) -> Iterator[Row]:
    """Yield a row for each compressor."""
    n, d = (2, 5000) if small else shape
    v = jax.random.normal(jax.random.key(0), (n, d))
    copy = Rival(_copy(v), 5 if shape == SHAPES[-1] else None)
    for name in names:
        ours = _timer(functools.partial(_direct, COMPRESSORS[name]), v)
        rivals = {"a copy": copy}
        if name in _FRACTIONS and HAS_TORCH:
            from benchmarks.performance.gpu import pytorch

            step = functools.partial(pytorch.top_k, pytorch.tensor(v), _FRACTIONS[name])
            wanted = np.sort(abs(np.asarray(ours.carry[0][0])))  # ties may differ
            np.testing.assert_array_equal(np.sort(step()[0].abs().cpu()), wanted)
            rivals["`torch.topk`"] = Rival(pytorch.eager(step), 0.5)
        error = _crossed(COMPRESSORS[name], min(d, 10**6))
        yield Row(f"`{name}`, {n} × {d:,}", ours, rivals, error)


def gossip(name: str, small: bool) -> Iterator[Row]:
    """Yield the row of an uncompressed exchange on a graph."""
    graph, n, d = GRAPHS[name]
    w, d = T.metropolis(graph(n, sparse=True)), 8 if small else d
    channel = dbo.channels.exact(dbo.mixing.mixer(w))
    v = jax.random.normal(jax.random.key(0), (n, d))
    ours = _timer(lambda key, v: channel.send(key, v, channel.init(v))[0], v)
    rivals = {"a copy": Rival(_copy(v), 2 if graph is T.ring else None)}
    wanted = w @ np.asarray(v[:, -8:])
    if HAS_TORCH:
        from benchmarks.performance.gpu import pytorch

        step = pytorch.product(w, v)
        np.testing.assert_allclose(step()[-1][:, -8:].cpu(), wanted, atol=1e-5)
        rivals["cuSPARSE"] = Rival(pytorch.eager(step), 1)
    error = distance(ours.carry[0][:, -8:], wanted)
    yield Row(f"{name} × {d:,}", ours, rivals, error)
