"""The public data of the yardstick, and their division among the sites."""

import collections
import functools
from collections.abc import Callable

import joblib
import numpy as np
from numpy.random import Generator
from sklearn.datasets import load_digits
from sklearn.decomposition import TruncatedSVD
from sklearn.feature_extraction.text import TfidfVectorizer

import dbojax as dbo
from benchmarks.common.report import ROOT
from benchmarks.ranking.realistic import sets
from benchmarks.ranking.realistic.sets import Rows
from dbojax.data import catalog


def _stored[T](read: Callable[[], T]) -> Callable[[], T]:
    """Keep rows on disk. The controls read them first, for versions that cannot."""
    place = ROOT / "results" / "against" / "rows"
    return functools.cache(lambda: joblib.Memory(place, verbose=0).cache(read)())


topics = _stored(sets.posts)


@functools.cache
def digits() -> Rows:
    inputs, labels = load_digits(return_X_y=True)
    return np.float32(inputs / 16 - 0.3), np.int32(labels)


@functools.cache
def mnist() -> Rows:
    """Return its 10 000 test images, standardized."""
    test = dbo.data.load("mnist")[1]
    inputs = np.float32(test.inputs).reshape(-1, 28, 28, 1)
    return (inputs - inputs.mean()) / inputs.std(), np.int32(test.labels)


@functools.cache
def coarse_mnist() -> Rows:
    """Return those images in 8 by 8 pixels."""
    inputs, labels = mnist()
    inputs = inputs[:, 2:26, 2:26].reshape(-1, 8, 3, 8, 3).mean((2, 4)).reshape(-1, 64)
    return (inputs - inputs.mean()) / inputs.std() / 2, labels


@_stored
def _posts() -> tuple[list[list[str]], np.ndarray]:
    """Return the words and the group of each test post of 20 Newsgroups."""
    texts, groups = catalog.newsgroups()[1][1]
    labels = np.unique(groups, return_inverse=True)[1]
    return [str(text).split() for text in texts], np.int32(labels)


@_stored
def weak_features() -> Rows:
    """Return 64 features of posts, which share a large mean, like an encoder's."""
    posts, labels = _posts()
    words = TfidfVectorizer(max_features=2000, stop_words="english")
    counts = words.fit_transform(" ".join(post[:50]) for post in posts)
    inputs = TruncatedSVD(64, random_state=0).fit_transform(counts)
    offset = 2 * np.random.default_rng(9).standard_normal(64)
    return np.float32((inputs - inputs.mean(0)) / inputs.std(0) + offset), labels


@functools.cache
def words() -> Rows:
    """Return the numbers, from 1 to 2000, of 30 words of each post."""
    posts, labels = _posts()
    common = collections.Counter(word for post in posts for word in post[:120])
    numbers = {word: i for i, (word, _) in enumerate(common.most_common(2150)[150:], 1)}
    known = ([numbers[word] for word in post if word in numbers] for post in posts)
    return np.int32([(own + [0] * 30)[:30] for own in known]), labels


@functools.cache
def letters(length: int) -> np.ndarray:
    """Return the posts in pieces of so many letters."""
    text = " ".join(word for post in _posts()[0] for word in post).lower()
    codes = np.frombuffer(text.encode("ascii", "replace"), np.uint8)[: 10**5 * length]
    codes = np.where((codes >= ord("a")) & (codes <= ord("z")), codes - ord("a") + 1, 0)
    return np.int32(codes[: len(codes) // length * length]).reshape(-1, length)


def split(
    rng: Generator,
    rows: Rows,
    upper: int,
    lower: int,
    skewed_over: int = 1,
    tail: float = 1.0,
) -> list[Rows]:
    """Return upper, lower and test rows. The upper ones are balanced.

    Among the lower ones, the last class is ``tail`` times rarer than the first. At both
    levels, 80 % of each class lie at one of ``skewed_over`` sites.
    """
    inputs, labels = rows
    order, classes = rng.permutation(len(labels)), labels.max() + 1
    by_class = [order[labels[order] == c][: upper // classes] for c in range(classes)]
    few = rng.permutation(np.hstack(by_class))
    rest = order[~np.isin(order, few)]
    test, rest = np.split(rest, [min(2000, len(rest) - lower)])
    odds = tail ** (-labels[rest] / (classes - 1))
    many = rng.permutation(rng.choice(rest, lower, replace=False, p=odds / odds.sum()))

    def dealt(chosen: np.ndarray) -> np.ndarray:
        own = labels[chosen]
        homes = np.where(rng.random(len(own)) < 0.8, own, rng.permutation(own))
        sites = chosen[np.argsort(homes, kind="stable")].reshape(skewed_over, -1)
        return rng.permuted(sites, axis=1).ravel()

    return [(inputs[own], labels[own]) for own in (dealt(few), dealt(many), test)]
