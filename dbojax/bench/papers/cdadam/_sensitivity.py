"""CD-Adam's sensitivity to its learning rate: the error of the decoded gradient."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import channels, compressors, optim
from dbojax.base import Channel
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers.cdadam._regression import schedule
from dbojax.bench.papers.paper import Table
from dbojax.bench.problems import Problems
from dbojax.tasks import Task

_RATES, _BATCH = (0.003, 0.01, 0.03), 32
_SETTING = Experiment(task="classification", model="mlp:32")


def _channels() -> dict[str, Channel]:
    sign, exact = compressors.sign(), compressors.identity()
    by_layer = compressors.per_leaf(sign)
    return {
        "signs (CD-Adam)": channels.ef21(sign, sign),
        "signs, a scale for each array": channels.ef21(by_layer, by_layer),
        "signs up, exact down": channels.ef21(sign, exact),
        "exact up, signs down": channels.ef21(exact, sign),
        "exact (AMSGrad)": channels.server(),
    }


def _trained(
    channel: Channel, task: Task, steps: int, rate: jax.Array, batches: Any
) -> jax.Array:
    """Return the test accuracy, and the median relative error before the decay."""
    exchange = optim.communicate(channel, nodes=task.n, axis_name=None)
    amsgrad = optax.chain(
        optim.scale_by_amsgrad(), optax.scale_by_learning_rate(schedule(rate, steps))
    )
    gradient = jax.vmap(jax.grad(task.problem.lower, 1), (None, None, 0))

    def step(carry, batch):
        y, sent, moments = carry
        gradients = gradient((), y, batch.lower)
        decoded, sent = exchange.update(gradients, sent)
        updates, moments = amsgrad.update(decoded, moments)
        mean = jax.tree.map(lambda leaf: leaf.mean(0), gradients)
        error = optax.tree.norm(optax.tree.sub(decoded, mean)) / optax.tree.norm(mean)
        return (optax.apply_updates(y, updates), sent, moments), error

    start = task.y0, exchange.init(task.y0), amsgrad.init(task.y0)
    (y, *_), errors = jax.lax.scan(step, start, batches)
    assert task.score is not None
    accuracy = task.score((), y, task.batch, task.test)["test_accuracy"]
    return jnp.stack([100 * accuracy, jnp.median(errors[: steps // 2])])


def sweep(steps: int, seeds: int) -> dict[str, Any]:
    """Train a small network at several rates, with each direction compressed or not."""
    task = Problems(_SETTING, None).instance(0).task
    draw = jax.jit(jax.vmap(task.sampler(_BATCH), (None, 0)))
    batches = [draw(jax.random.key(seed), jnp.arange(steps)) for seed in range(seeds)]

    def means(channel: Channel) -> list[list[float]]:
        train = jax.jit(lambda *given: _trained(channel, task, steps, *given))
        runs = [[train(rate, each) for each in batches] for rate in _RATES]
        return np.mean(runs, 1).tolist()

    rows = {name: means(channel) for name, channel in _channels().items()}
    return {"steps": steps, "seeds": seeds, "rows": rows}


def table(result: dict[str, Any]) -> Table:
    """Return the table of `sweep`."""
    cells = [["messages", *(f"rate {rate}" for rate in _RATES)]]
    for name, row in result["rows"].items():
        cells.append([name, *("{:.1f} % ({:.2f})".format(*each) for each in row)])
    return Table(
        "Sensitivity to the learning rate",
        f"The problem of CD-Adam in the default benchmark: {_SETTING.model} on "
        f"{_SETTING.data}, {_SETTING.nodes} workers, partition {_SETTING.partition}, "
        f"batch size {_BATCH}, {result['steps']} steps. Test accuracy, and in "
        "parentheses the error of the decoded gradient relative to the workers' mean "
        f"gradient (median before the rate decays). Means of {result['seeds']} orders "
        "of the minibatches.",
        cells,
    )
