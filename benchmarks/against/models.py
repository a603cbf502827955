"""The small networks of the yardstick. NumPy draws them, alike for all versions."""

import itertools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from numpy.random import Generator

LETTERS = 27  # a to z, and one for any other byte


def layers(rng: Generator, *sizes: int) -> list:
    """Return the kernels and biases of dense layers."""
    return [
        (rng.standard_normal((a, b), "f4") / a**0.5, np.zeros(b, "f4"))
        for a, b in itertools.pairwise(sizes)
    ]


def silent(y: list) -> list:
    """Return the layers with a head of zeros."""
    return [*y[:-1], jax.tree.map(np.zeros_like, y[-1])]


def _dense(layer: tuple, a: Any) -> jax.Array:
    return a @ layer[0] + layer[1]


def mlp(y: list, a: Any) -> jax.Array:
    for layer in y[:-1]:
        a = jax.nn.relu(_dense(layer, a))
    return _dense(y[-1], a)


def normalized(y: list, a: Any) -> jax.Array:
    """Apply two layers with batch normalization between them."""
    return _dense(y[1], jax.nn.relu(jax.nn.standardize(_dense(y[0], a), 0)))


def cnn_layers(rng: Generator) -> list:
    sizes = (9, 8), (72, 16), (144, 32), (512, 10)
    return silent([layers(rng, *pair)[0] for pair in sizes])


def cnn(y: list, a: Any) -> jax.Array:
    """Apply kernels of 3 by 3 pixels with a stride of 2, and a head."""
    for layer in y[:-1]:
        end = a.shape[1] + a.shape[1] % 2
        a = jnp.pad(a, ((0, 0), (1, 1), (1, 1), (0, 0)))
        corners = itertools.product(range(3), repeat=2)
        patches = [a[:, i : i + end : 2, j : j + end : 2] for i, j in corners]
        a = jax.nn.relu(_dense(layer, jnp.concatenate(patches, -1)))
    return _dense(y[-1], a.reshape(len(a), -1))


def speller_layers(rng: Generator) -> list:
    return [rng.standard_normal((LETTERS, 16), "f4") / 4, *layers(rng, 64, 64, LETTERS)]


def speller(y: list, letters: Any) -> jax.Array:
    """Predict a letter from the four before it."""
    hidden = jax.nn.relu(_dense(y[1], y[0][letters].reshape(-1, 64)))
    return _dense(y[2], jax.nn.standardize(hidden))


def bag(y: list, words: Any) -> jax.Array:
    """Classify the sum of the words' embeddings; word 0 is padding."""
    return _dense(y[1], (y[0][words] * (words > 0)[..., None]).sum(-2) / 5)


def transformer_layers(rng: Generator, length: int, width: int = 32) -> dict:
    norm = np.ones(width, "f4"), np.zeros(width, "f4")
    sizes = {"qkv": (1, 3), "out": (1, 1), "up": (1, 2), "down": (2, 1)}
    return {
        "letters": rng.standard_normal((LETTERS, width), "f4") / width**0.5,
        "places": 0.02 * rng.standard_normal((length, width), "f4"),
        "norms": [norm] * 3,
        "head": layers(rng, width, LETTERS)[0],
    } | {name: layers(rng, a * width, b * width)[0] for name, (a, b) in sizes.items()}


def transformer(y: dict, letters: Any) -> jax.Array:
    """Predict each next letter with one block of two heads."""

    def norm(number: int, h: jax.Array) -> jax.Array:
        scale, bias = y["norms"][number]
        return jax.nn.standardize(h) * scale + bias

    h = jax.nn.one_hot(letters, LETTERS) @ y["letters"] + y["places"]
    heads = _dense(y["qkv"], norm(0, h)).reshape(*letters.shape, 3, 2, -1)
    q, k, v = jnp.moveaxis(heads, (2, 3), (0, 2))
    is_earlier = np.tri(letters.shape[1], dtype=bool)
    attention = jax.nn.softmax(jnp.where(is_earlier, q @ k.mT / 4, -1e9))
    h += _dense(y["out"], jnp.swapaxes(attention @ v, 1, 2).reshape(h.shape))
    h += _dense(y["down"], jax.nn.relu(_dense(y["up"], norm(1, h))))
    return _dense(y["head"], norm(2, h))
