"""The methods of the two races, and the settings at which their searches start.

``updates`` is the number of local steps over which the learning rates decay, and ``K``
the number in an exchange. The outer momentum is 1 - 1 / ``memory``.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

import dbojax as dbo
from benchmarks.performance.network.local import exchanging
from benchmarks.performance.network.tasks import Task
from examples.slow_link.train import SITES

A, C = dbo.algorithms, dbo.channels
HALF, TERNARY = dbo.compressors.cast(jnp.bfloat16), dbo.compressors.blockwise()
BFLOAT16 = C.server(HALF, HALF, chunks=True)
COMPRESSED = C.ef14(TERNARY, TERNARY)
RING = dbo.topology.ring(SITES)
Settings = dict[str, Any]


class Racer(NamedTuple):
    build: Callable[[Task, Settings, Any], dbo.Algorithm]  # the last is a mesh or None
    first: Settings
    data: str = "levels"  # "rows": one level gets all rows; "whole": it samples itself


def exchanges(s: Settings) -> int:
    return s["updates"] // s.get("K", 1)


def _adam(rate: float, updates: int) -> optax.GradientTransformation:
    """Return Adam with a linear decay; arrays let all trials share an executable."""
    peak, last = jnp.float32(rate), jnp.float32(updates)
    return optax.adam(lambda t: peak * jnp.clip(1 - t / last, 0, 1))


def _plus(task: Task, s: Settings, mesh: Any, **options: Any) -> dbo.Algorithm:
    """Return EF-SOBA+, or C²DFB+ if the options have a graph."""
    if "K" in s:
        options["local_steps"] = s["K"]
    if "inner_steps" in s:
        options["inner_steps"] = s["inner_steps"]
    if "lower_rate" in s:
        options["lower_step"] = _adam(s["lower_rate"], s["updates"])
    if "upper_rate" in s:
        options.setdefault("upper_step", _adam(s["upper_rate"], s["updates"]))
    if "reach" in s and "upper_step" not in options:
        options["reach"] = s["reach"]
    factory = A.c2dfb_plus if "graph" in options else A.ef_soba_plus
    return factory(task.problem, exchanges(s), **options)


def _averaged(
    inner: Any, s: Settings, mesh: Any, channel: dbo.Channel, **options: Any
) -> optax.GradientTransformationExtraArgs:
    outer = optax.sgd(1.0)
    if "memory" in s:
        momentum = jnp.float32(max(0, 1 - 1 / s["memory"]))
        outer = optax.sgd(1.0, momentum, nesterov=True)
    options |= {"nodes": SITES, "mesh": mesh}
    return dbo.optim.local_updates(inner, outer, channel, s["K"], **options)


def _local_adam(task: Task, s: Settings, mesh: Any, **options: Any) -> dbo.Algorithm:
    """Train x and y as one network: DiLoCo, or Adam with control variates."""

    def gradient(network: tuple, batch: tuple) -> tuple:
        return jax.grad(task.problem.upper, (0, 1))(*network, batch)

    tx = _averaged(_adam(s["rate"], s["updates"]), s, mesh, **options)
    return exchanging(tx, lambda *network: network, gradient, lambda network: network)


def _fedbio(task: Task, s: Settings, mesh: Any, **options: Any) -> dbo.Algorithm:
    """Average x, y and z. A network as y gets the penalty and Adam, as in ours."""
    if is_network := "lower_rate" in s:
        oracle = dbo.oracles.penalty(task.problem, 2.0)
        lower = _adam(s["lower_rate"], s["updates"])
    else:
        oracle = dbo.oracles.soba(task.problem)
        lower = optax.sgd(jnp.float32(s["lower_step"]))

    def start(x: Any, y: Any) -> tuple:
        return x, y, oracle.init(x, y)[0]

    def directions(variables: tuple, batch: dbo.Batch) -> tuple:
        return tuple(oracle.directions(None, *variables, (), batch)[0])

    parts = {"upper": _adam(s["upper_rate"], s["updates"]), "lower": lower}
    inner = optax.partition(parts, ("upper", "lower", "lower"))
    tx = _averaged(inner, s, mesh, **options)
    return exchanging(tx, start, directions, lambda v: (v[0], v[1 + is_network]))


def _simfbo(task: Task, s: Settings, mesh: Any) -> dbo.Algorithm:
    labels = [("_ first", "first"), ("first second", "second")], ("second _", "_")
    layout = dbo.federated.layout(*task.start(0), labels)
    return dbo.federated.simfbo(
        task.problem,
        channel=dbo.federated.channel(dbo.federated.fleet(layout, [1.0] * SITES)),
        upper_step=jnp.float32(s["upper_step"]),
        lower_step=jnp.float32(s["lower_step"]),
        local_steps=s["K"],
        server_steps=(jnp.float32(s["server_step"]),) * 3,
        sample=dbo.data.samplers.local(s["batch"]),
    )


def _powersgd(task: Task, s: Settings, mesh: Any) -> dbo.Algorithm:
    """Simulate what `pytorch.py` runs, for the search."""

    def loss(_: Any, network: tuple, batch: tuple) -> jax.Array:
        return task.problem.upper(*network, batch)

    average = dbo.optim.low_rank_updates(s["rank"], nodes=SITES)
    optimizer = optax.chain(average, _adam(s["rate"], s["updates"]))
    method = A.single_level(dbo.Problem(loss, loss), optimizer)
    method = method._replace(init=lambda x, y, init=method.init: init((), (x, y)))
    return method.with_solution(lambda state: state.y)


def _racer(build: Callable, first: Settings, data: str = "levels", **options: Any):
    return Racer(functools.partial(build, **options), first, data)


_FEDBIO = {"K": 20, "batch": 64, "updates": 600, "memory": 2.0}
_FEDBIO |= {"upper_rate": 0.005, "lower_step": 0.01}
_DILOCO = {"K": 20, "batch": 64, "updates": 600, "memory": 2.0, "rate": 0.005}
_LOCAL = {"K": 10, "batch": 128, "updates": 600, "reach": 1.0}
_SIMFBO = {"K": 20, "batch": 64, "updates": 1600, "upper_step": 0.05}
_SIMFBO |= {"lower_step": 0.01, "server_step": 1.0}
_WEIGHTS = {"batch": 128, "updates": 100, "lower_rate": 0.01, "upper_rate": 0.2}
_LOCAL_WEIGHTS = {"K": 10, "batch": 64, "updates": 400}
_LOCAL_WEIGHTS |= {"lower_rate": 0.003, "upper_rate": 0.1}

RACERS: dict[str, dict[str, Racer]] = {
    "features": {
        "EF-SOBA+, local steps": _racer(_plus, _LOCAL),
        "EF-SOBA+": _racer(_plus, {"batch": 128, "updates": 150, "reach": 0.5}),
        "FedBiO, bfloat16": _racer(_fedbio, _FEDBIO, channel=BFLOAT16),
        "FedBiO, compressed": _racer(
            _fedbio, _FEDBIO | {"batch": 128}, channel=COMPRESSED
        ),
        "SimFBO": _racer(_simfbo, _SIMFBO, "whole"),
        "C²DFB+, local steps": _racer(_plus, _LOCAL, graph=RING),
        "C²DFB+": _racer(
            _plus,
            {"inner_steps": 2, "batch": 128, "updates": 200, "reach": 0.5},
            graph=RING,
        ),
        "Adam, local steps": _racer(
            _local_adam,
            {"K": 20, "batch": 64, "updates": 1200, "rate": 0.005},
            "rows",
            channel=COMPRESSED,
            control_variates=True,
        ),
        "DiLoCo, bfloat16": _racer(
            _local_adam, _DILOCO | {"K": 40}, "rows", channel=BFLOAT16
        ),
        "DiLoCo, compressed": _racer(_local_adam, _DILOCO, "rows", channel=COMPRESSED),
        "PowerSGD": _racer(
            _powersgd, {"rank": 4, "batch": 256, "updates": 150, "rate": 0.01}, "rows"
        ),
    },
    "sources": {
        "EF-SOBA+, local steps": _racer(_plus, _LOCAL_WEIGHTS),
        "EF-SOBA+": _racer(_plus, _WEIGHTS),
        "EF-SOBA+, bfloat16": _racer(_plus, _WEIGHTS, compressor=HALF),
        "FedBiO, bfloat16": _racer(
            _fedbio, _LOCAL_WEIGHTS | {"memory": 2.0}, channel=BFLOAT16
        ),
        "FedBiO, compressed": _racer(
            _fedbio, _LOCAL_WEIGHTS | {"memory": 2.0}, channel=COMPRESSED
        ),
    },
}
FROZEN = _racer(_plus, _LOCAL_WEIGHTS, upper_step=optax.set_to_zero())
