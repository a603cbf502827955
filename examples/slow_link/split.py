"""Divide MNIST among four sites, with a file for each: `python split.py DIRECTORY`."""

import sys
from pathlib import Path

import numpy as np

import dbojax as dbo


def split(directory: Path, source: str = "mnist", sites: int = 4) -> None:
    """Write each site's images for training, validation and testing."""
    train, test = dbo.data.load(source)
    order = np.random.default_rng(0).permutation(len(train.labels))
    parts = {
        "train": (train, order[: len(order) * 5 // 6]),
        "validation": (train, order[len(order) * 5 // 6 :]),
        "test": (test, np.arange(len(test.labels))),
    }
    mean, deviation = train.inputs.mean(0), train.inputs.std()
    directory.mkdir(parents=True, exist_ok=True)
    for site in range(sites):
        arrays = {}
        for name, (data, rows) in parts.items():
            own = rows[site::sites][: len(rows) // sites]
            images = (data.inputs[own] - mean) / deviation
            arrays[f"{name}_images"] = np.float32(images).reshape(len(own), -1)
            arrays[f"{name}_labels"] = np.int32(data.labels[own])
        np.savez(directory / f"site{site}.npz", **arrays)


if __name__ == "__main__":
    split(Path(sys.argv[1]))
