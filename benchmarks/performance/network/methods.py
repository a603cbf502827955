"""The five systems and their baselines, on the network of `examples/slow_link`."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

import dbojax as dbo
from examples.slow_link import train as example

A, C, K = dbo.algorithms, dbo.channels, dbo.compressors
HALF = K.cast(jnp.bfloat16)
SIZES = {"upper_step": 0.02, "lower_step": 0.05}
SUBMODELS = SIZES | {
    "capacities": [1, 0.5, 0.5, 0.5],
    "labels": ([("_ first", "first"), ("first second", "second")], ("second _", "_")),
}
# Each racer has its baseline.
PAIRS = {"EF-SOBA+": "SOBA", "C²DFB+": "C²DFB, dense", "CD-Adam+": "Adam"}


def built(
    name: str,
    n: int = example.SITES,
    *,
    steps: int = 300,
    rate: Any = 0.003,
    reach: Any = 1.0,
    lower_step: Any = 0.05,
    penalty: Any = 10.0,
) -> dbo.Algorithm:
    """Return a method; all settings but ``steps`` may be traced."""
    problem, ring = example.problem, dbo.topology.ring(n)
    adam = optax.adam(lambda t: rate * jnp.clip(1 - t / steps, 0, 1))
    clip = optax.clip_by_global_norm(1.0)
    tuned = {"upper_step": adam, "lower_step": lower_step}
    server = C.server(HALF, HALF, chunks=True)
    mix = dbo.mixing.mixer(dbo.topology.metropolis(ring))
    gossip = {
        "channel": C.choco(mix, HALF, 1.0),
        "lower_channel": C.choco(mix, HALF, 0.6),
    }

    def plus(*transforms: Any) -> optax.GradientTransformation:
        return dbo.optim.cd_adam_plus(optax.chain(*transforms), nodes=n, chunks=True)

    def whole(*transforms: Any) -> dbo.Algorithm:
        def loss(_: Any, network: Any, batch: Any) -> jax.Array:
            return example.upper(*network, batch)

        return A.single_level(dbo.Problem(loss, loss), optax.chain(*transforms))

    return {
        "SOBA": lambda: A.soba(problem, channel=server, **tuned),
        "EF-SOBA": lambda: A.ef_soba(problem, compressor=K.random_k(0.1), **SIZES),
        "EF-SOBA+": lambda: A.ef_soba_plus(problem, steps, reach=reach, chunks=True),
        "C²DFB, dense": lambda: A.c2dfb(problem, penalty=penalty, **gossip, **tuned),
        "C²DFB": lambda: A.c2dfb(problem, graph=ring, compressor=K.top_k(0.3), **SIZES),
        "C²DFB+": lambda: A.c2dfb_plus(problem, steps, graph=ring, reach=reach),
        "Adam": lambda: whole(dbo.communicate(server, nodes=n), adam),
        "CD-Adam": lambda: whole(dbo.optim.cd_adam(rate, K.sign(), nodes=n)),
        "CD-Adam+": lambda: whole(plus(adam)),
        "CD-Adam+, clipped AdamW": lambda: whole(plus(clip, optax.adamw(rate))),
        "RAFBO": lambda: dbo.federated.rafbo(problem, **SUBMODELS),
        "RAFBO+": lambda: dbo.federated.rafbo_plus(problem, **SUBMODELS),
        "(FG)²U": lambda: A.fg2u(
            problem, inner_steps=2, upper_step=1e-3, lower_step=0.05
        ),
        "(FG)²U+": lambda: A.fg2u_plus(
            problem, inner_steps=2, windows=2, depth=2, **SIZES
        ),
    }[name]()


def start(name: str, seed: int) -> tuple:
    """Return x and y; an optimizer trains the whole network as y."""
    return ((), example.initial(seed)) if "Adam" in name else example.initial(seed)


def traffic(metrics: Any) -> dbo.Traffic:
    return metrics["traffic"] if isinstance(metrics, dict) else metrics.traffic


def batches(train: Any) -> Any:
    return dbo.data.samplers.minibatches(dbo.Batch(train, train), example.BATCH)


@jax.jit
def accuracy(solution: tuple, data: Any) -> jax.Array:
    x, y = solution
    if not x:
        x, y = jax.tree.map(lambda a: a.repeat(example.SITES, 0), y)
    return example.accuracy(x, y, data)
