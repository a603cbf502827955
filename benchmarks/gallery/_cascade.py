"""The strongest baseline of MRI: small networks that alternate with data consistency.

It has one level, and trains on all slices of all sites.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from examples.mri.scanner import COSINES, LINES, MARGIN, Scans, patches, scanned

STAGES, CHANNELS, ROWS, STEPS = 10, 16, 12, 1900
# Fine details are faint, so the first layer amplifies them.
WHITENED = COSINES * np.float32(np.sqrt(1 + 2 * np.arange(25)) - 0.7)[:, None]
ADAM = optax.chain(optax.clip_by_global_norm(1.0), optax.scale_by_adam(b2=0.99))


@jax.jit
def reconstruct(weights: dict, measured: jax.Array) -> jax.Array:
    start = measured @ LINES.T
    overlap_add = jax.linear_transpose(lambda y: patches(y, 3), start)

    def stage(images: tuple, w: dict) -> tuple:
        y, before = images
        hidden = jax.nn.relu(w["first"] @ WHITENED @ patches(y, 5) + w["bias"][0] / 3)
        hidden = jax.nn.relu(w["second"] @ hidden + w["bias"][1] / 3)
        [change] = overlap_add(w["last"] @ hidden)
        new = jax.nn.leaky_relu(y + 0.1 * change + w["momentum"] * (y - before), 0.1)
        return (new - (new @ LINES - measured) @ LINES.T, y), None

    return jax.lax.scan(stage, (start, start), weights)[0][0]


@jax.jit
def _step(weights: dict, state: optax.OptState, batch: Scans, rate: float) -> tuple:
    def loss(weights: dict) -> jax.Array:
        squares = (reconstruct(weights, batch.measured) - batch.images) ** 2
        return jnp.log(squares.mean((1, 2))).mean()

    direction, state = ADAM.update(jax.grad(loss)(weights), state)
    return optax.tree.add_scale(weights, -rate, direction), state


def train(sites: np.ndarray, rate: float, seed: int) -> dict:
    """Each step takes two strips, which are shifted and mirrored at random."""
    rng, slices = np.random.default_rng(seed), np.concatenate(sites)[:, MARGIN:-MARGIN]

    def kernel(outputs: int, inputs: int) -> np.ndarray:
        return np.float32(rng.normal(0, inputs**-0.5, (STAGES, outputs, inputs)))

    def strip() -> np.ndarray:
        top = rng.integers(slices.shape[1] - ROWS + 1)
        shifted = np.roll(rng.choice(slices)[top : top + ROWS], rng.integers(-6, 7), 1)
        return shifted[:, :: rng.choice([-1, 1])]

    weights = {
        "first": kernel(CHANNELS, 25),
        "second": kernel(CHANNELS, CHANNELS),
        "last": 0.03 * kernel(9, CHANNELS),
        "bias": np.zeros((STAGES, 2, CHANNELS, 1), "f4"),
        "momentum": np.full(STAGES, 0.5, "f4"),
    }
    state = ADAM.init(weights)
    for t in range(STEPS):
        batch = scanned(np.stack([strip(), strip()]), rng)
        factor = min((t + 1) / 50, 1 - t / STEPS)
        weights, state = _step(weights, state, batch, rate * factor)
    return jax.device_get(weights)
