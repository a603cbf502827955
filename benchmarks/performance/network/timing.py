"""One run to the target, in the simulation or in a process of the race."""

import functools
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from benchmarks.performance.network.racers import Racer, Settings, exchanges
from benchmarks.performance.network.tasks import Task
from dbojax._runner.callbacks import Watcher
from examples.slow_link.train import SITES

Run = dict[str, Any]  # lists with an entry for each evaluation


def interval(settings: Settings) -> int:
    """Return the steps between evaluations: a 25th of the plan, but at most five."""
    return int(np.clip(exchanges(settings) // 25, 1, 5))


@functools.partial(jax.jit, static_argnums=0)
def accuracy(logits: Callable, solution: tuple, data: tuple) -> jax.Array:
    """Score each site's model, or the common one, on that site's images."""
    x, y = jax.tree.map(lambda a: jnp.broadcast_to(a, (SITES, *a.shape[1:])), solution)
    return jnp.mean(dbo.nodes.vmap(logits)(x, y, data[0]).argmax(-1) == data[1])


def batches(task: Task, racer: Racer, settings: Settings, train: tuple) -> Any:
    data = train if racer.data == "rows" else task.levels(train)
    if racer.data == "whole":
        return data
    sampler = dbo.data.samplers.minibatches(data, settings["batch"])
    if "K" in settings:
        return dbo.data.samplers.fresh_rounds(sampler, settings["K"])
    return sampler


def traffic(metrics: Any) -> dbo.Traffic:
    return metrics["traffic"] if isinstance(metrics, dict) else metrics.traffic


def without_metrics(method: dbo.Algorithm) -> dbo.Algorithm:
    """Keep only the count of the bytes, since the baselines have no other metrics."""

    @functools.wraps(method.step)
    def step(key: jax.Array, state: Any, batch: Any) -> Any:
        state, metrics = method.step(key, state, batch)
        return state, {"traffic": traffic(metrics)}

    return dbo.Algorithm(method.init, step).with_solution(method.solution)


def timed(
    task: Task,
    method: dbo.Algorithm,
    settings: Settings,
    given: tuple,
    scored: tuple,
    gives_up: Callable[[Run], bool] = lambda run: False,
) -> Run:
    """Run until the target; ``given`` has the key, the state and the batches."""
    columns = {"steps": "step", "seconds": "seconds", "rounds": "rounds"}
    columns |= {"reported": "total_bytes"}
    run: Run = {name: [] for name in [*columns, "accuracy", "cpu"]}
    resumed = time.process_time()

    def look(state: Any, history: dbo.History) -> None:
        nonlocal resumed
        run["cpu"].append(time.process_time() - resumed)
        for name, column in columns.items():
            run[name].append(history[column][-1].item())
        score = float(accuracy(task.logits, method.solution(state), scored))
        run["accuracy"].append(score)
        if score >= task.target or gives_up(run):
            raise dbo.Stop
        resumed = time.process_time()

    options = {"every": interval(settings), "stop_on_nonfinite": False}
    dbo.run(method, *given, exchanges(settings), callbacks=[Watcher(look)], **options)
    return run


def computing(run: Run) -> float:
    """Return the CPU seconds of the steps; the first chunk includes the compilation."""
    chunks = run["steps"][-1] / run["steps"][0]
    return chunks * float(np.median(run["cpu"][1:] or [0]))
