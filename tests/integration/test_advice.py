"""The manual's advice on constraints, kinks, weights and overfitting works."""

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo


def test_smoothed_kinks_are_solved():
    rng = np.random.default_rng(0)
    inputs = rng.normal(size=(2, 1, 60, 20))  # level, node, example, feature
    targets = inputs[..., :3].sum(-1) + 0.5 * rng.normal(size=(2, 1, 60))

    def error(x, y, batch):
        return jnp.mean((batch[0] @ y - batch[1]) ** 2) / 2

    def lasso(x, y, batch):
        return error(x, y, batch) + jnp.exp(x) * jnp.sqrt(y**2 + 1e-6).sum()

    data = dbo.Batch(*zip(inputs, targets, strict=False))
    result = dbo.minimize(dbo.Problem(error, lasso), -2.0, jnp.zeros(20), data)
    assert (result.status, int((result.y == 0).sum())) == ("success", 0)

    def proximal_step(_, y, size=0.2):
        y -= size * jax.grad(error, 1)(result.x, y, data.lower)
        return jnp.sign(y) * jnp.maximum(abs(y) - size * jnp.exp(result.x), 0)

    sparse = jax.lax.fori_loop(0, 100, proximal_step, result.y)
    assert (
        bool((sparse[:3] != 0).all()),
        bool((sparse == 0).sum() >= 10),
        bool(abs(sparse - result.y).max() < 0.01),
    ) == (True, True, True)

    def hinge(x, y, batch):
        u = 1 - jnp.sign(batch[1]) * (batch[0] @ y)
        return jnp.mean(u + jnp.sqrt(u**2 + 1e-2)) / 2

    svm = dbo.Problem(
        hinge, lambda x, y, batch: hinge(x, y, batch) + jnp.exp(x) * y @ y
    )
    losses = [
        dbo.minimize(svm, x0, jnp.zeros(20), data).loss for x0 in (-6.0, -3.0, 0.0)
    ]
    assert bool(max(losses) < 1.01 * min(losses))


def test_the_mask_weights_a_term_outside_the_mean():
    sites = [np.zeros(90), np.ones(10)]
    data = dbo.shards(sites, sites, by_size=True)

    def g(x, y, batch):
        return batch.mean((y - batch.data) ** 2) + 0.1 * (y - x) ** 2

    def f(x, y, batch):
        return batch.mean((y - batch.data) ** 2) + 0.1 * (y - x) ** 2 * batch.mask.max()

    assert (
        [
            round(
                float(dbo.minimize(dbo.Problem(h, g), 0.0, 0.0, data, personal=True).x),
                2,
            )
            for h in (g, f)
        ]
    ) == [0.46, 0.1]
