"""The time and the bytes of a step in which 20 of many unequal clients take part."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from benchmarks.common import timing
from benchmarks.common.report import table

ENTRIES, PRESENT, CHUNK = 200, 20, 50


def upper(x: Any, y: Any, batch: dbo.Shard) -> jax.Array:
    return batch.mean((batch.data[0] @ y - batch.data[1]) ** 2)


PROBLEM = dbo.Problem(upper, lambda x, y, b: upper(x, y, b) + jnp.sum((y - x) ** 2) / 2)


def clients(n: int) -> dbo.Batch:
    """Return two lists of regression data, with 2 to 200 rows for each client."""
    rng = np.random.default_rng(0)
    truth = rng.normal(size=ENTRIES) / ENTRIES**0.5
    sizes = rng.lognormal(2.3, 0.9, n).clip(2, 200).astype(int)

    def rows(size: int) -> tuple[np.ndarray, np.ndarray]:
        inputs = rng.standard_normal((size, ENTRIES), np.float32)
        return inputs, np.float32(rng.normal(inputs @ truth, 0.3))

    return dbo.Batch([*map(rows, sizes)], [*map(rows, sizes)])


def methods(n: int) -> dict[str, dbo.Algorithm]:
    steps = {"upper_step": 0.02, "lower_step": 0.005, "participants": PRESENT}
    uplink = dbo.channels.ef14(dbo.compressors.blockwise())
    return {
        "SOBA": dbo.algorithms.soba(PROBLEM, channel=dbo.channels.server(), **steps),
        "SOBA, compressed uplink": dbo.algorithms.soba(
            PROBLEM, channel=uplink, **steps
        ),
        "RAFBO": dbo.federated.rafbo(PROBLEM, capacities=[1.0] * n, **steps),
        "EF-SOBA+": dbo.algorithms.ef_soba_plus(PROBLEM, 200, participants=PRESENT),
    }


def measured(method: dbo.Algorithm, n: int, sampler: Callable) -> tuple[float, int]:
    """Return the seconds of a step after the first chunk, and its bytes."""
    state, marks = method.init(*jnp.zeros((2, n, ENTRIES))), []

    def mark(state: Any) -> float:
        marks.append(timing.now())
        return 0.0

    options = {"every": CHUNK, "measure": CHUNK, "evaluate": mark}
    _, history = dbo.run(
        method, jax.random.key(0), state, sampler, 3 * CHUNK, **options
    )
    return np.diff(marks).mean() / CHUNK, history["total_bytes"][0]


def lines() -> list[str]:
    rows = []
    for n in 2000, 20_000:
        lists = clients(n)
        sampler = dbo.data.samplers.minibatches(lists, 8, ragged=True)
        held = jax.make_jaxpr(sampler)(jax.random.key(0), 0).consts
        held, given = (sum(a.nbytes for a in jax.tree.leaves(t)) for t in (held, lists))
        for name, method in methods(n).items():
            seconds, sent = measured(method, n, sampler)
            rows.append(
                {
                    "method": name,
                    "clients": n,
                    "CPU ms in a step": f"{1e3 * seconds:.1f}",
                    "kB in a step": f"{sent / 1e3:.0f}",
                    "memory of the sampler over the data": f"{held / given:.3f}",
                }
            )
            print(*rows[-1].values(), flush=True)
    return table(rows)
