"""Time fast kernels beside the plain lines that they replace.

    python -m benchmarks.performance.kernels

Everything runs on one core, in float32.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from benchmarks.common.report import header, quartiles, table
from benchmarks.common.timing import called, in_turns, prepare
from dbojax import mixing
from dbojax._helpers import _trees
from dbojax.compressors import _bits, _kernels

prepare()
NODES, TURNS = 10, 15
KEY = jax.random.key(0)
GRAPH = np.add.outer(np.arange(NODES), np.arange(NODES)) % NODES  # all neighbours
WEIGHTS = np.random.default_rng(0).dirichlet(np.ones(NODES), NODES).astype(np.float32)


def plain_combine(v):
    return sum(WEIGHTS[:, k, None] * v[GRAPH[:, k]] for k in range(NODES))


def plain_largest(v):
    return jnp.sort(jax.lax.top_k(jnp.abs(v), 10_000)[1])


def plain_ones(words):
    bits = words[:, None] >> np.arange(32, dtype=np.uint32) & 1
    return jnp.nonzero(bits.ravel(), size=100_000)[0]


def normal(*shape):
    return jax.random.normal(KEY, shape)


# Name and size: the fast function, the plain one, and the argument of both.
CASES = {
    "`node_mean`, 64 nodes, d = 1e5": (
        _trees.node_mean,
        functools.partial(jnp.mean, axis=0),
        normal(64, 100_000),
    ),
    "`combine`, 10 nodes, all neighbours, d = 1e5": (
        lambda v: mixing.combine(v, GRAPH, WEIGHTS),
        plain_combine,
        normal(NODES, 100_000),
    ),
    "`uniform`, d = 1e5": (
        lambda key: _kernels.uniform(key, (100_000,), jnp.float32),
        lambda key: jax.random.uniform(key, (100_000,)),
        KEY,
    ),
    "`largest`, d = 1e5, k = 1e4": (
        lambda v: _kernels.largest(v, 10_000),
        plain_largest,
        normal(100_000),
    ),
    "`largest_rows`, 64 nodes, 100 rows, 1e3 columns": (
        jax.vmap(_kernels.largest_rows),
        jax.vmap(lambda v: jnp.argmax(jnp.abs(v), axis=0)),
        normal(64, 100, 1000),
    ),
    "`ones`, 3e5 bits, k = 1e5": (
        lambda words: _bits.ones(words, 100_000),
        plain_ones,
        jax.random.bits(KEY, (300_000 // 32,), jnp.uint32),
    ),
}


def main():
    rows = []
    for name, (fast, plain, given) in CASES.items():
        timers = {}
        for label, function in {"fast": fast, "plain": plain}.items():
            compiled = jax.jit(function)
            jax.block_until_ready(compiled(given))
            timers[label] = called(
                lambda f=compiled, given=given: [f(given) for _ in range(10)]
            )
        seconds = in_turns(timers, TURNS)
        rows.append(
            {
                "function": name,
                "ms": quartiles(100 * seconds["fast"]),
                "plain, ms": quartiles(100 * seconds["plain"]),
                "ratio": quartiles(seconds["plain"] / seconds["fast"], 1),
            }
        )
    lines = [*table(rows), "", f"{header()}."]
    print(*lines, sep="\n")


if __name__ == "__main__":
    main()
