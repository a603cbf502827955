"""Divide 20 Newsgroups among four sites, and plant wrong labels.

    python split.py DIRECTORY

A site has a few trusted texts, and many from ten sources. Six of the ten file every
text under the next group.
"""

import argparse
import gzip
import json
import os
import re
from pathlib import Path

import numpy as np
import sklearn.datasets

SITES, SOURCES, TRUSTED = 4, 10, 25  # the last two are for each site
IS_WRONG = np.arange(SITES * SOURCES) % SOURCES < 6


def subject_and_body(post: str) -> str:
    """Drop the other mail headers, which would fill the encoder's few tokens."""
    headers, _, body = post.partition("\n\n")
    return "\n".join([*re.findall("(?m)^Subject: *(.*)", headers), body])


def posts(part: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the texts and groups of "train" or "test", from a local table if any."""
    table = Path(os.environ.get("DBOJAX_DATA", ""), "20newsgroups", f"{part}.tsv.gz")
    if not table.is_file():
        found = sklearn.datasets.fetch_20newsgroups(subset=part)
        texts = list(map(subject_and_body, found.data))
        return np.array(texts, object), np.int32(found.target)
    with gzip.open(table, "rt", encoding="utf-8-sig") as file:
        _, *rows = (line.split("\t", 1) for line in file if line.strip())
    groups, texts = np.array(rows, object).T
    return texts, np.int32(np.unique(groups, return_inverse=True)[1])


def deal(labels: np.ndarray, count: int, rng: np.random.Generator) -> np.ndarray:
    """Return ``count`` rows for each site; 85 % are of its quarter of the classes."""
    rows = rng.permutation(len(labels))[: SITES * count]
    others = rng.permutation(labels[rows])
    homes = np.where(rng.random(len(rows)) < 0.8, labels[rows], others)
    return rng.permuted(rows[np.argsort(homes, stable=True)].reshape(SITES, -1), axis=1)


def plant(labels: np.ndarray, classes: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the labels that the sources give, and the sources, like ``labels``."""
    sources = (
        np.arange(labels.size).reshape(labels.shape) * len(IS_WRONG) // labels.size
    )
    return np.int32((labels + IS_WRONG[sources]) % classes), np.int32(sources)


def split(directory: Path) -> None:
    """Write a file for each site."""
    rng, (texts, labels) = np.random.default_rng(0), posts("train")
    few, many = np.split(deal(labels, len(labels) // SITES, rng), [TRUSTED], 1)
    questions, answers = posts("test")
    test = deal(answers, min(500, len(answers) // SITES), rng)
    parts = {
        "trusted": (texts[few], labels[few]),
        "train": (texts[many], *plant(labels[many], 20)),
        "test": (questions[test], answers[test]),
    }
    directory.mkdir(parents=True, exist_ok=True)
    for site in range(SITES):
        own = {name: [a[site].tolist() for a in part] for name, part in parts.items()}
        (directory / f"site{site}.json").write_text(json.dumps(own))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    split(parser.parse_args().directory)
