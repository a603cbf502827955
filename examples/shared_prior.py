"""Sites with small tables learn a shared prior for their own linear models.

python shared_prior.py    # on made-up sites; call `fit` with your own

The result's message may say that x is no minimum, because a strength tends to infinity
or to zero. The sites then share that coefficient, or the prior leaves it free. If the
prior's mean diverges too, pass `bounds`.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo

FOLDS = 4


def fit(sites: Sequence[tuple], loss: Callable, **options: Any) -> dbo.Solution:
    """Cross-validate inside y; `dbo.unload(result.y)[i][-1]` is the model of site i.

    A site is a pair of standardized inputs and targets, with rows in a random order.
    The models have no intercept, so give the inputs a column of ones. `loss` is
    `optax.l2_loss` for regression, or `optax.sigmoid_binary_cross_entropy` for two
    classes. The prior is divided by a site's number of rows, so a large site relies on
    it less.
    """

    def losses(y: jax.Array, batch: dbo.Shard, held_out: bool) -> jax.Array:
        inputs, targets, fold = batch.data
        each = jax.vmap(lambda model: loss(inputs @ model, targets))(y)
        is_held = jax.nn.one_hot(fold, FOLDS + 1).T > 0  # the last model sees all rows
        return batch.mean(each.sum(0, where=is_held == held_out))

    def upper(x: dict, y: jax.Array, batch: dbo.Shard) -> jax.Array:
        return losses(y, batch, True)

    def lower(x: dict, y: jax.Array, batch: dbo.Shard) -> jax.Array:
        prior = jnp.sum((y - x["mean"][None]) ** 2 @ jnp.exp(x["log_strength"])) / 2
        return losses(y, batch, False) + prior / batch.mask.sum().clip(1)

    rows = [
        (inputs, targets, np.arange(len(inputs)) % FOLDS) for inputs, targets in sites
    ]
    y0 = jnp.zeros((FOLDS + 1, sites[0][0].shape[1]))
    x0 = {"mean": y0[0], "log_strength": y0[0] + 2}
    problem, data = dbo.Problem(upper, lower), dbo.shards(rows, rows)
    return dbo.minimize(problem, x0, y0, data, personal=True, **options)


def compare() -> tuple[np.ndarray, dict[str, np.ndarray]]:
    """Fit 40 sites whose models differ only in the first of five coefficients.

    Return the true models, and their estimates without and with the prior.
    """
    rng = np.random.default_rng(0)
    models = 1 + rng.normal(size=(40, 1)) * np.eye(5)[0]
    inputs = [rng.normal(size=(size, 5)) for size in rng.integers(8, 30, 40)]
    sites = [
        (a, rng.normal(a @ model)) for a, model in zip(inputs, models, strict=True)
    ]
    alone = np.array([np.linalg.lstsq(*site)[0] for site in sites])
    own = dbo.unload(fit(sites, optax.l2_loss).y)
    shared = np.array([y[-1] for y in own.values()])
    return models, {"alone": alone, "with the prior": shared}


def main() -> None:
    """Print the errors of both estimates."""
    models, estimates = compare()
    for name, found in estimates.items():
        print(
            f"Squared error of the models, {name}: {np.mean((found - models) ** 2):.3f}"
        )


if __name__ == "__main__":
    main()
