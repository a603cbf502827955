"""One measurement of `memory.py`, with whichever dbojax is on the path."""

import json
import math
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo

NODES, ENTRIES = 4, 3 * 4096**2
RATES = {"upper_step": 0.1, "lower_step": 0.1}


def fit(network: list[jax.Array], head: jax.Array, rows: jax.Array) -> jax.Array:
    for matrix in network:
        rows = jnp.tanh(rows @ matrix)
    return jnp.mean((rows @ head - 1) ** 2)


def training(name: str, mesh: Any, network: Any, head: Any, **options: Any) -> tuple:
    """Return the step of an optimizer, and the shapes of its state."""
    tx = optax.adam(1e-3)
    if name == "cd_adam_plus":
        tx = dbo.optim.cd_adam_plus(tx, nodes=NODES, mesh=mesh, **options)

    def step(key, state, batch):
        params, inner = state
        each = jax.vmap(jax.grad(fit), (None, None, 0))
        gradients = each(params, jnp.ones_like(head), batch)
        if name == "adam":
            gradients = [rows.mean(0) for rows in gradients]
        updates, inner = tx.update(gradients, inner, params)
        return (optax.apply_updates(params, updates), inner), {}

    return step, jax.eval_shape(lambda params: (params, tx.init(params)), network)


def bilevel(name: str, mesh: Any, f: Callable, x: Any, y: Any, **options: Any) -> tuple:
    """Return the step of a method, and the shapes of its state."""

    def g(x, y, rows):
        return f(x, y, rows) + 0.01 * optax.tree.norm(y, squared=True)

    problem = dbo.Problem(f, g)
    if name == "rafbo_plus":
        labels = jax.tree.map(lambda a: " ".join("h" * a.ndim), (x, y))
        clients = {"capacities": [1] * NODES, "labels": labels}
        method = dbo.federated.rafbo_plus(problem, rescale="io", **clients, **RATES)
        start = jax.eval_shape(lambda *both: dbo.replicate(both, 1), x, y)
        return method.step, jax.eval_shape(method.init, *start)
    needed = {
        "ef_soba_plus": {"steps": 100},
        "c2dfb_plus": {"steps": 100, "graph": dbo.topology.ring(NODES)},
        "fg2u_plus": RATES,
    }
    method = getattr(dbo.algorithms, name)(problem, **needed[name], **options)
    return method.step, jax.eval_shape(
        lambda *a: dbo.start(method, *a, mesh, NODES), x, y
    )


def memory(name: str, role: str, options: dict, leaves: int, parts: int) -> dict:
    """Return the state and the temporaries of a device, in models."""
    jax.config.update("jax_num_cpu_devices", NODES * parts)
    mesh = dbo.mesh(NODES, **({"model": parts} if parts > 1 else {}))
    width = 4 * round(math.sqrt(ENTRIES / leaves) / 4)
    network = [jax.ShapeDtypeStruct((width, width), "f4")] * leaves
    head = jax.ShapeDtypeStruct((width,), "f4")
    batch = dbo.place(jax.ShapeDtypeStruct((NODES, 2, width), "f4"), mesh)
    if not role:
        step, state = training(name, mesh, network, head, **options)
    else:
        swapped = lambda x, y, rows: fit(y, x, rows), head, network
        given = (fit, network, head) if role == "x" else swapped
        step, state = bilevel(name, mesh, *given, **options)
        batch = dbo.Batch(batch, batch)

    def by_columns(a):
        if parts == 1 or a.shape[-2:] != (width, width):
            return a
        front = [*a.sharding.spec, *[None] * a.ndim][: a.ndim - 1]
        return a.update(sharding=jax.NamedSharding(mesh, jax.P(*front, "model")))

    state = jax.tree.map(by_columns, dbo.place(state, mesh, NODES))
    placement = jax.tree.map(lambda a: a.sharding, state), None
    jitted = jax.jit(step, donate_argnums=1, out_shardings=placement)
    lowered = jitted.lower(jax.random.key(0), state, batch)
    # XLA assigns the memory before it optimizes machine code.
    found = lowered.compile({"xla_backend_optimization_level": 0}).memory_analysis()
    model = 4 * leaves * width**2
    return {
        "state": found.argument_size_in_bytes / model,
        "temporaries": found.temp_size_in_bytes / model,
    }


def update(width: int) -> dict:
    """Return the milliseconds of an update, for the 150 leaves of a transformer."""
    heads, wide = (4, width // 4), 4 * width
    layer = [(width, *heads), heads] * 3 + [(*heads, width)] + [(width,)] * 6
    layer += [(width, wide), (wide,), (wide, width)]
    shapes = layer * 9 + [(16, width), (width, 16), (16,)] + [(width,)] * 3
    normal = np.random.default_rng(0).standard_normal
    params = jax.device_put([normal(shape, "f4") for shape in shapes])
    gradients = jax.device_put([normal((NODES, *shape), "f4") for shape in shapes])
    adam, found = optax.adam(1e-3), {"parameters": optax.tree.size(params)}
    mean = optax.stateless(lambda gradients, _: dbo.node_mean(gradients))
    for name, tx in {
        "ours": dbo.optim.cd_adam_plus(adam, nodes=NODES),
        "adam": optax.chain(mean, adam),
    }.items():
        state = optax.tree.zeros_like(jax.eval_shape(tx.init, params))
        jitted, seconds = jax.jit(tx.update), []
        while len(seconds) < 4 or sum(seconds[1:]) < 2:
            begin = time.process_time()
            jax.block_until_ready(jitted(gradients, state, params))
            seconds.append(time.process_time() - begin)
        found[name] = 1e3 * statistics.median(seconds[1:])
    return found


if __name__ == "__main__":
    function, *arguments = json.loads(sys.argv[1])
    print(json.dumps({"memory": memory, "update": update}[function](*arguments)))
