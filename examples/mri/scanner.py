"""Simulated scans of real-valued images, and the scores of their reconstructions."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import scipy.fft

HEIGHT, WIDTH, NOISE = 208, 160, 0.01
MARGIN = 25  # rows at the top and the bottom, which are mostly air
FREQUENCIES = [1, 2, 3, 4, 5, 6, 7, 9, 10, 11, 13, 15, 17, 19, 21, 24, 27, 31, 35, 40]


def _lines() -> np.ndarray:
    """Return 41 orthonormal columns of the real Fourier basis of a row."""
    angles = 2 * np.pi * np.outer(np.arange(WIDTH) / WIDTH - 0.5, FREQUENCIES)
    waves = np.column_stack([np.ones(WIDTH), np.cos(angles), np.sin(angles)])
    return np.float32(waves / np.linalg.norm(waves, axis=0))


def _cosines() -> np.ndarray:
    """Return the cosine basis of 5 × 5 patches as rows, by rising frequency."""
    waves = scipy.fft.dct(np.eye(5, dtype="f4"), norm="ortho", axis=0)
    order = np.argsort(np.sum(np.indices((5, 5)) ** 2, 0), axis=None, stable=True)
    return np.kron(waves, waves)[order]


LINES, COSINES = _lines(), _cosines()


class Scans(NamedTuple):
    """A quarter of the lines of k-space, and the true images if they are known."""

    measured: Any  # (..., rows, 41)
    images: Any = None  # (..., rows, 160)


class Study(NamedTuple):
    """The slices of the sites, and scans of other patients."""

    sites: np.ndarray  # (site, slice, 208, 160)
    validation: Scans
    test: Scans


def scanned(images: np.ndarray, seed: int | np.random.Generator) -> Scans:
    """Measure images, with Gaussian noise."""
    exact = images @ LINES
    noise = np.random.default_rng(seed).normal(0, NOISE, exact.shape)
    return Scans(np.float32(exact + noise), images)


def study_of(sites: list, validation: list, test: list) -> Study:
    """Scan parts of the held-out volumes; each volume has eight slices."""
    parts = [part for v in validation for part in (v[2, 30:94], v[5, 104:168])]
    middles = np.stack([volume[3] for volume in test])
    return Study(np.stack(sites), scanned(np.stack(parts), 1), scanned(middles, 2))


def strips(sites: np.ndarray, seed: int = 0, count: int = 3, rows: int = 16) -> Scans:
    """Scan a few strips at each site. The readout is complete, so rows are separate."""
    rng, spacing = np.random.default_rng(seed), (HEIGHT - 2 * MARGIN - rows) / count

    def of_site(slices: np.ndarray) -> list[np.ndarray]:
        tops = MARGIN + spacing * (np.arange(count) + rng.random(count))
        return [rng.choice(slices)[top : top + rows] for top in tops.astype(int)]

    return scanned(np.array([of_site(slices) for slices in sites]), seed)


def patches(images: jax.Array, size: int) -> jax.Array:
    """Return the neighbors of all pixels, (size², pixels)."""
    (_, height, width), rim = images.shape, (size // 2, size // 2)
    # The head continues above and below a strip, but has air on both sides.
    padded = jnp.pad(images, ((0, 0), rim, (0, 0)), "symmetric")
    padded = jnp.pad(padded, ((0, 0), (0, 0), rim))
    rows = jnp.stack([padded[:, i : i + height] for i in range(size)])
    shifted = jnp.stack([rows[..., j : j + width] for j in range(size)])
    return shifted.reshape(size**2, -1)


def psnr(found: np.ndarray, images: np.ndarray) -> float:
    """Return the mean peak signal-to-noise ratio in dB, for a peak of 1."""
    squares = (np.maximum(found, 0) - images) ** 2
    return float(-10 * np.log10(squares.mean((-2, -1))).mean())


def score(reconstruct: Callable, x: Any, scans: Scans) -> float:
    """Return the PSNR of `reconstruct(x, measured)`, for one image at a time."""
    found = [reconstruct(x, measured[None]) for measured in scans.measured]
    return psnr(np.concatenate(found), scans.images)
