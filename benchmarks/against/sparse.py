"""Tasks with a long x, of which a minibatch reads only a few entries."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from sklearn.datasets import load_digits

import dbojax as dbo
from benchmarks.against.tasks import Task, minibatch

_cross_entropy = optax.softmax_cross_entropy_with_integer_labels


def example_weights(sites: int = 16, count: int = 40) -> Task:
    """Return digits of 4 × 4 pixels with 40 % label noise, and a weight for each."""
    rng, (images, labels) = np.random.default_rng(4), load_digits(return_X_y=True)
    images = (images - images.mean(0)).astype("float32") / 4
    inputs = images.reshape(-1, 4, 2, 4, 2).mean((2, 4)).reshape(-1, 16)
    order = rng.permutation(len(labels))[: sites * 110].reshape(sites, -1)
    train, *others = np.split(order, [count, count + 30], axis=1)
    validation, held = ((inputs[rows], labels[rows]) for rows in others)
    shifts = rng.integers(1, 10, train.shape) * (rng.random(train.shape) < 0.4)
    entries = np.arange(train.size).reshape(train.shape)
    noisy = inputs[train], (labels[train] + shifts) % 10, entries

    def upper(x, y, rows):
        return _cross_entropy(rows[0] @ y, rows[1]).mean()

    def lower(x, y, rows):
        losses = _cross_entropy(rows[0] @ y, rows[1])
        return jnp.mean(x[rows[2]] * losses) + 1e-3 * jnp.sum(y**2)

    def sampler(key, step):
        first, second = jax.random.split(jax.random.fold_in(key, step))
        return dbo.Batch(minibatch(first, validation, 8), minibatch(second, noisy, 8))

    start = np.full(train.size, 0.5, "float32"), np.zeros((16, 10), "float32")
    return Task(
        dbo.Problem(upper, lower),
        sites,
        start=lambda seed: start,
        sampler=sampler,
        loss=lambda x, y: jax.vmap(upper)(x, y, held).mean(),
        bounds=(0, 1),
    )


def item_offsets(sites: int = 12, items: int = 600) -> Task:
    """Return a regression with an offset for each item, and four ratings per step.

    The loss is the share of the offsets' variance that remains, at the median site.
    """
    rng = np.random.default_rng(5)
    offsets, slopes = (rng.standard_normal(size, "float32") for size in (items, 4))

    def error(x, y, rows):
        item, inputs, ratings = rows
        return jnp.mean((x[item] + inputs @ y - ratings) ** 2)

    def draw(key):
        keys = jax.random.split(key, 3)
        item = jax.random.randint(keys[0], (sites, 4), 0, items)
        inputs = jax.random.normal(keys[1], (sites, 4, 4))
        noise = 0.1 * jax.random.normal(keys[2], (sites, 4))
        return item, inputs, jnp.asarray(offsets)[item] + inputs @ slopes + noise

    def sampler(key, step):
        return dbo.Batch(*map(draw, jax.random.split(jax.random.fold_in(key, step))))

    def loss(x, y):
        return jnp.median(jnp.mean((x - offsets[None]) ** 2, 1)) / np.mean(offsets**2)

    start = np.zeros_like(offsets), np.zeros_like(slopes)
    return Task(dbo.Problem(error, error), sites, lambda seed: start, sampler, loss)


TASKS = {"example weights": example_weights, "item offsets": item_offsets}
