"""The loop of `dbo.run`, for the methods of the default benchmark."""

from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from benchmarks.common.timing import Repeated
from benchmarks.performance.gpu.rows import KERNELS, Rival, Row
from dbojax._runner import _chunks
from dbojax.bench.registry.entries import entries_of
from dbojax.bench.registry.trainers import Trainers

METHODS = {
    "C²DFB": "c2dfb",
    "C²DFB+": "c2dfb_plus",
    "EF-SOBA": "ef_soba",
    "EF-SOBA+": "ef_soba_plus",
    "RAFBO": "rafbo",
    "RAFBO+": "rafbo_plus_both",
    "(FG)²U": "fg2u",
    "(FG)²U+": "fg2u_plus_both",
    "CD-Adam": "cd_adam",
    "CD-Adam+": "cd_adam_plus",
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


def loop(label: str, small: bool) -> Iterator[Row]:
    """Yield the row of a method, with its minibatches and its default metrics."""
    del small  # the problems are small anyway
    name = METHODS[label]
    [experiment] = [each for each in dbo.bench.SYSTEMS if name in each.methods]
    [entry] = [each for each in entries_of(experiment) if each.name == name]
    table = Trainers(experiment)
    first = table.run(0, {})
    task = first.instance.task
    method = table[entry].program(first, _chunks.LONGEST)._build([0.01, 0.01])
    state = jax.jit(method.init)(*dbo.replicate((task.x0, task.y0), experiment.nodes))
    batches = entry.method.batches(task, experiment.batch_size)
    jitted, inputs = loop_of(method, jax.random.key(0), state, batches, _chunks.LONGEST)
    compiled = jitted.lower(*inputs).compile()
    leaves, *others, start, _ = inputs
    leaves = jax.tree.map(jnp.copy, leaves)

    def run(many: int) -> None:
        nonlocal leaves
        results = compiled(leaves, *others, start, np.int32(many * 10))
        leaves, *_ = jax.block_until_ready(results)

    yield Row(label, Repeated(run, block=10), {KERNELS: Rival(None, 1.1)})
