"""The methods of source weighting, and their training."""

import bisect
import os
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import channels, compressors, nodes, oracles
from dbojax._compose.compose import local_update
from dbojax._helpers import _check, _trees
from dbojax._runner import run
from dbojax.algorithms import Phase, compose, source_weighting
from dbojax.base import Algorithm, Calls, Compressor, Oracle, Traffic, Tree, by_level
from dbojax.channels.relay import flooding
from dbojax.compressors.direct import message_bytes
from dbojax.data import samplers
from dbojax.strategies import allreduce
from dbojax.tasks import Task

_PENALTY = 10.0
_MOMENTUM = 0.5  # of Adam; with 0.9 the dense baselines end worse in 240 steps
_TRAVEL = 4.5  # by default, a run can move a typical logit this far
_CHUNKS = 10  # of a run; each ends with a checkpoint


class Training(NamedTuple):
    """Options common to all methods. Steps are gradient steps of each node."""

    graph: Any
    steps: int
    batch_size: int  # per node
    local_steps: int = 8  # per round of the relayed methods
    budget: float = 0.01  # their bytes per link, as a fraction of dense all-reduce

    def schedule(self, peak: float | jax.Array) -> optax.Schedule:
        """Return a linear warmup over 4 % of the steps, and a linear decay."""
        rise = max(1, self.steps // 24)
        fall = max(1, self.steps - rise)
        return lambda t: peak * jnp.minimum((t + 1) / rise, (self.steps - t) / fall)

    def adam(
        self, peak: float | jax.Array, b1: float = _MOMENTUM
    ) -> optax.GradientTransformation:
        """Return the optimizer of the model."""
        return optax.adam(self.schedule(peak), b1, b2=0.99)


class Recipe(NamedTuple):
    """A method, and how to run and read it."""

    method: Algorithm
    local_steps: int | None = None  # per step of a method that takes inner batches
    model: str = "y"  # the field of its state that never trains on validation data


class Trained(NamedTuple):
    """The result of one method."""

    params: Tree
    steps: np.ndarray  # (t,), gradient steps so far, from 0
    weights: np.ndarray  # (t, n), of the sources after these steps
    link_bytes: float  # on one directed link, in the whole run
    losses: dict[str, float]  # from the task's `evaluate`


def dense_uniform(
    task: Task, training: Training, rate: Any, b1: float = _MOMENTUM
) -> Recipe:
    """Data-parallel training: all-reduce the gradients, then apply Adam."""

    def directions(key, x, y, z, memory, batch):
        gradient = jax.grad(task.problem.lower, 1)(x, y, by_level(batch)[1])
        return (jnp.zeros_like(x), gradient, z), memory

    calls = Calls(), Calls(gradients=1), Calls()
    oracle = Oracle(lambda x, y: (jnp.zeros(()), ()), directions, calls)
    move = allreduce(channels.server(chunks=True), training.adam(rate, b1))
    phase = Phase(x=local_update(), y=move, z=local_update())
    return Recipe(compose(task.problem, oracle, phase))


def dense_learned(
    task: Task,
    training: Training,
    rate: Any,
    upper_step: Any = None,
    b1: float = _MOMENTUM,
) -> Recipe:
    """The penalty method: two models, each with all-reduce and then Adam."""
    channel = channels.server(chunks=True)
    move = allreduce(channel, training.adam(rate, b1))
    upper_step = _TRAVEL / training.steps if upper_step is None else upper_step
    phase = Phase(x=allreduce(channel, optax.adam(upper_step)), y=move, z=move)
    oracle = oracles.penalty(task.problem, _PENALTY)
    return Recipe(compose(task.problem, oracle, phase), model="z")


def relay_learned(
    task: Task, training: Training, rate: Any, upper_step: Any = None, **changes: Any
) -> Recipe:
    """`source_weighting` within the budget; ``changes`` replace its arguments."""
    if upper_step is None:  # NovoGrad normalizes the whole vector of n scores
        upper_step = _TRAVEL * task.n**0.5 * training.local_steps / training.steps
    arguments: dict[str, Any] = {
        "graph": training.graph,
        "compressor": within_budget(task.y0, training),
        "upper_step": optax.novograd(upper_step, b1=0, b2=0.9),
        "lower_step": training.adam(rate),
        "outer_step": 1.4,  # an average of noisy steps is shorter than each of them
    }
    method = source_weighting(task.problem, **arguments | changes)
    return Recipe(method, training.local_steps)


def relay_uniform(task: Task, training: Training, rate: Any, **changes: Any) -> Recipe:
    """The same messages with fixed, uniform weights."""
    return relay_learned(task, training, rate, jnp.zeros(()), **changes)


# (task, training, peak learning rate) -> recipe
METHODS: dict[str, Callable[..., Recipe]] = {
    each.__name__: each
    for each in (dense_uniform, dense_learned, relay_uniform, relay_learned)
}


def within_budget(params: Tree, training: Training) -> Compressor:
    """Return the signs of as many largest entries as fit the budget, at most half.

    Dense all-reduce sends 2 (n - 1) models per step, here counted as spread evenly over
    the links. The budget bounds the relay's busiest link, scores included.
    """
    plan, size = flooding(training.graph), _trees.size(params)
    dense = 2 * (plan.n - 1) * _trees.nbytes(params) / plan.links.nnz
    allowed = training.budget * training.local_steps * dense / plan.busiest
    allowed -= _trees.nbytes(jnp.zeros(plan.n))

    def signs(k: int) -> Compressor:
        return compressors.composed(compressors.top_k(k), compressors.sign())

    counts = range(1, max(2, size // 2))
    k = bisect.bisect(counts, allowed, key=lambda k: message_bytes(signs(k), params))
    _check.that(
        k,
        f"`budget` {training.budget} is too small for a model of {size} parameters. "
        "Raise it, or `local_steps`.",
    )
    return signs(k)


class _Record(NamedTuple):
    """Metrics that cost no forward pass."""

    largest_weight: jax.Array
    weights: jax.Array
    traffic: Traffic


def train(
    task: Task,
    training: Training,
    recipe: Recipe,
    *,
    seed: int = 0,
    mesh: jax.sharding.Mesh | None = None,
    checkpoint: str | os.PathLike | None = None,
    resume: bool = True,
    callbacks: Sequence[Callable] = (),
) -> Trained:
    """Run a method on a task of :func:`dbojax.tasks.source_weights`."""
    batches, local_steps = task.sampler(training.batch_size), recipe.local_steps or 1
    if recipe.local_steps is not None:
        batches = samplers.fresh_rounds(batches, local_steps)
    rounds, rest = divmod(training.steps, local_steps)
    _check.that(
        not rest,
        f"`steps` must be a multiple of `local_steps`, {local_steps}; got "
        f"{training.steps}.",
    )

    def step(key, state, batch):
        state, metrics = recipe.method.step(key, state, batch)
        weights = jax.nn.softmax(nodes.node_mean(state.x))
        return state, _Record(weights.max(), weights, metrics.traffic)

    start = nodes.replicate((task.x0, task.y0), task.n)
    state = recipe.method.init(*(start if mesh is None else nodes.place(start, mesh)))
    options = {"callbacks": callbacks, "checkpoint": checkpoint, "resume": resume}
    key, every = jax.random.key(seed), _trees.ceil_div(rounds, _CHUNKS)
    state, history = run(step, key, state, batches, rounds, every=every, **options)
    solution = state.x, getattr(state, recipe.model)
    link_bytes = history["message_bytes"][-1]
    if history["down_bytes"][-1]:  # an all-reduce, spread evenly over the links
        link_bytes = history["total_bytes"][-1] / flooding(training.graph).links.nnz
    return Trained(
        nodes.node_mean(solution[1]),
        local_steps * np.arange(rounds + 1),
        np.vstack([jax.nn.softmax(task.x0), history["weights"]]),
        float(link_bytes),
        {name: float(value) for name, value in task.evaluate(solution).items()},
    )
