"""Divide MNIST among four non-IID sites, a file for each: `python split.py DIR`."""

import sys
from pathlib import Path

import numpy as np

import dbojax as dbo


def split(directory: Path, source: str = "mnist", sites: int = 4) -> None:
    """Write each site's training images, and IID images for validation and testing."""
    train, test = dbo.data.load(source)
    rng = np.random.default_rng(0)
    order = rng.permutation(len(train.labels))
    order, held_out = np.split(order, [len(order) * 5 // 6])
    shards = dbo.data.split_dirichlet(train.labels[order], sites, 0.1, 0, least=2)
    # Sites need equal shapes, so small ones repeat their rows. Even lengths keep the
    # even rows, which the upper level gets, apart from the odd ones.
    shards = [rng.permutation(order[own])[: len(own) // 2 * 2] for own in shards]
    size = max(map(len, shards))

    def dealt(rows: np.ndarray) -> np.ndarray:
        return rows[: len(rows) // sites * sites].reshape(-1, sites).T

    parts = {
        "train": (train, [np.resize(own, size) for own in shards]),
        "validation": (train, dealt(held_out)),
        "test": (test, dealt(np.arange(len(test.labels)))),
    }
    mean, deviation = train.inputs.mean(0), train.inputs.std()
    directory.mkdir(parents=True, exist_ok=True)
    for site in range(sites):
        arrays = {}
        for name, (data, rows) in parts.items():
            images = (data.inputs[rows[site]] - mean) / deviation
            arrays[f"{name}_images"] = np.float32(images).reshape(len(images), -1)
            arrays[f"{name}_labels"] = np.int32(data.labels[rows[site]])
        np.savez(directory / f"site{site}.npz", **arrays)


if __name__ == "__main__":
    split(Path(sys.argv[1]))
