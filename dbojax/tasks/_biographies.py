"""Generated texts: short biographies, in which few words answer the questions."""

from typing import NamedTuple

import numpy as np

PEOPLE = [
    first + last
    for first in ("Al", "Bel", "Cor", "Dar", "El", "Fen", "Gal", "Hal")
    for last in ("an", "ea", "ia", "in", "is", "o", "us", "wen")
]
_CITIES = "Accra Bern Cairo Delhi Hanoi Kyoto Lima Oslo Paris Quito Rome Tunis"
_JOBS = "baker clerk cook judge mason miner nurse pilot poet sailor tailor vet"
_FOODS = "beans bread cheese dates eggs figs fish nuts pasta plums rice soup"
# A sentence is a person, two words, one of their objects, and a period.
_FACTS = {"lives in": _CITIES, "works as": _JOBS}
_ANECDOTES = {
    "flew to": _CITIES,
    "dreamed of": _CITIES,
    "met a": _JOBS,
    "phoned a": _JOBS,
    "ate some": _FOODS,
    "paid for": _FOODS,
}
_PHRASES = _FACTS | _ANECDOTES
WORDS = [".", *PEOPLE, *f"{_CITIES} {_JOBS} {_FOODS}".split()]
WORDS += sorted({word for phrase in _PHRASES for word in phrase.split()})
_ANECDOTES_EACH = 4
MOST_DOCUMENTS = len(PEOPLE) - len(_FACTS) - _ANECDOTES_EACH  # the rest are "others"


class Stream(NamedTuple):
    """Documents about different people, as indices of words; streams come first."""

    documents: np.ndarray  # (streams, T, 30): two facts and four anecdotes, shuffled
    is_answer: np.ndarray  # like `documents`: the objects of the facts
    questions: np.ndarray  # (streams, 2 T, 4): the facts, whose last word is asked
    others: np.ndarray  # (streams, 30): anecdotes about other people


def streams(rng: np.random.Generator, count: int, documents: int) -> Stream:
    """Draw streams; each has new facts, so that only reading it tells the answers."""
    people = rng.random((count, len(PEOPLE))).argsort(1) + WORDS.index(PEOPLE[0])
    subjects = people[:, :documents, None]
    facts = _sentences(rng, subjects, np.arange(len(_FACTS)))
    kinds = rng.integers(
        len(_FACTS), len(_PHRASES), (count, documents, _ANECDOTES_EACH)
    )
    sentences = np.concatenate([facts, _sentences(rng, subjects, kinds)], 2)
    order = rng.random(sentences.shape[:3]).argsort(2)[..., None]
    kinds = rng.integers(len(_FACTS), len(_PHRASES), (count, sentences.shape[2]))
    return Stream(
        np.take_along_axis(sentences, order, 2).reshape(count, documents, -1),
        ((order < len(_FACTS)) & (np.arange(5) == 3)).reshape(count, documents, -1),
        facts[..., :4].reshape(count, -1, 4),
        _sentences(rng, people[:, -sentences.shape[2] :], kinds).reshape(count, -1),
    )


def _sentences(
    rng: np.random.Generator, people: np.ndarray, kinds: np.ndarray
) -> np.ndarray:
    people, kinds = np.broadcast_arrays(people, kinds)
    phrases, objects = (
        np.array([list(map(WORDS.index, text.split())) for text in texts])
        for texts in (_PHRASES, _PHRASES.values())
    )
    chosen = objects[kinds, rng.integers(objects.shape[1], size=kinds.shape)]
    words = people, phrases[kinds, 0], phrases[kinds, 1], chosen, np.zeros_like(people)
    return np.stack(words, -1).astype(np.int32)
