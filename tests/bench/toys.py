"""A tiny regression with its own data, and outcomes from curves that are made up."""

import math

import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from dbojax.bench import Experiment, Outcome
from dbojax.bench._outcomes import COSTS

N = 11  # nodes; they fit on one of the eight devices only


def squared_error(x, y, rows):
    return jnp.mean((rows[0] @ y - rows[1]) ** 2)


PROBLEM = dbo.Problem(
    squared_error, lambda x, y, rows: squared_error(x, y, rows) + jnp.exp(x) @ y**2
)


def ridge(seed, noise=0.1):
    rng = np.random.default_rng(seed)

    def rows(*shape):
        inputs = rng.normal(size=(*shape, 4))
        return inputs, inputs[..., 0] + noise * rng.normal(size=shape)

    batch = dbo.Batch(rows(N, 6), rows(N, 6))
    return dbo.tasks.from_problem(PROBLEM, jnp.zeros(4), jnp.zeros(4), batch, rows(50))


def experiment(**changes):
    """SOBA on `ridge`, with given step sizes."""
    fields = {"task": ridge, "methods": ["soba"], "steps": 20, "evaluations": 2}
    fields |= {"seeds": 2, "controls": "none"}
    if not {"methods", "tune", "grid", "step_sizes"} & changes.keys():
        fields["step_sizes"] = {"soba": (1.0, 0.1)}
    return Experiment(**fields | changes)


def outcome(
    name,
    *runs,
    score="test_accuracy",
    start=0.1,
    megabytes=1.0,
    constant=None,
    **fields,
):
    """Each run lists its scores; each one costs `megabytes` in both directions."""
    names = score, f"mean_model_{score}"

    def curve(values):
        costs = {c: [megabytes * (1 + k) for k in range(len(values))] for c in COSTS}
        costs["megabytes"] = [each / 20 for each in costs["megabytes"]]
        losses = [math.nan if math.isnan(value) else 1.0 for value in values]
        return costs | {"validation_loss": losses} | {name: [*values] for name in names}

    untrained = [{"validation_loss": 2.0} | dict.fromkeys(names, start)] * len(runs)
    if constant is not None:
        untrained = [own | {f"constant_{score}": constant} for own in untrained]
    control, curves = name.startswith("frozen "), list(map(curve, runs))
    return Outcome(name, name, control, (0.1, 0.5), [], curves, untrained, **fields)


PULL = dbo.Problem(
    lambda x, y, t: jnp.sum((y - t.mean(0)) ** 2), lambda x, y, t: jnp.sum((y - x) ** 2)
)


def pull(size):
    """Four nodes want y near their targets, and y follows x; there are no test data."""
    targets = np.arange(4.0)[:, None, None] + np.linspace(1, 2, size) * np.ones((3, 1))

    def pull(seed):
        batch = dbo.Batch(targets + seed % 2, targets)
        return dbo.tasks.from_problem(PULL, jnp.zeros(size), jnp.zeros(size), batch)

    return pull
