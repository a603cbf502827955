"""Text of Python's standard library, and a small transformer that predicts it.

Texts are rows of characters, integers below ``CHARACTERS``: 0 to 94 are printable ASCII
from the blank on, 95 is the end of a line, and all others become blanks.
"""

import sysconfig
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax.base import Problem, Tree
from dbojax.tasks.task import Task, at_mean, from_problem

CHARACTERS, LENGTH = 96, 32
BLOCK, HEAD = 4096, 16  # characters of a block of text, width of an attention head


def blocks(text: bytes) -> np.ndarray:
    """Cut bytes into blocks of characters, (n, BLOCK)."""
    raw = np.frombuffer(text, np.uint8)
    known = np.where((raw >= 32) & (raw < 127), raw - 32, 0)
    known = np.where(raw == ord("\n"), CHARACTERS - 1, known).astype(np.int8)
    return known[: len(known) // BLOCK * BLOCK].reshape(-1, BLOCK)


def code() -> tuple[np.ndarray, np.ndarray]:
    """Return blocks of the standard library's modules, for training and for tests."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    found = blocks(b"".join(file.read_bytes() for file in files))
    held = np.arange(len(found)) % 20 == 7
    return found[~held], found[held]


def draw(rng: np.random.Generator, found: np.ndarray, count: int) -> np.ndarray:
    """Draw runs of ``LENGTH + 1`` characters, (count, LENGTH + 1)."""
    rows, starts = rng.integers(0, [[len(found)], [BLOCK - LENGTH]], (2, count))
    return found[rows[:, None], starts[:, None] + np.arange(LENGTH + 1)]


def start(key: jax.Array, layers: int, width: int) -> Tree:
    """Return initial parameters; all characters are equally likely at first."""
    keys = iter(jax.random.split(key, 2 + 4 * layers))

    def normal(scale, *shape):
        return scale * jax.random.normal(next(keys), shape, jnp.float32)

    def layer():
        return {
            "attend": normal(width**-0.5, width, 3 * width),
            "out": normal(width**-0.5 / 2, width, width),
            "up": normal(width**-0.5, width, 4 * width),
            "down": normal(width**-0.5 / 4, 4 * width, width),
            "scale": jnp.ones((2, width), jnp.float32),
        }

    return {
        "embed": normal(0.02, CHARACTERS, width),
        "place": normal(0.02, LENGTH, width),
        "layers": [layer() for _ in range(layers)],
        "scale": jnp.ones(width, jnp.float32),
        "head": jnp.zeros((width, CHARACTERS), jnp.float32),
    }


def normed(h: jax.Array, scale: jax.Array) -> jax.Array:
    """Divide by the root mean square of the last axis, and scale."""
    scale = jnp.broadcast_to(scale, h.shape)
    return h * jax.lax.rsqrt(jnp.mean(h**2, -1, keepdims=True) + 1e-6) * scale


def logits(params: Tree, text: jax.Array) -> jax.Array:
    """Predict the next character at each place, (..., LENGTH, CHARACTERS)."""
    h = params["embed"][text]
    h = h + jnp.broadcast_to(params["place"], h.shape)
    for layer in params["layers"]:
        mixed = normed(h, layer["scale"][0]) @ layer["attend"]
        q, k, v = jnp.split(mixed.reshape(*text.shape, -1, HEAD), 3, -2)
        seen = jax.nn.dot_product_attention(q, k, v, is_causal=True)
        h = h + seen.reshape(h.shape) @ layer["out"]
        h = h + jax.nn.relu(normed(h, layer["scale"][1]) @ layer["up"]) @ layer["down"]
    return normed(h, params["scale"]) @ params["head"]


def losses(params: Tree, text: jax.Array) -> jax.Array:
    """Return the mean cross-entropy of each row's characters, given earlier ones."""
    text = text.astype(jnp.int32)
    found = logits(params, text[..., :-1])
    entropies = optax.softmax_cross_entropy_with_integer_labels(found, text[..., 1:])
    return entropies.mean(-1)


def _loss(x: Tree, y: Tree, text: jax.Array) -> jax.Array:
    del x
    return losses(y, text).mean()


def characters(n: int = 4, seed: int = 0) -> Task:
    """Train two layers of width 32; each worker has other modules of the library."""
    (known, held), rng = code(), np.random.default_rng(seed)
    texts = np.stack([draw(rng, own, 4096) for own in np.array_split(known, n)])
    test = draw(np.random.default_rng(0), held, 512)
    y0 = start(jax.random.key(seed), layers=2, width=32)
    task = from_problem(Problem(_loss, _loss), (), y0, texts, test)
    return task._replace(
        score=_score, evaluate=at_mean(partial(_score, batch=texts, test=test))
    )


def _score(x: Tree, y: Tree, batch: Tree, test: Tree) -> dict[str, jax.Array]:
    """Score on a sample of the training texts, since all would take too long."""
    sample = batch[:, :64].reshape(-1, LENGTH + 1)
    return {"validation_loss": _loss(x, y, sample), "test_loss": _loss(x, y, test)}
