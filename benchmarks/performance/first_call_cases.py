"""One case of `first_call`, measured in this process with any version of dbojax.

python benchmarks/performance/first_call_cases.py mlp:40 ef_soba_plus y
"""

import json
import resource
import sys
from collections.abc import Callable, Iterator
from time import process_time as clock
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo

NODES, OUTPUTS, CHUNKS = 4, 16, 4


class Mlp(nn.Module):
    leaves: int

    @nn.compact
    def __call__(self, a: jax.Array) -> jax.Array:
        for _ in range(self.leaves // 4):
            a = a + 0.3 * nn.Dense(OUTPUTS)(nn.tanh(nn.Dense(2 * OUTPUTS)(a)))
        return a


class Transformer(nn.Module):
    """Nine blocks of 16 leaves, and six more leaves."""

    width: int

    @nn.compact
    def __call__(self, a: jax.Array) -> jax.Array:
        a = nn.Dense(self.width)(a)
        for _ in range(9):
            a = a + 0.3 * nn.MultiHeadDotProductAttention(4)(nn.LayerNorm()(a))
            hidden = nn.gelu(nn.Dense(4 * self.width)(nn.LayerNorm()(a)))
            a = a + 0.3 * nn.Dense(self.width)(hidden)
        return nn.Dense(OUTPUTS)(nn.LayerNorm()(a))


def network(name: str) -> tuple[dbo.models.Model, Any]:
    """Return a model, and each node's inputs and targets."""

    def drawn(
        path: Any, leaf: Any
    ) -> np.ndarray:  # flax would compile its initializers
        if path[-1].key != "kernel":
            return np.full(leaf.shape, path[-1].key == "scale", "f4")
        inputs = leaf.size // leaf.shape[-1] if path[-2].key == "out" else leaf.shape[0]
        return rng.standard_normal(leaf.shape, "f4") / inputs**0.5

    kind, size = name.split(":")
    module = Mlp(int(size)) if kind == "mlp" else Transformer(int(size))
    rng, examples = np.random.default_rng(0), (32,) if kind == "mlp" else (4, 8)
    inputs = rng.standard_normal((NODES, *examples, OUTPUTS), "f4")
    shapes = jax.eval_shape(lambda: module.init(jax.random.key(0), inputs[0]))
    variables = jax.device_put(jax.tree.map_with_path(drawn, shapes))
    model = dbo.models.from_flax(module, inputs[0], variables=variables)
    return model, jax.device_put((inputs, np.sin(inputs[..., ::-1])))


def optimized(name: str, model: Any, batch: Any, every: int) -> Iterator[tuple]:
    """Yield the time and the loss after a user's first step, and after each chunk."""
    tx = optax.adam(1e-3)
    if name == "cd_adam":
        tx = dbo.optim.cd_adam(1e-3, dbo.compressors.sign(), nodes=NODES)
    if name == "cd_adam_plus":
        tx = dbo.optim.cd_adam_plus(tx, nodes=NODES)

    def loss(params: Any, batch: Any) -> jax.Array:
        return jnp.mean((model.apply(params, batch[0]) - batch[1]) ** 2)

    @jax.jit
    def step(params: Any, state: Any, batch: Any) -> tuple:
        losses, grads = jax.vmap(jax.value_and_grad(loss), (None, 0))(params, batch)
        if name == "adam":
            grads = dbo.node_mean(grads)
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state, losses.mean()

    params, state = model.params, tx.init(model.params)
    for steps in (1, *[every] * (CHUNKS - 1)):
        for _ in range(steps):
            params, state, value = jax.block_until_ready(step(params, state, batch))
        yield clock(), float(value)


def bilevel(model: Any, role: str, examples: int) -> tuple[dbo.Problem, tuple]:
    """Return a problem with the model as x and a head as y, or with weights as x."""
    half = examples // 2

    def errors(x: Any, y: Any, inputs: jax.Array, targets: jax.Array) -> jax.Array:
        outputs = model.apply(y, inputs) if role == "y" else model.apply(x, inputs) @ y
        return ((outputs - targets) ** 2).reshape(half, -1).mean(1)

    def upper(x: Any, y: Any, batch: Any) -> jax.Array:
        return errors(x, y, *(a[half:] for a in batch)).mean()

    def lower(x: Any, y: Any, batch: Any) -> jax.Array:
        weights = jax.nn.sigmoid(x) if role == "y" else 1
        each = weights * errors(x, y, *(a[:half] for a in batch))
        return each.mean() + 0.01 * optax.tree.norm(y, squared=True)

    weights, head = np.zeros(half, "f4"), np.zeros((OUTPUTS, OUTPUTS), "f4")
    start = (weights, model.params) if role == "y" else (model.params, head)
    return dbo.Problem(upper, lower), start


def builder(name: str, model: Any) -> Callable[[dbo.Problem], dbo.Algorithm]:
    a, f, c = dbo.algorithms, dbo.federated, dbo.compressors
    sizes = {"upper_step": 0.02, "lower_step": 0.2}
    ring = {"graph": dbo.topology.ring(NODES)}
    labels = {"labels": (model.labels(), None)} if name.startswith("rafbo") else {}
    small = sizes | labels | {"capacities": [1, 0.5, 0.5, 0.5]}
    method, options = {
        "soba": (a.soba, sizes | {"channel": dbo.channels.server()}),
        "ef_soba": (a.ef_soba, sizes | {"compressor": c.random_k(0.1)}),
        "ef_soba_plus": (a.ef_soba_plus, {"steps": 100}),
        "c2dfb_dense": (a.c2dfb, sizes | ring),
        "c2dfb": (a.c2dfb, sizes | ring | {"compressor": c.top_k(0.2)}),
        "c2dfb_plus": (a.c2dfb_plus, ring | {"steps": 100}),
        "rafbo_whole": (f.rafbo, small | {"capacities": [1] * NODES}),
        "rafbo": (f.rafbo, small),
        "rafbo_plus": (f.rafbo_plus, small),
        "fg2u": (a.fg2u, sizes | {"upper_step": 1e-4, "directions": 4}),
        "fg2u_plus": (a.fg2u_plus, sizes | {"windows": 2, "depth": 2}),
    }[name]
    inner = {"inner_steps": 2} if name.startswith("fg2u") else {}
    return lambda problem: method(problem, **options, **inner)


def measure(size: str, name: str, role: str) -> dict[str, float]:
    model, batch = network(size)
    every = 10 if size.startswith("mlp") else 1
    if "adam" in name:
        begin = clock()
        times, losses = zip(*optimized(name, model, batch, every), strict=True)
    else:
        problem, start = bilevel(model, role, batch[0].shape[1])
        build, times, begin = builder(name, model), [], clock()
        method = build(problem)
        state = method.init(*dbo.replicate(start, NODES))
        given = method, jax.random.key(0), state, batch, CHUNKS * every
        _, history = dbo.run(
            *given, every=every, evaluate=lambda _: times.append(clock())
        )
        losses = history["upper"].tolist()
    return {
        "first": times[0] - begin,
        "step": 1e3 * float(np.median(np.diff(times))) / every,
        "memory": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3,
        "loss": losses[-1] / losses[0],
    }


if __name__ == "__main__":
    print(json.dumps(measure(*sys.argv[1:])))
