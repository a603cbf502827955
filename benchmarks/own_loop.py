"""Train a flax network on non-IID digits, with a server and over slow graphs.

    python -m benchmarks.own_loop [--save]      # about 12 CPU minutes

Each optimizer wraps the same AdamW. Its learning rate is chosen from one grid, by the
validation accuracy on a seed of its own.
"""

import argparse
import functools
from collections.abc import Callable
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import optax

import dbojax as dbo
from benchmarks.common.report import ROOT, header, insert, table

N, STEPS, BATCH = 32, 1000, 16
RATES, SEEDS = (0.001, 0.003, 0.01, 0.03), (1, 2, 3)
MODEL = nn.Sequential([nn.Dense(32), nn.relu, nn.Dense(10)])
Wrapper = Callable[[optax.GradientTransformation], optax.GradientTransformation]


def over(graph: nx.Graph, momentum: Any) -> Wrapper:
    mix = dbo.mixing.mixer(dbo.topology.metropolis(graph))
    gossip = dbo.channels.choco(mix, dbo.compressors.blockwise(4), 0.6, momentum)
    return lambda tx: dbo.communicate(dbo.strategies.gradient_tracking(gossip, tx))


def optimizers() -> dict[str, tuple[Wrapper, bool]]:
    """Return how each row wraps AdamW, and whether the nodes share their parameters."""
    mean = dbo.communicate(dbo.channels.server(), nodes=N)
    rows: dict[str, tuple[Wrapper, bool]] = {
        "plain AdamW on the mean gradient": (lambda tx: optax.chain(mean, tx), True),
        "CD-Adam+": (functools.partial(dbo.optim.cd_adam_plus, nodes=N), True),
    }
    for name, graph in ("ring", nx.cycle_graph(N)), ("star", nx.star_graph(N - 1)):
        for momentum in "auto", 0.0:
            label = f"gradient tracking on a {name}, `momentum={momentum!r}`"
            rows[label] = over(graph, momentum), False
    return rows


def data(seed: int) -> tuple[Any, Any, Any]:
    """Return the nodes' training rows, and the validation and the test rows."""
    digits, rng = dbo.data.digits(), np.random.default_rng(0)
    inputs, labels = digits.inputs / digits.inputs.max(), digits.labels
    train, validation, test = np.split(rng.permutation(len(labels)), [36 * N, 1437])
    own = train[np.array(dbo.data.split_by_label(labels[train], N, 0.8, seed))]
    return tuple((inputs[rows], labels[rows]) for rows in (own, validation, test))


def loss(params: Any, batch: Any) -> jax.Array:
    logits = MODEL.apply(params, batch[0])
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch[1]).mean()


def accuracy(params: Any, rows: Any) -> jax.Array:
    return 100 * jnp.mean(MODEL.apply(params, rows[0]).argmax(-1) == rows[1])


def trained(wrap: Wrapper, shared: bool, rate: Any, seed: Any, splits: Any) -> Any:
    """Return each node's validation and test accuracy, and one node's megabytes."""
    own, *held_out = splits
    decay = optax.cosine_decay_schedule(1.0, STEPS)
    tx = wrap(optax.adamw(lambda t: rate * decay(t)))
    params = MODEL.init(jax.random.key(seed), own[0][0])
    params = params if shared else dbo.replicate(params, N)

    def step(carry: Any, key: jax.Array) -> Any:
        params, state = carry
        drawn = jnp.arange(N)[:, None], jax.random.randint(key, (N, BATCH), 0, 36)
        batch = own[0][drawn], own[1][drawn]
        gradients = jax.vmap(jax.grad(loss), (None if shared else 0, 0))(params, batch)
        updates, state = tx.update(gradients, state, params)
        return (optax.apply_updates(params, updates), state), None

    keys = jax.random.split(jax.random.key(100 + seed), STEPS)
    (params, state), _ = jax.lax.scan(step, (params, tx.init(params)), keys)
    megabytes = dbo.optim.sent(state, params).megabytes
    params = dbo.replicate(params, 1) if shared else params
    scores = (jax.vmap(accuracy, (0, None))(params, rows) for rows in held_out)
    return *scores, megabytes


def row(name: str, wrap: Wrapper, shared: bool) -> dict[str, str]:
    run = jax.jit(functools.partial(trained, wrap, shared))
    rate = max(RATES, key=lambda rate: np.median(run(rate, 0, data(0))[0]))
    _, test, megabytes = zip(*(run(rate, s, data(s)) for s in SEEDS), strict=True)
    return {
        "optimizer": name,
        "learning rate": f"{rate:g}",
        "median node": f"{np.median(test, axis=1).mean():.1f}",
        "worst node": f"{np.min(test):.1f}",
        "MB per node": f"{megabytes[0]:.3g}",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save", action="store_true", help="write the page")
    flags = parser.parse_args()
    rows = [row(name, *how) for name, how in optimizers().items()]
    print(*(lines := [*table(rows), "", f"{header()}."]), sep="\n")
    if flags.save:
        page = ROOT / "benchmarks" / "results" / "own_loop.md"
        insert(page, "AdamW with a server and over graphs", lines, "digits")


if __name__ == "__main__":
    main()
