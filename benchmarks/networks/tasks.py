"""The models and data. A seed chooses the sites' rows and the start."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from examples.fine_tuning import encoder, split

TINY = "google/bert_uncased_L-2_H-128_A-2"
TOKENS, SCORED = 16, 2000  # of a text; rows for validation, and as many for the test
entropy = optax.softmax_cross_entropy_with_integer_labels


class Task(NamedTuple):
    problem: dbo.Problem
    x: Any
    y: Any
    data: dbo.Batch
    logits: Callable  # (x, y, inputs)
    held: dict[str, tuple]  # "validation" and "test"
    steps: int

    def predictions(self, x: Any, y: Any, inputs: np.ndarray) -> np.ndarray:
        parts = np.split(inputs, len(inputs) // 100)
        return np.hstack([self.logits(x, y, part).argmax(-1) for part in parts])

    def scores(self, x: Any, y: Any) -> dict[str, float]:
        return {
            name: 100 * float(np.mean(self.predictions(x, y, inputs) == labels))
            for name, (inputs, labels) in self.held.items()
        }

    def schedule(self, rate: float) -> optax.Schedule:
        peak = jnp.float32(rate)  # an array, so that all rates share a program
        falling = self.steps - 15
        return lambda t: peak * jnp.minimum((t + 1) / 15, (self.steps - t) / falling)


def _parts(train: tuple, test: tuple) -> tuple[tuple, dict[str, tuple]]:
    rng = np.random.default_rng(0)
    validation, rest = np.split(rng.permutation(len(train[1])), [SCORED])
    rows = rest, validation, rng.permutation(len(test[1]))[:SCORED]
    sets = zip((train, train, test), rows, strict=True)
    train, validation, test = (tuple(a[own] for a in part) for part, own in sets)
    return train, {"validation": validation, "test": test}


@functools.cache
def _texts(name: str) -> tuple:
    model, posts = encoder.load(name), map(split.posts, ("train", "test"))
    return model, *_parts(*((model.tokens(t, TOKENS), labels) for t, labels in posts))


def _head(width: int, classes: int) -> dict[str, np.ndarray]:
    return {"w": np.zeros((width, classes), "f4"), "b": np.zeros(classes, "f4")}


def _sources(
    logits: Callable, start: Any, train: tuple, held: dict, rng: np.random.Generator
) -> Task:
    """Return the task whose x weighs 40 sources of 60 labels each."""
    (inputs, labels), start = train, jax.device_put(start)
    rows = split.deal(labels, split.TRUSTED + 600, rng)
    few, many = np.split(rows, [split.TRUSTED], 1)
    planted = split.plant(labels[many], labels.max() + 1)

    def upper(x, y, batch):
        return entropy(logits(x, y, batch[0]), batch[1]).mean()

    def lower(x, y, batch):
        inputs, labels, sources = batch
        losses = 2 * jax.nn.sigmoid(x)[sources] * entropy(logits(x, y, inputs), labels)
        ridge = optax.tree.norm(optax.tree.sub(y, start), squared=True)
        return losses.mean() + 1e-3 * ridge

    data = dbo.Batch((inputs[few], labels[few]), (inputs[many], *planted))
    x = np.zeros(len(split.IS_WRONG), "f4")
    return Task(dbo.Problem(upper, lower), x, start, data, logits, held, 400)


@functools.cache
def adapters(seed: int) -> Task:
    (model, train, held), rng = _texts(TINY), np.random.default_rng(seed)

    @jax.jit
    def logits(frozen, x, y, tokens):
        return model.features(frozen | y, tokens) @ y["w"] + y["b"]

    start = model.adapters(rng) | _head(model.config["hidden_size"], 20)
    return _sources(functools.partial(logits, model.weights), start, train, held, rng)


@jax.jit
def _convolved(x: Any, y: Any, images: jax.Array) -> jax.Array:
    order = "NHWC", "HWIO", "NHWC"
    for kernel, bias in y["layers"]:
        images = jax.lax.conv_general_dilated(
            images, kernel, (2, 2), "SAME", dimension_numbers=order
        )
        images = jax.nn.relu(images + bias)
    return images.reshape(len(images), -1) @ y["w"] + y["b"]


@functools.cache
def convolutions(seed: int) -> Task:
    rng, (train, test) = np.random.default_rng(seed), dbo.data.load("mnist")
    mean, deviation = train.inputs.mean(), train.inputs.std()
    parts = (
        (np.float32((a.inputs - mean) / deviation).reshape(-1, 28, 28, 1), a.labels)
        for a in (train, test)
    )
    layers = [
        (rng.standard_normal((3, 3, a, b), "f4") / (9 * a) ** 0.5, np.zeros(b, "f4"))
        for a, b in ((1, 8), (8, 16), (16, 32))
    ]
    start = {"layers": layers} | _head(4 * 4 * 32, 10)
    return _sources(_convolved, start, *_parts(*parts), rng)


@functools.cache
def features(seed: int, words: int = 3000) -> Task:
    """Return the task whose x is an encoder, cut to its most frequent ``words``."""
    model, (tokens, labels), held = _texts(TINY)
    x = dict(model.weights)
    counts = np.bincount(tokens.ravel(), minlength=len(x[encoder.WORDS]))
    counts[[0, 100]] = 10**9, 10**8  # the padding, and the unknown token
    kept, new = np.argsort(-counts, stable=True)[:words], np.ones(len(counts), "i4")
    new[kept] = np.arange(words)
    tokens, held = new[tokens], {n: (new[a], b) for n, (a, b) in held.items()}
    x[encoder.WORDS] = x[encoder.WORDS][kept]
    x[encoder.POSITIONS] = x[encoder.POSITIONS][:TOKENS]

    @jax.jit
    def logits(x, y, tokens):
        return model.features(x, tokens) @ y["w"] + y["b"]

    def upper(x, y, batch):
        return entropy(logits(x, y, batch[0]), batch[1]).mean()

    def lower(x, y, batch):
        return upper(x, y, batch) + 0.01 * optax.tree.norm(y, squared=True)

    rows = split.deal(labels, 1200, np.random.default_rng(seed))
    data = dbo.Batch(*[(tokens[rows], labels[rows])] * 2)
    y = _head(model.config["hidden_size"], 20)
    return Task(dbo.Problem(upper, lower), x, y, data, logits, held, 150)
