"""Each method takes a task, a seed and a learning rate, and trains at four sites."""

from typing import Any, NamedTuple

import jax
import numpy as np
import optax

import dbojax as dbo
from benchmarks.networks.tasks import Task
from examples.fine_tuning.split import IS_WRONG, SITES

BATCH, RING = 8, dbo.topology.ring(SITES)


class End(NamedTuple):
    x: Any  # of the first site
    y: Any
    history: dbo.History
    megabytes: float

    def after(self, first: End) -> End:
        return self._replace(megabytes=first.megabytes + self.megabytes)


def _run(method: dbo.Algorithm, task: Task, seed: int, batch: int = BATCH) -> End:
    state = method.init(*dbo.replicate((task.x, task.y), SITES))
    given = jax.random.key(seed), state, dbo.data.samplers.minibatches(task.data, batch)
    state, history = dbo.run(method, *given, task.steps, measure=5, donate=True)
    x, y = jax.tree.map(lambda a: np.array(a[0]), method.solution(state))
    return End(x, y, history, history["total_bytes"][-1] / 1e6)


def server(task: Task, seed: int, rate: float | None = None, **options: Any) -> End:
    """EF-SOBA+; with a rate, Adam is its `lower_step`."""
    options["lower_step"] = rate and optax.adam(task.schedule(rate))
    method = dbo.algorithms.ef_soba_plus(task.problem, task.steps, **options)
    return _run(method, task, seed)


def ring(task: Task, seed: int, rate: float | None = None, **options: Any) -> End:
    options["lower_step"] = rate and optax.adam(task.schedule(rate))
    method = dbo.algorithms.c2dfb_plus(task.problem, task.steps, graph=RING, **options)
    return _run(method, task, seed)


def hasty(task: Task, seed: int, rate: float) -> End:
    return server(task, seed, upper_step=optax.adam(task.schedule(rate)))


def rafbo(task: Task, seed: int, rate: float) -> End:
    method = dbo.federated.rafbo_plus(
        task.problem,
        capacities=[1.0] * SITES,
        labels=("source", None),
        upper_step=optax.adam(task.schedule(0.2)),
        lower_step=task.schedule(rate),
        local_steps=1,
    )
    return _run(method, task, seed)


def plain(task: Task, seed: int, rate: float, batch: int = BATCH) -> End:
    adam = optax.adam(task.schedule(rate))
    return _run(dbo.algorithms.single_level(task.problem, adam), task, seed, batch)


def good(task: Task, seed: int, rate: float, kept: np.ndarray = ~IS_WRONG) -> End:
    """Deal the rows of the kept sources to the sites, so that all batches are full."""
    own = kept[task.data.lower[2]]
    rows = tuple(np.resize(a[own], a.shape) for a in task.data.lower)
    return plain(task._replace(data=task.data._replace(lower=rows)), seed, rate)


def weighted(task: Task, seed: int, rate: float) -> End:
    """Give the wrong sources the weight 0; they still fill their part of each batch."""
    return plain(task._replace(x=np.float32(np.where(IS_WRONG, -20, 20))), seed, rate)


def trusted(task: Task, seed: int, rate: float) -> End:
    inputs, labels = task.data.upper
    data = task.data._replace(lower=(inputs, labels, np.zeros_like(labels)))
    return plain(task._replace(data=data, steps=100), seed, rate)


def afterward(task: Task, seed: int, rate: float, first: End) -> End:
    return trusted(task._replace(y=first.y), seed, rate).after(first)


def filtered(task: Task, seed: int, rate: float, first: End) -> End:
    """Drop the sources whose agreement with the first model is below the midrange."""
    inputs, labels, sources = map(np.concatenate, task.data.lower)
    hits = np.bincount(sources, task.predictions(first.x, first.y, inputs) == labels)
    return good(task, seed, rate, 2 * hits >= hits.min() + hits.max()).after(first)


def probe(task: Task, seed: int, rate: float) -> End:
    problem = task.problem._replace(lower=task.problem.upper)
    return plain(task._replace(problem=problem), seed, rate, 2 * BATCH)


def adamw(task: Task, seed: int, rate: float, compressed: bool = False) -> End:
    """Train the encoder at this rate together with its head, whose rate is 0.01.

    A step takes as many rows as a bilevel method draws for both of its levels.
    """

    def loss(_: Any, both: Any, batch: Any) -> jax.Array:
        return task.problem.upper(*both, batch)

    parts = {i: optax.adamw(task.schedule(own)) for i, own in enumerate((rate, 0.01))}
    optimizer = optax.partition(parts, (0, 1))
    if compressed:
        optimizer = dbo.optim.cd_adam_plus(optimizer, nodes=SITES)
    method = dbo.algorithms.single_level(dbo.Problem(loss, loss), optimizer)
    end = _run(method, task._replace(x=(), y=(task.x, task.y)), seed, 2 * BATCH)
    return end._replace(x=end.y[0], y=end.y[1])
