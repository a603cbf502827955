"""The alphabets, beside methods that differ only in a site's gradient.

Finished runs are kept in `results/alphabets`; delete it after a change of the code.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from benchmarks.common.kept import kept_in
from benchmarks.common.rates import climbed
from benchmarks.common.report import spread, table
from examples import alphabets as example
from examples.alphabets import KNOWN, MOST, SITES, TRAINING, WIDTH, features

FEW = 4  # sites that also train alone
DENSE = {"channel": dbo.channels.server()}
read = functools.cache(example.read)


def ridge(a: jax.Array, sums: jax.Array) -> jax.Array:
    return jnp.linalg.solve(a.T @ a + example.RIDGE * jnp.eye(WIDTH), sums)


def class_means(a: jax.Array, sums: jax.Array) -> jax.Array:
    return sums * jax.lax.rsqrt(jnp.sum(sums**2, 0) + 1e-6)


def through(head: Callable) -> dict[str, Any]:
    """Differentiate through a head that has a closed form."""

    def loss(x: Any, batch: dbo.Batch) -> tuple[jax.Array, jax.Array]:
        a = features(x, batch.lower.data.images)
        y = head(a, a.T @ jax.nn.one_hot(batch.lower.data.labels, MOST))
        return example.upper(x, y, batch.upper), y

    def estimate(key: jax.Array, x: Any, y: Any, state: Any, batch: dbo.Batch) -> tuple:
        (value, y), slope = jax.value_and_grad(loss, has_aux=True)(x, batch)
        return slope, y, state, dbo.base.Info(value, jnp.isfinite(value), None)

    return {"hyper": dbo.Hypergradient(lambda x, y: (), estimate)}


def one_level(steps: int, rate: Any) -> dict[str, Any]:
    """Take steps of the site's head on all rows, and then the gradient of the body."""
    adam = optax.adam(lambda _: rate[0])

    def estimate(key: jax.Array, x: Any, y: Any, state: Any, batch: dbo.Batch) -> tuple:
        rows = jax.tree.map(lambda *a: jnp.concatenate(a), *batch).data
        a, pull = jax.vjp(lambda x: features(x, rows.images), x)

        def loss(a: jax.Array, y: jax.Array) -> jax.Array:
            return example.entropies(a @ y, rows).mean()

        def step(_: int, own: tuple) -> tuple:
            change, state = adam.update(jax.grad(loss, 1)(a, own[0]), own[1])
            return own[0] + change, state

        y, state = jax.lax.fori_loop(0, steps, step, (y, state))
        value, slope = jax.value_and_grad(loss)(a, y)
        return *pull(slope), y, state, dbo.base.Info(value, jnp.isfinite(value), None)

    return {"hyper": dbo.Hypergradient(lambda x, y: adam.init(y), estimate)}


ALONE, FROZEN = "each site alone, closed form", "x frozen"
# The options of `example.train`, given the head's rate; and the first rates to try.
METHODS: dict[str, tuple[Callable, tuple[float, ...]]] = {
    "`personal`, compressed": (dict, (0.03,)),
    "closed form, compressed": (lambda: through(ridge), (0.03,)),
    "FedRep": (lambda rate: one_level(10, rate) | DENSE, (0.01, 0.01)),
    "FedPer, compressed": (lambda rate: one_level(1, rate), (0.01, 0.03)),
    "prototypical network": (lambda: through(class_means) | DENSE, (0.01,)),
    ALONE: (lambda: through(ridge) | DENSE | {"participants": 1}, (0.03,)),
    FROZEN: (dict, ()),
}


def nearest(embedding: np.ndarray, known: int) -> float:
    """Return the accuracy of the first drawers' class means on the other drawers."""
    means = embedding[:, :known].sum(1).T
    return 100 * example.accuracy(
        embedding[:, known:], means / np.linalg.norm(means, axis=0)
    )


def scores(embeddings: list[np.ndarray]) -> dict[str, float]:
    old, new = embeddings[:SITES], embeddings[SITES:]
    found = {
        "validation": [nearest(a[:, :KNOWN], TRAINING) for a in old],
        "unseen drawers": [nearest(a, KNOWN) for a in old] if new else [],
        f"the same at {FEW} sites": [nearest(a, KNOWN) for a in old[:FEW]],
    }
    turned = [np.roll(a, i, 1) for a in new for i in range(0, 20, 2)]
    found |= {
        f"new alphabet, {k}-shot": [nearest(a, k) for a in turned] for k in (1, 5)
    }
    return {name: np.mean(own) for name, own in found.items() if own}


@kept_in("results/alphabets")
def run(name: str, seed: int, *rates: float) -> tuple[dict[str, float], float]:
    """Return the scores and the megabytes."""
    alphabets, x = example.start(read(), seed)

    def trained(sites: list) -> tuple:
        body, *head = jnp.array(rates)[:, None]  # arrays do not compile again
        options = METHODS[name][0](*head)
        return example.train(x, sites, body, seed=seed, **options)

    size = 0
    if name == ALONE:
        embeddings = [example.embedded(trained([a])[0], a) for a in alphabets[:FEW]]
    else:
        if name != FROZEN:
            x, history = trained(alphabets[:SITES])
            size = history["total_bytes"][-1] / 1e6
        embeddings = [example.embedded(x, a) for a in alphabets]
    found = scores(embeddings)
    print(name, seed, rates, np.round([*found.values()], 1), flush=True)
    return found, size


def tuned(name: str) -> list[float]:
    """Search one rate after the other, by the validating drawers of the first seed."""
    rates = list(METHODS[name][1])

    def score(i: int, rate: float) -> float:
        return run(name, 0, *rates[:i], rate, *rates[i + 1 :])[0]["validation"]

    for i in reversed(range(len(rates))):
        rates[i] = climbed(functools.partial(score, i), rates[i])
    return rates


def lines() -> list[str]:
    rows, columns = [], [*run(FROZEN, 0)[0]][1:]
    for name in METHODS:
        rates = tuned(name)
        runs, sizes = zip(*(run(name, seed, *rates) for seed in range(3)), strict=True)
        cells = {
            c: spread([r[c] for r in runs]) if c in runs[0] else "" for c in columns
        }
        more = {"MB": f"{sizes[0]:.0f}", "rates": ", ".join(map(str, rates))}
        rows.append({"accuracy (%)": name} | cells | more)
    return table(rows)
