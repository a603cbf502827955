"""Three ways to train one network on Fashion-MNIST at eight sites."""

import functools
import itertools
from typing import Any

import jax
import numpy as np
import optax

import dbojax as dbo

SITES, SOURCES, TRUSTED, WIDTHS = 8, 5, 100, (784, 64, 64, 10)  # sources of a site
ONE_LEVEL, AS_Y, AS_X = TASKS = "one level", "a network as y", "a network as x"
entropy = optax.softmax_cross_entropy_with_integer_labels


@functools.cache
def images() -> dict[str, tuple[np.ndarray, np.ndarray]]:
    """Return 50 000 training, 10 000 validation and 10 000 test images, centered."""
    found = dbo.data.read("fashion_mnist")
    assert found.test is not None
    inputs = np.float32([*found.train.inputs, *found.test.inputs]).reshape(70_000, -1)
    inputs = (inputs - inputs[:50_000].mean(0)) / inputs.max()
    labels = np.int32([*found.train.labels, *found.test.labels])
    parts = zip(*(np.split(a, [50_000, 60_000]) for a in (inputs, labels)), strict=True)
    return dict(zip(("training", "validation", "test"), parts, strict=True))


def logits(x: dict, y: dict, inputs: jax.Array) -> jax.Array:
    """Apply the layers of x, if it has any, and then those of y."""
    *hidden, head = *x.get("layers", ()), *y["layers"]
    for kernel, bias in hidden:
        inputs = jax.nn.relu(inputs @ kernel + bias[None])
    return inputs @ head[0] + head[1][None]


def loss(x: dict, y: dict, batch: tuple) -> jax.Array:
    return entropy(logits(x, y, batch[0]), batch[1]).mean()


def weighted(x: dict, y: dict, batch: tuple) -> jax.Array:
    inputs, labels, sources = batch
    weights = 2 * jax.nn.sigmoid(x["sources"])[sources]
    return (weights * entropy(logits(x, y, inputs), labels)).mean()


def with_ridge(x: dict, y: dict, batch: tuple) -> jax.Array:
    return loss(x, y, batch) + 1e-3 * optax.tree.norm(y, squared=True)


PROBLEMS = {
    ONE_LEVEL: dbo.Problem(loss, loss),
    AS_Y: dbo.Problem(loss, weighted),
    AS_X: dbo.Problem(loss, with_ridge),
}


def drawn(task: str, seed: int) -> tuple[dict, dict, Any]:
    """Return the first x and y, and the data of the sites."""
    rng, (inputs, labels) = np.random.default_rng(seed), images()["training"]
    # Sorting by this key gives each site 80 % of its rows from two classes.
    classes = np.where(rng.random(len(labels)) < 0.8, labels, rng.permutation(labels))
    rows = rng.permutation(10)[classes].argsort(stable=True).reshape(SITES, -1)
    rows = rng.permuted(rows, axis=1)
    layers = [
        (rng.standard_normal((a, b), "f4") * (2 / a) ** 0.5, np.zeros(b, "f4"))
        for a, b in itertools.pairwise(WIDTHS)
    ]
    if task == ONE_LEVEL:
        return {}, {"layers": layers}, (inputs[rows], labels[rows])
    if task == AS_X:
        data = dbo.Batch(*((inputs[r], labels[r]) for r in np.split(rows, 2, axis=1)))
        return {"layers": layers[:-1]}, {"layers": layers[-1:]}, data
    few, many = np.split(rows, [TRUSTED], axis=1)
    sources = many % SOURCES + SOURCES * np.arange(SITES)[:, None]
    planted = (labels[many] + (sources % SOURCES < 2)) % 10
    data = dbo.Batch((inputs[few], labels[few]), (inputs[many], planted, sources))
    return {"sources": np.zeros(SITES * SOURCES, "f4")}, {"layers": layers}, data


def scores(x: dict, y: dict) -> dict[str, float]:
    """Return the accuracy in percent and the loss, on both held-out parts."""
    found = {}
    for part in "validation", "test":
        inputs, labels = images()[part]
        outputs = logits(x, y, inputs)
        found[f"{part} accuracy"] = 100 * float(np.mean(outputs.argmax(1) == labels))
        found[f"{part} loss"] = float(entropy(outputs, labels).mean())
    return found
