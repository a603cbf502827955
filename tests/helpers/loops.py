"""Training loops with local updates, for several processes.

As a script: ``loops.py STEPS FOLDER RESULT``. STEPS has several numbers, as "6,9", to
start anew after each; "{}" in FOLDER is the process.
"""

import functools
import sys

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen, nnx
from flax.training.train_state import TrainState

import dbojax as dbo


def optimiser(n, mesh):
    return dbo.optim.local_updates(
        inner=optax.adam(0.01),
        outer=optax.sgd(0.7, momentum=0.9, nesterov=True),
        channel=dbo.channels.ef14(dbo.compressors.top_k(0.3)),
        every=3,
        nodes=n,
        mesh=mesh,
    )


def plain(n, mesh):
    tx = optimiser(n, mesh)

    def loss(w, batch):
        return jnp.mean((batch @ w - 1.0) ** 2)

    @functools.partial(jax.jit, static_argnames="sync")
    def step(held, batch, sync):
        params, state = held
        gradients = jax.vmap(jax.grad(loss))(params, batch)
        updates, state = tx.update(gradients, state, params, sync=sync)
        return optax.apply_updates(params, updates), state

    params = dbo.place(dbo.replicate(jnp.zeros(5, jnp.float32), n), mesh)
    return (params, tx.init(params)), step


def train_state(n, mesh):
    net = linen.Dense(1)
    one = net.init(jax.random.key(0), jnp.zeros((4, 5)))
    params = dbo.place(dbo.replicate(one, n), mesh)

    def loss(params, batch):
        return jnp.mean((net.apply(params, batch) - 1.0) ** 2)

    @functools.partial(jax.jit, static_argnames="sync")
    def step(state, batch, sync):
        gradients = jax.vmap(jax.grad(loss))(state.params, batch)
        del sync  # `apply_gradients` does not pass it on; the step decides
        return state.apply_gradients(grads=gradients)

    tx = optimiser(n, mesh)
    return TrainState.create(apply_fn=net.apply, params=params, tx=tx), step


def modules(n, mesh):
    """A loop with flax.nnx."""
    rngs = nnx.Rngs(0)
    parts = nnx.BatchNorm(5, rngs=rngs), nnx.Dropout(0.1, rngs=rngs)
    net = nnx.Sequential(*parts, nnx.Linear(5, 1, rngs=rngs))
    graph, weights, rest = nnx.split(net, nnx.Param, ...)
    model = nnx.merge(graph, *dbo.place(dbo.replicate((weights, rest), n), mesh))

    def loss(model, batch):
        return jnp.mean((model(batch) - 1.0) ** 2)

    @functools.partial(nnx.jit, static_argnames="sync")
    def update(model, optimizer, batch, sync):
        gradients = nnx.vmap(nnx.grad(loss))(model, batch)
        optimizer.update(model, gradients, sync=sync)

    def step(held, batch, sync):
        update(*held, batch, sync=sync)
        return held

    return (model, nnx.Optimizer(model, optimiser(n, mesh), wrt=nnx.Param)), step


def equinox(n, mesh):
    """A loop with a model that has a function among its leaves."""
    net = eqx.nn.MLP(5, "scalar", 3, 1, dtype=jnp.float32, key=jax.random.key(0))
    weights, functions = eqx.partition(net, eqx.is_inexact_array)
    model = eqx.combine(dbo.place(dbo.replicate(weights, n), mesh), functions)
    tx = optimiser(n, mesh)

    def loss(model, batch):
        return jnp.mean((jax.vmap(model)(batch) - 1.0) ** 2)

    @eqx.filter_jit
    def step(held, batch, sync):
        model, state = held
        gradients = eqx.filter_vmap(eqx.filter_grad(loss))(model, batch)
        params = eqx.filter(model, eqx.is_inexact_array)
        updates, state = tx.update(gradients, state, params, sync=sync)
        return eqx.apply_updates(model, updates), state

    return (model, tx.init(eqx.filter(model, eqx.is_inexact_array))), step


LOOPS = {
    "plain": plain,
    "TrainState": train_state,
    "nnx": modules,
    "equinox": equinox,
}


@functools.cache
def made(name, n):
    """The start and the step of a loop, compiled once for all tests."""
    return LOOPS[name](n, dbo.mesh(n))


def train(name, steps, folder, n=4):
    """Train from the last saved step on; save after each exchange."""
    start, step = made(name, n)
    start = jax.tree.map(lambda leaf: leaf, start)  # nnx changes its models in place
    done, held = dbo.restore(folder, start)
    for t in range(done + 1, steps + 1):
        rows = np.random.default_rng(t).normal(size=(n, 4, 5)).astype(np.float32)
        own = np.arange(n) * jax.process_count() // n == jax.process_index()
        rows[~own] = np.nan  # a process needs only the data of its own workers
        held = step(held, dbo.place(rows, dbo.mesh(n)), sync=t % 3 == 0)
        if t % 3 == 0:
            dbo.save(folder, t, held)
    return done, model(held)


def model(held):
    """The trained parameters, one vector."""
    state = held.opt_state if isinstance(held, TrainState) else held[1]
    anchor = getattr(state, "opt_state", state).anchor
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(anchor)])


if __name__ == "__main__":
    dbo.processes.start()
    steps, folder, result = sys.argv[1:]
    folder, found = folder.format(jax.process_index()), {}
    for name in LOOPS:
        runs = [train(name, int(each), folder + name) for each in steps.split(",")]
        found[f"done {name}"] = [done for done, _ in runs]
        found[name] = runs[-1][1]
    if not jax.process_index():
        np.savez(result, **found)
