"""24 alphabets learn a shared network, and six new ones then fit their own heads.

    python alphabets.py

It downloads Omniglot (Lake, Salakhutdinov and Tenenbaum, 2015), unless the directory
`DBOJAX_DATA` has `omniglot/images_background.zip`.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo

SITES, PRESENT, STEPS = 24, 4, 300
WIDTH, MOST, RIDGE = 64, 55, 0.3  # features; characters of the largest alphabet
TRAINING, KNOWN = 12, 14  # of the 20 drawers, two validate and six test
HEAD = np.zeros((WIDTH, MOST), np.float32)


class Rows(NamedTuple):
    """Images of one alphabet."""

    images: Any
    labels: Any
    characters: Any  # their number in this alphabet, for each row


def read() -> list[np.ndarray]:
    """Return the images of each alphabet, (character, drawer, 20, 20, 1)."""
    found = dbo.data.read("omniglot", side=20)
    images = np.float32(found.train.inputs[found.train.labels.argsort(stable=True)])
    images = ((images.mean() - images) / images.std()).reshape(-1, 20, 20, 20, 1)
    names = np.array([name.split("/")[-2] for name in found.classes])
    return [images[names == name] for name in np.unique(names)]


def start(alphabets: list[np.ndarray], seed: int) -> tuple[list[np.ndarray], list]:
    """Shuffle the alphabets and their drawers, and draw the weights of the network."""
    rng, shapes = (
        np.random.default_rng(seed),
        [(6, 6, 1, 16), (3, 3, 16, 32), (512, WIDTH)],
    )
    order = rng.permutation(len(alphabets))
    shuffled = [alphabets[i][:, rng.permutation(20)] for i in order]
    weights = [rng.normal(size=s) / np.sqrt(np.prod(s[:-1])) for s in shapes]
    return shuffled, [(jnp.float32(w), jnp.zeros(w.shape[-1])) for w in weights]


def features(x: list, images: jax.Array) -> jax.Array:
    """Apply two convolutions and a dense layer, and normalize the result."""
    a, axes = images, ("NHWC", "HWIO", "NHWC")
    for (w, b), pad in zip(x[:2], (1, 0), strict=True):
        a = jax.lax.conv_general_dilated(
            a, w, (2, 2), [(pad, pad)] * 2, None, None, axes
        )
        a = jax.nn.relu(a + b)
    a = a.reshape(len(a), -1) @ x[2][0] + x[2][1]
    return a * jax.lax.rsqrt(jnp.sum(a * a, 1, keepdims=True) + 1e-6)


def entropies(scores: jax.Array, rows: Rows) -> jax.Array:
    """Return the loss of each image, among the characters of its alphabet."""
    logits = jnp.where(jnp.arange(MOST) < rows.characters[:, None], 10 * scores, -1e4)
    return optax.softmax_cross_entropy_with_integer_labels(logits, rows.labels)


def upper(x: list, y: jax.Array, batch: dbo.Shard) -> jax.Array:
    """The head's cross-entropy on the images of other drawers."""
    return batch.mean(entropies(features(x, batch.data.images) @ y, batch.data))


def lower(x: list, y: jax.Array, batch: dbo.Shard) -> jax.Array:
    """Ridge regression from the features to the characters."""
    images, labels, _ = batch.data
    errors = features(x, images) @ y - jax.nn.one_hot(labels, MOST)
    return batch.mean(jnp.sum(errors**2, 1)) + RIDGE * jnp.sum(y**2) / batch.mask.sum()


PROBLEM = dbo.Problem(upper, lower)


