"""The five systems on the network of `examples/slow_link`, for the count of bytes."""

from typing import Any

import jax
import optax

import dbojax as dbo
from benchmarks.performance.network.racers import RACERS
from benchmarks.performance.network.tasks import TASKS
from examples.slow_link import train as example

A, K = dbo.algorithms, dbo.compressors
RATE, LOCAL_STEPS = 0.003, 5
SIZES = {"upper_step": 0.02, "lower_step": 0.05}
SUBMODELS = SIZES | {
    "capacities": [1, 0.5, 0.5, 0.5],
    "labels": ([("_ first", "first"), ("first second", "second")], ("second _", "_")),
}


def built(
    name: str, n: int = example.SITES, *, steps: int = 300, mesh: Any = None
) -> dbo.Algorithm:
    if name.endswith("local steps"):
        racer = RACERS["features"][name]
        settings = racer.first | {"K": LOCAL_STEPS, "updates": LOCAL_STEPS * steps}
        return racer.build(TASKS["features"], settings, mesh)
    problem, ring = example.problem, dbo.topology.ring(n)
    adam = optax.adam(optax.linear_schedule(RATE, 0, steps))
    clip = optax.clip_by_global_norm(1.0)

    def plus(*transforms: Any) -> optax.GradientTransformation:
        return dbo.optim.cd_adam_plus(optax.chain(*transforms), nodes=n, chunks=True)

    def whole(*transforms: Any) -> dbo.Algorithm:
        def loss(_: Any, network: Any, batch: Any) -> jax.Array:
            return example.upper(*network, batch)

        return A.single_level(dbo.Problem(loss, loss), optax.chain(*transforms))

    return {
        "EF-SOBA": lambda: A.ef_soba(problem, compressor=K.random_k(0.1), **SIZES),
        "EF-SOBA+": lambda: A.ef_soba_plus(problem, steps, chunks=True),
        "C²DFB": lambda: A.c2dfb(problem, graph=ring, compressor=K.top_k(0.3), **SIZES),
        "C²DFB+": lambda: A.c2dfb_plus(problem, steps, graph=ring),
        "CD-Adam": lambda: whole(dbo.optim.cd_adam(RATE, K.sign(), nodes=n)),
        "CD-Adam+": lambda: whole(plus(adam)),
        "CD-Adam+, clipped AdamW": lambda: whole(plus(clip, optax.adamw(RATE))),
        "RAFBO": lambda: dbo.federated.rafbo(problem, rescale=False, **SUBMODELS),
        "RAFBO+": lambda: dbo.federated.rafbo_plus(problem, rescale="io", **SUBMODELS),
        "(FG)²U": lambda: A.fg2u(
            problem, inner_steps=2, upper_step=1e-3, lower_step=0.05
        ),
        "(FG)²U+": lambda: A.fg2u_plus(
            problem, inner_steps=2, windows=2, depth=2, **SIZES
        ),
    }[name]()


def start(name: str, seed: int) -> tuple:
    """Return x and y; CD-Adam trains the whole network as y."""
    return ((), example.initial(seed)) if "CD-Adam" in name else example.initial(seed)


def batches(name: str, train: Any) -> Any:
    data = train if "Adam" in name else example.levels(train)
    sampler = dbo.data.samplers.minibatches(data, example.BATCH)
    if name.endswith("local steps"):
        return dbo.data.samplers.fresh_rounds(sampler, LOCAL_STEPS)
    return sampler
