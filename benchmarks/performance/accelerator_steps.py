"""The loops of `dbo.run` on one device, as programs for `accelerators.py --steps`."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from benchmarks.performance.accelerator_cases import Program
from dbojax._runner import _chunks
from dbojax.bench.registry.entries import entries_of
from dbojax.bench.registry.trainers import Trainers

_MANY = {"nodes": 100, "partition": "iid"}
# A method of the default benchmark, and changes to its experiment.
STEPS: dict[str, tuple[str, dict[str, Any]]] = {
    "C²DFB": ("c2dfb", {}),
    "C²DFB+": ("c2dfb_plus", {}),
    "EF-SOBA": ("ef_soba", {}),
    "EF-SOBA+": ("ef_soba_plus", {}),
    "RAFBO": ("rafbo", {}),
    "RAFBO+": ("rafbo_plus_both", {}),
    "(FG)²U": ("fg2u", {}),
    "(FG)²U+": ("fg2u_plus_both", {}),
    "CD-Adam": ("cd_adam", {}),
    "CD-Adam+": ("cd_adam_plus", {}),
    "C²DFB, MNIST, 100 nodes": ("c2dfb", _MANY | {"data": "mnist", "samples": 14400}),
    "RAFBO, 320 units, 100 nodes": ("rafbo", _MANY | {"model": "mlp:320"}),
}


class _StoppedError(Exception):
    """`dbo.run` was about to compile its loop."""


def loop_of(*arguments: Any) -> tuple[Callable, tuple]:
    """Return the jitted loop that ``dbo.run(*arguments)`` compiles, and its inputs."""
    with mock.patch.object(_chunks, "executables") as executables:
        lower = executables.kept.return_value.lower
        lower.side_effect = _StoppedError
        try:
            dbo.run(*arguments)
        except _StoppedError:
            _, make = executables.kept.call_args.args
            return make(), lower.call_args.args
    raise RuntimeError("`dbo.run` has compiled its loop in another way.")


def program(name: str, changes: dict[str, Any], mesh: jax.sharding.Mesh) -> Program:
    """The loop of a method, with its minibatches and its default metrics."""
    [system] = [each for each in dbo.bench.SYSTEMS if name in each.methods]
    experiment = dataclasses.replace(system, **changes)
    [entry] = [each for each in entries_of(experiment) if each.name == name]
    table = Trainers(experiment)
    run = table.run(0, {})
    task = run.instance.task
    method = table[entry].program(run, _chunks.LONGEST)._build([0.1, 0.1])
    start = dbo.replicate((task.x0, task.y0), experiment.nodes)
    state = jax.tree.map(_zeros, jax.eval_shape(method.init, *start))
    batches = entry.method.batches(task, experiment.batch_size)
    loop, inputs = loop_of(method, jax.random.key(0), state, batches, _chunks.LONGEST)
    device = jax.NamedSharding(mesh, jax.P())

    def on_device(array: Any) -> jax.ShapeDtypeStruct:
        kind = jax.typeof(array)
        return jax.ShapeDtypeStruct(
            kind.shape, kind.dtype, sharding=device, weak_type=kind.weak_type
        )

    return Program(loop, jax.tree.map(on_device, inputs), donated=(0,))


def _zeros(like: jax.ShapeDtypeStruct) -> jax.Array:
    """Return a leaf of a state, since compiling ``init`` would take long."""
    if jnp.issubdtype(like.dtype, jax.dtypes.prng_key):
        return jax.random.split(jax.random.key(0), like.shape)
    return jax.device_put(np.zeros(like.shape, like.dtype))


def programs() -> dict[str, Callable[[jax.sharding.Mesh], Program]]:
    """Return the programs by the names of their rows."""
    return {row: functools.partial(program, *step) for row, step in STEPS.items()}
