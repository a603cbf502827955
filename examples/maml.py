"""Eight nodes learn a network that fits a new sinusoid from five points.

Each node has its own range of amplitudes, and draws four new tasks in every step. The
tasks are those of Finn, Abbeel and Levine (2017), arXiv:1703.03400.
"""

import argparse
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo

NODES, TASKS, SHOTS, WIDTH, STEPS = 8, 4, 5, 40, 3000
INNER_RATE, RIDGE, LOCAL_STEPS = 0.01, 0.01, 15

Layers = list[tuple[jax.Array, jax.Array]]  # kernels and biases
Tasks = tuple[jax.Array, jax.Array]  # support and query points; each is (input, target)


def draw(key: jax.Array, nodes: int, tasks: int, queries: int) -> Tasks:
    """Return new tasks, as two arrays of shape (node, task, point, 2)."""
    for_amplitude, for_phase, for_inputs = jax.random.split(key, 3)
    each, points = (nodes, tasks, 1), (nodes, tasks, SHOTS + queries)
    rank = jnp.arange(nodes)[:, None, None] + jax.random.uniform(for_amplitude, each)
    phase = jax.random.uniform(for_phase, each, maxval=jnp.pi)
    inputs = jax.random.uniform(for_inputs, points, minval=-5, maxval=5)
    rows = jnp.stack([inputs, (0.1 + 4.9 * rank / nodes) * jnp.sin(inputs - phase)], -1)
    return rows[:, :, :SHOTS], rows[:, :, SHOTS:]


def fresh_tasks(key: jax.Array, step: jax.Array) -> Tasks:
    """Draw the tasks of a step; a sampler gets the same key in all steps."""
    return draw(jax.random.fold_in(key, step), NODES, TASKS, queries=10)


def network(key: jax.Array) -> Layers:
    """Return the initial weights of a network with two hidden layers."""
    shapes = (1, WIDTH), (WIDTH, WIDTH), (WIDTH, 1)
    return [
        (jax.random.normal(own, (a, b)) / max(a, 8) ** 0.5, jnp.zeros((1, b)))
        for own, (a, b) in zip(jax.random.split(key, 3), shapes, strict=True)
    ]


def features(body: Layers, rows: jax.Array) -> jax.Array:
    """Apply the hidden layers to the inputs."""
    hidden = rows[:, :1]
    for kernel, bias in body:
        hidden = jax.nn.relu(hidden @ kernel + bias)
    return hidden


def loss(w: Layers, rows: jax.Array) -> jax.Array:
    """Return the mean squared error on the points of one task."""
    *body, (kernel, bias) = w
    return jnp.mean((features(body, rows) @ kernel + bias - rows[:, 1:]) ** 2)


# A variant is a function from the shared x and a task's support points to the task's
# weights. Training differentiates it, and a new client calls it.
def maml(x: Layers, support: jax.Array) -> Layers:
    """Take one gradient step."""
    return optax.tree.add_scale(x, -INNER_RATE, jax.grad(loss)(x, support))


def first_order(x: Layers, support: jax.Array) -> Layers:
    """Take the same step, but treat it as a constant."""
    gradient = jax.lax.stop_gradient(jax.grad(loss)(x, support))
    return optax.tree.add_scale(x, -INNER_RATE, gradient)


def anil(x: Layers, support: jax.Array) -> Layers:
    """Adapt only the head."""
    return x[:-1] + maml(x, support)[-1:]


def meta_sgd(x: tuple[Layers, Layers], support: jax.Array) -> Layers:
    """Take a step with a learned rate for each weight."""
    w, rates = x
    return optax.tree.sub(w, optax.tree.mul(rates, jax.grad(loss)(w, support)))


def reptile(x: Layers, support: jax.Array) -> Layers:
    """Take five steps."""
    return jax.lax.fori_loop(0, 5, lambda _, w: maml(w, support), x)


def ridge(x: Layers, support: jax.Array) -> Layers:
    """Fit a head without a bias on the hidden layers x, by ridge regression."""
    hidden = features(x, support)
    gram = hidden @ hidden.T + len(support) * RIDGE * jnp.eye(len(support))
    return [*x, (hidden.T @ jnp.linalg.solve(gram, support[:, 1:]), jnp.zeros((1, 1)))]


VARIANTS = {f.__name__: f for f in (maml, first_order, anil, meta_sgd, reptile, ridge)}


def query_loss(adapt: Callable, x: Any, tasks: Tasks) -> jax.Array:
    """Return the mean error of one node's tasks after adaptation: the meta-loss."""
    errors = jax.vmap(lambda support, query: loss(adapt(x, support), query))(*tasks)
    return errors.mean()


def reptile_loss(x: Layers, tasks: Tasks) -> jax.Array:
    """Return a loss whose gradient is x minus the mean of the trained weights."""
    trained = jax.lax.stop_gradient(jax.vmap(reptile, (None, 0))(x, tasks[1]))
    mean = jax.tree.map(lambda leaf: leaf.mean(0), trained)
    return optax.tree.norm(optax.tree.sub(x, mean), squared=True) / 2