def episodes(alphabets: list[np.ndarray]) -> dbo.data.samplers.Sampler:
    """In each step, half of an alphabet's drawers fit its head, and half judge it."""
    table = jnp.asarray(np.concatenate(alphabets)[:, :TRAINING])
    sizes = jnp.array([len(alphabet) for alphabet in alphabets])

    def level(noise: jax.Array, drawers: jax.Array, count: int, end: Any, size: Any):
        order = jnp.where(jnp.arange(MOST) < size, noise[0], 2).argsort()
        turn, rank = jnp.divmod(jnp.arange(count), size)
        labels, first = order[rank], (noise[1, rank] * len(drawers)).astype(int)
        images = table[end - size + labels, drawers[(first + turn) % len(drawers)]]
        return dbo.Shard(
            Rows(images, labels, jnp.full(count, size)), jnp.ones(count, bool)
        )

    def episode(noise: jax.Array, *site: jax.Array) -> dbo.Batch:
        judges, teachers = noise[0, :TRAINING].argsort().reshape(2, -1)
        return dbo.Batch(
            level(noise[1:3], judges, 48, *site), level(noise[3:], teachers, 96, *site)
        )

    def sampler(key: jax.Array, step: jax.Array) -> dbo.Batch:
        noise = jax.random.uniform(jax.random.fold_in(key, step), (len(sizes), 5, MOST))
        return jax.vmap(episode)(noise, sizes.cumsum(), sizes)

    return sampler


def adam(rate: Any, steps: int) -> optax.GradientTransformation:
    """Warm up for ten steps, and decay to zero in the second half."""

    def schedule(t: jax.Array) -> jax.Array:
        return jnp.squeeze(rate) * jnp.minimum((t + 1) / 10, 2 - 2 * t / steps).clip(
            0, 1
        )

    return optax.adam(schedule)


def train(
    x: list,
    alphabets: list,
    rate: Any = 0.03,
    steps: int = STEPS,
    seed: int = 0,
    **options: Any,
) -> tuple[list, dbo.History]:
    """Learn the shared network; `options` replace arguments of the method."""
    compressor = None if "channel" in options else "blockwise"
    defaults = {"compressor": compressor, "participants": PRESENT}
    method = dbo.algorithms.personal(
        PROBLEM, upper_step=adam(rate, steps), **defaults | options
    )
    state = method.init(*dbo.replicate((x, HEAD), len(alphabets)))
    key, batches = jax.random.key(seed), episodes(alphabets)
    state, history = dbo.run(method, key, state, batches, steps)
    return dbo.node_mean(state.x), history


def rows_of(alphabet: np.ndarray) -> Rows:
    """Return all images of an alphabet."""
    labels = np.arange(len(alphabet)).repeat(alphabet.shape[1])
    return Rows(np.concatenate(alphabet), labels, np.full_like(labels, len(alphabet)))


def fitted(x: list, alphabets: list) -> jax.Array:
    """Return a head for each alphabet. x is frozen, and nothing is sent."""
    frozen = dbo.algorithms.personal(
        PROBLEM, channel=dbo.channels.local(), upper_step=optax.set_to_zero()
    )
    sites = [rows_of(alphabet) for alphabet in alphabets]
    state = frozen.init(*dbo.replicate((x, HEAD), len(sites)))
    return dbo.run(frozen, jax.random.key(0), state, dbo.shards(sites, sites), 2)[0].y


def embedded(x: list, alphabet: np.ndarray) -> np.ndarray:
    """Return the features of an alphabet, (character, drawer, feature)."""
    return np.stack([jax.jit(features)(x, images) for images in alphabet])


def accuracy(embedding: np.ndarray, head: Any) -> float:
    """Return the share of the images whose character a head finds."""
    found = (embedding @ np.asarray(head)[:, : len(embedding)]).argmax(-1)
    return np.mean(found == np.arange(len(embedding))[:, None])


def main() -> None:
    """Train, and score the new alphabets."""
    alphabets, first = start(read(), seed=0)
    known, new = alphabets[:SITES], alphabets[SITES:]
    x, history = train(first, known)
    print(f"{history['total_bytes'][-1] / 1e6:.0f} MB sent.", *history.problems())
    for name, network in ("untrained", first), ("shared", x):
        heads = fitted(network, [alphabet[:, :5] for alphabet in new])
        tests = [embedded(network, alphabet[:, 5:]) for alphabet in new]
        score = np.mean(list(map(accuracy, tests, heads, strict=True)))
        print(f"New alphabets, 5-shot, {name} network: {score:.1%}")


if __name__ == "__main__":
    main()
