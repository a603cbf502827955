"""RAFBO+ with sub-models, for ten clients whose labels are skewed."""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from sklearn.datasets import load_digits

import dbojax as dbo
from benchmarks.common.report import spread, table
from dbojax.bench.papers.paper import variant
from dbojax.bench.papers.plus import rafbo

MIXED, ALPHAS, STEP_SIZES = (
    (1,) * 2 + (0.5,) * 4 + (0.25,) * 4,
    (100, 0.5, 0.1),
    (0.25, 0.5, 1.0, 2.0),
)
IMAGES, LABELS = load_digits(return_X_y=True)
IMAGES = np.float32(IMAGES / 16 - 0.3)
# The capacities, the network's share of the width, and whether the windows roll.
FLEETS = {
    "static windows": (MIXED, 1, False),
    "rescaled windows, the default": (MIXED, 1, True),
    "everybody smallest": ((1,) * 10, 0.25, False),
    "small clients dropped": ((1, 1), 1, False),
}


def logits(y: list, images: Any) -> jax.Array:
    return jax.nn.relu(images @ y[0]) @ y[1]


def upper(x: Any, y: list, batch: tuple) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(
        logits(y, batch[0]), batch[1]
    ).mean()


def lower(x: Any, y: list, batch: tuple) -> jax.Array:
    return upper(x, y, batch) + jnp.exp(x) * optax.tree.vdot(y, y)


@functools.partial(jax.jit, static_argnums=(0, 1))
def train(capacities: tuple, rolls: bool, step_size: Any, y: list, data: Any) -> list:
    method = dbo.federated.rafbo_plus(
        dbo.Problem(upper, lower),
        capacities=capacities,
        labels=(None, ["_ hidden", "hidden _"]),
        upper_step=0.1,
        lower_step=step_size,
        rule=None if rolls else dbo.federated.static(),
        rescale=rolls,
    )

    def step(t: jax.Array, state: Any) -> Any:
        return method.step(jax.random.key(t), state, data)[0]

    start = method.init(*dbo.replicate((jnp.array(-8.0), y), 1))
    return dbo.node_mean(jax.lax.fori_loop(0, 300, step, start).y)


def accuracy(name: str, width: int, alpha: float, seed: int) -> float:
    """Return the test accuracy at the step size that unused training rows choose."""
    (capacities, share, rolls), rng = FLEETS[name], np.random.default_rng(seed)
    pool, test = np.split(rng.permutation(len(LABELS)), [1200])
    chances = rng.dirichlet([alpha] * 10, 10)[:, LABELS[pool]]
    rows = np.array([rng.choice(pool, 80, p=p / p.sum()) for p in chances])
    levels = np.split(rows[: len(capacities)], [20], 1)
    data, width = (
        dbo.Batch(*((IMAGES[r], LABELS[r]) for r in levels)),
        int(share * width),
    )
    y = [rng.standard_normal(shape, "f4") / 8 for shape in ((64, width), (width, 10))]
    ends = (train(capacities, rolls, size, y, data) for size in STEP_SIZES)
    hits = [np.argmax(np.asarray(logits(end, IMAGES)), 1) == LABELS for end in ends]
    validation = np.setdiff1d(pool, rows)
    return 100 * max(hits, key=lambda own: own[validation].mean())[test].mean()


def long_tail() -> list[dict[str, str]]:
    """Tune both rules on the long-tailed task of `dbojax reproduce plus`."""
    [experiment] = rafbo.parts("default").values()
    methods = variant("rafbo_plus", "static", rule="static"), "rafbo_plus"
    changes = {"methods": methods, "step_sizes": {}, "jobs": 1}
    [comparison] = dbo.bench.run(dataclasses.replace(experiment, **changes)).comparisons
    return [
        {
            "long-tailed MNIST": name,
            "test accuracy (%)": spread(
                [100 * curve["test_accuracy"][-1] for curve in outcome.curves]
            ),
            "step sizes": "{:g}, {:g}".format(*outcome.step_sizes),
        }
        for name, outcome in zip(FLEETS, comparison.outcomes, strict=False)
    ]


def lines() -> list[str]:
    last = table(long_tail())
    rows = [
        {"test accuracy (%)": name, "hidden units": width}
        | {
            f"α = {a}": spread([accuracy(name, width, a, s) for s in range(3)])
            for a in ALPHAS
        }
        for width in (64, 8)
        for name in FLEETS
    ]
    return [*table(rows), "", *last]
