"""The steps of `dbojax bench`, as programs for `accelerators.py --bench`."""

import dataclasses
import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp

import dbojax as dbo
from benchmarks.performance.accelerator_cases import Program, copied
from dbojax.bench.registry.entries import Entry, entries_of
from dbojax.bench.registry.trainers import Trainers


def program(experiment: dbo.bench.Experiment, entry: Entry, mesh, params) -> Program:
    """One step with the drawing of its minibatch, with two nodes on each device."""
    del params
    n = 2 * mesh.size
    table = Trainers(dataclasses.replace(experiment, nodes=n))
    trainer, run = table[entry], table.run(0, {})
    # The data stay on this machine, and only their shapes are used.
    trainer.setting = dataclasses.replace(trainer.setting, mesh=mesh)
    task, method = run.instance.task, trainer.program(run)

    def step(sizes, key, state, data):
        if experiment.batch_size is not None:
            data = dbo.data.samplers.minibatches(data, experiment.batch_size)(key, 0)
        return method.step(sizes, key, state, data)

    sizes, key = jax.eval_shape(lambda: (jnp.ones(2), jax.random.key(0)))
    state = jax.eval_shape(method.init, sizes, task.x0, task.y0)
    data = jax.eval_shape(lambda: task.batch)
    args = sizes, copied(key, mesh), *dbo.place((state, data), mesh, n)
    return Program(step, args, donated=(2,))


def programs() -> dict[str, Callable]:
    """Return the methods of the default benchmark; a control has the same program."""
    return {
        f"bench, {entry.name}": functools.partial(program, experiment, entry)
        for experiment in dbo.bench.SYSTEMS
        for entry in entries_of(experiment)
        if not entry.control
    }