def clipped_adam(steps: int) -> optax.GradientTransformation:
    """Return the optimizer of x; rare tasks have very large meta-gradients."""
    adam = optax.adam(optax.cosine_decay_schedule(0.01, steps))
    return optax.chain(optax.clip_by_global_norm(1.0), adam)


def transform(link: str, adam: optax.GradientTransformation) -> Any:
    """Return an optimizer that takes the nodes' gradients, and communicates."""
    here = {"nodes": NODES, "axis_name": None}  # all nodes are on one device
    server = dbo.channels.server()
    if link == "server":
        return dbo.optim.cd_adam_plus(adam, **here)
    if link == "local":  # Per-FedAvg
        outer = optax.sgd(1.0)
        return dbo.optim.local_updates(adam, outer, server, every=LOCAL_STEPS, **here)
    if link == "ring":
        ring = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(NODES)))
        gossip = dbo.channels.choco(ring, dbo.compressors.blockwise(), gamma=0.6)
        tracking = dbo.strategies.gradient_tracking_atc(gossip, adam)
        return dbo.communicate(tracking, **here)
    return optax.chain(dbo.communicate(server, **here), adam)


def train(adapt: Callable, link: str, steps: int, key: jax.Array) -> tuple[Any, float]:
    """Minimize the meta-loss; return x, and a node's megabytes in both directions."""
    x, tx = network(key), transform(link, clipped_adam(steps))
    if adapt is meta_sgd:
        x = x, optax.tree.full_like(x, INNER_RATE)
    meta_loss = functools.partial(query_loss, adapt)
    if adapt is reptile:
        meta_loss = reptile_loss
    has_copies = link in ("ring", "local")  # each node then has its own x
    gradients = jax.vmap(jax.grad(meta_loss), (0 if has_copies else None, 0))

    def step(key: jax.Array, state: tuple, tasks: Tasks) -> tuple[tuple, dict]:
        x, opt_state = state
        updates, opt_state = tx.update(gradients(x, tasks), opt_state, x, key=key)
        return (optax.apply_updates(x, updates), opt_state), {}

    x = dbo.replicate(x, NODES) if has_copies else x
    (x, opt_state), _ = dbo.run(step, key, (x, tx.init(x)), fresh_tasks, steps)
    sent = dbo.optim.sent(opt_state, x)
    return dbo.node_mean(x) if has_copies else x, sent.megabytes


def train_heads(link: str, steps: int, key: jax.Array) -> tuple[Layers, float]:
    """Learn the hidden layers as x of a bilevel problem; y has a head for each task."""

    def errors(x: Layers, y: jax.Array, points: jax.Array) -> jax.Array:
        return jax.vmap(lambda head, rows: loss([*x, (head, 0.0)], rows))(y, points)

    def upper(x: Layers, y: jax.Array, tasks: Tasks) -> jax.Array:
        return errors(x, y, tasks[1]).mean()

    def lower(x: Layers, y: jax.Array, tasks: Tasks) -> jax.Array:  # a sum over tasks
        return errors(x, y, tasks[0]).sum() + RIDGE * jnp.sum(y**2)

    method = dbo.algorithms.personal(
        dbo.Problem(upper, lower),
        upper_step=clipped_adam(steps),
        compressor="blockwise" if link == "server" else None,
    )
    start = network(key)[:-1], jnp.zeros((TASKS, WIDTH, 1))
    state = method.init(*dbo.replicate(start, NODES))
    state, history = dbo.run(method, key, state, fresh_tasks, steps)
    return dbo.node_mean(state.x), history["total_bytes"][-1] / NODES / 1e6


@functools.partial(jax.jit, static_argnums=0)
def error_of_new_clients(adapt: Callable, x: Any) -> jax.Array:
    """Adapt to each of 2000 new tasks, which needs no communication."""
    support, query = draw(jax.random.key(999), nodes=1, tasks=2000, queries=50)
    return query_loss(adapt, x, (support[0], query[0]))


def main() -> None:
    """Train a variant with each seed, and print its error on new tasks."""
    parser = argparse.ArgumentParser(description=__doc__)
    add, links = parser.add_argument, ("server", "dense", "ring", "local")
    add("--variant", choices=VARIANTS, default="maml", help="(%(default)s)")
    add("--link", choices=links, default="server", help="(%(default)s)")
    add("--steps", type=int, default=STEPS, help="(%(default)s)")
    add("--seeds", type=int, default=1, help="number of runs (%(default)s)")
    flags = parser.parse_args()
    for name in "steps", "seeds":
        if getattr(flags, name) < 1:
            parser.error(f"`--{name}` must be positive, got {getattr(flags, name)}.")
    adapt, errors = VARIANTS[flags.variant], []
    if adapt is ridge and flags.link not in ("server", "dense"):
        parser.error("`--variant ridge` needs the `--link` server or dense.")
    fit = train_heads if adapt is ridge else functools.partial(train, adapt)
    for seed in range(flags.seeds):
        x, megabytes = fit(flags.link, flags.steps, jax.random.key(seed))
        errors.append(error_of_new_clients(adapt, x))
        print(f"Seed {seed}: error {errors[-1]:.3f}, {megabytes:.2f} MB per node")
    print(f"Mean error on new tasks: {np.mean(errors):.3f}")


if __name__ == "__main__":
    main()
