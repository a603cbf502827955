"""Read the data sets with natural sites or sources; the page gives their origins."""

import csv
import os
import re
from pathlib import Path
from typing import NamedTuple

import numpy as np
import scipy.io
from sklearn.decomposition import TruncatedSVD
from sklearn.feature_extraction.text import CountVectorizer

Sites = list[np.ndarray]  # a table for each, with the target last


def path(name: str) -> Path:
    found = Path(os.environ.get("DBOJAX_DATA", ""), "natural", name)
    if not found.exists():
        raise SystemExit(
            f"{found} is missing. See results/sites.md, and set DBOJAX_DATA."
        )
    return found


def school() -> Sites:
    file = scipy.io.loadmat(path("school.mat"))
    pairs = zip(file["X"][0], file["Y"][0], strict=True)
    return [
        np.hstack([a[:, :-1], b], dtype=float) for a, b in pairs
    ]  # without the ones


def computers() -> Sites:
    """Each person has rated 16 computers for training, and then four for the test."""
    file = scipy.io.loadmat(path("lenk_data.mat"))
    parts = [file[name].reshape(180, -1, 15) for name in ("Traindata", "Testdata")]
    return list(np.hstack(parts, dtype=float)[..., 1:])


def landmine() -> Sites:
    file = scipy.io.loadmat(path("LandmineData.mat"))
    return list(map(np.hstack, zip(file["feature"][0], file["label"][0], strict=True)))


def heart() -> Sites:
    """Keep the first ten features, and the patients who have all of them."""
    sites = []
    for name in "cleveland", "hungarian", "switzerland", "va":
        rows = np.genfromtxt(path(f"processed.{name}.data"), delimiter=",")
        rows = np.column_stack([rows[:, :10], rows[:, -1] > 0])
        sites.append(rows[np.isfinite(rows).all(1)])
    return sites


class Votes(NamedTuple):
    inputs: np.ndarray
    labels: np.ndarray  # the true ones
    votes: np.ndarray  # (row, source, class)
    known: int  # rows before the published test set


def _lines(name: str) -> list[str]:
    return path(name).read_text("latin1").strip().split("\n")


def trec() -> Votes:
    """Questions as 200 components of their words; each rule is a regular expression."""
    known = [
        s.split(":", 1) for n in ("train", "valid") for s in _lines(f"trec_{n}.txt")
    ]
    rows = known + [line.split(" ", 1) for line in _lines("trec_test.txt")]
    texts = [text.lower().strip() for _, text in rows]
    classes, labels = np.unique([label[:3] for label, _ in rows], return_inverse=True)
    votes = [
        np.outer([bool(re.search(pattern, t)) for t in texts], classes == label[:3])
        for label, pattern, *_ in (s.split("\t") for s in _lines("trec_rule.txt"))
    ]
    words = CountVectorizer(binary=True, ngram_range=(1, 2), min_df=2, dtype=float)
    svd = TruncatedSVD(200, random_state=0).fit(
        words.fit_transform(texts[: len(known)])
    )
    inputs = svd.transform(words.transform(texts))
    return Votes(
        inputs - inputs[: len(known)].mean(0), labels, np.stack(votes, 1), len(known)
    )


def music() -> Votes:
    names = "music_genre_gold", "music_genre_test", "mturk_answers"
    known, test, answers = ([*csv.reader(_lines(f"{n}.csv")[1:])] for n in names)
    rows = np.array(known + test)
    classes, labels = np.unique(rows[:, -1], return_inverse=True)
    workers = sorted({answer[0] for answer in answers})
    votes = np.zeros((len(rows), len(workers), len(classes)), bool)
    for worker, song, _, label in answers:
        votes[rows[:, 0] == song, workers.index(worker)] |= classes == label
    inputs = rows[:, 1:-1].astype(float)
    seen = inputs[: len(known)]
    return Votes((inputs - seen.mean(0)) / (5 * seen.std(0)), labels, votes, len(known))
