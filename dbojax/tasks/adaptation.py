"""Online adaptation of a language model, with a learned weight for each token."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._helpers import _check
from dbojax.base import Batch, InnerBatches, Problem, Tree
from dbojax.hypergradients.inner import Inner, descent
from dbojax.tasks import _biographies
from dbojax.tasks.representation import affine

_CONTEXT = 3  # words that the model sees
_CORPUS = 4, 56  # streams and documents of the pretraining
_PRETRAINING = 300, 8  # steps, and documents of each


class Questions(NamedTuple):
    """The upper level's data of one stream."""

    facts: jax.Array  # (2 T, 4), sentences whose last word is the answer
    others: jax.Array  # (30,), a text on which the model should not change
    is_answer: jax.Array  # (T, 30), where the answers stand in the documents


class Adaptation(NamedTuple):
    """A language model that reads a stream of T documents, one step for each."""

    problem: Problem
    x0: Tree  # the weighting model, at uniform weights of 1
    y0: Tree  # the pretrained language model
    # (seed, count, T) -> `InnerBatches`, with `count` streams on the first axis
    streams: Callable[[int, int, int], InnerBatches]
    reader: Callable[[float | jax.Array, int], Inner]  # (step size, T) -> inner solver
    weights: Callable[[Tree, jax.Array], jax.Array]  # (x, document) -> one per token
    accuracy: Callable[[Tree, Questions], jax.Array]  # (y, questions) -> exact match
    words: tuple[str, ...]  # the vocabulary


def token_weights(width: int = 32, locality: float = 0.1, seed: int = 0) -> Adaptation:
    r"""Learn which tokens a language model should learn from, to answer questions.

    .. math::
        g(x, y; s) &= -\tfrac1{|s|} \textstyle\sum_i w_x(s_{<i})
        \log p_y(s_i | s_{<i}), \\
        f(y) &= -E \log p_y(\text{answer} | \text{question})
        + c \, \mathrm{KL}(p_y \| p_{y_0})

    Documents are generated: two facts about a person ("Alan lives in Oslo .") among
    four anecdotes ("Alan flew to Lima ."). A question asks for the last word of a fact.
    Every stream has new facts. The language model y is an MLP on the last three words.
    It is pretrained here on 224 such documents, so its knowledge is outdated. The
    weight :math:`w_x` is a softplus of a linear function of its pretrained features.

    The inner solver takes one gradient step on g for each document s of a stream. It
    divides the step of a word's embedding by the word's frequency, so that a fact is
    stored with the person and not with the common words of its sentence.

    Args:
        width: of the embeddings; the hidden layer has twice as many units.
        locality: c; the divergence is measured on anecdotes about other people.
        seed: of the initial parameters and the pretraining.

    Examples:
        >>> task = token_weights(width=8)
        >>> stream = jax.tree.map(lambda leaf: leaf[0], task.streams(0, 1, 6))
        >>> len(stream.inner), len(task.words)
        (6, 116)
        >>> inner = task.reader(0.01, 6)
        >>> hyper = dbo.hypergradients.forward_gradient(task.problem, inner, 8)

    References:
        Hu, Mitchell, Manning and Finn (2023), Meta-Learning Online Adaptation of
        Language Models, arXiv:2305.15076; Shen et al. (2024), arXiv:2406.14095, eq.
        43 to 45. The texts and both models are our own.
    """
    _check.count(width, "width", "units")
    _check.that(locality >= 0, f"`locality` must not be negative, got {locality}.")
    rng = np.random.default_rng(seed)
    corpus = np.concatenate(_biographies.streams(rng, *_CORPUS).documents)
    base = _pretrained(_initial(rng, width), rng.choice(corpus, _PRETRAINING))
    counts = np.bincount(corpus.ravel(), minlength=len(_biographies.WORDS))
    rarity = jnp.asarray(corpus.size / np.maximum(counts, 1))[:, None]

    def weights(x, document):
        features = jax.nn.standardize(_hidden(base, _contexts(document)))
        return jax.nn.softplus(features @ x["kernel"] + x["bias"]) / jnp.log(2.0)

    def lower(x, y, document):
        return jnp.mean(weights(x, document) * _losses(y, document))

    def upper(x, y, questions):
        del x
        logits, answers = _logits(y, questions.facts[:, :-1]), questions.facts[:, -1]
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, answers)
        now, before = (
            jax.nn.log_softmax(_logits(model, _contexts(questions.others)))
            for model in (y, base)
        )
        divergence = jnp.sum(jnp.exp(now) * (now - before), -1)
        return losses.mean() + locality * divergence.mean()

    def by_rarity(gradient, _):
        return gradient | {"embedding": rarity * gradient["embedding"]}

    def reader(step_size, documents):
        optimizer = optax.chain(optax.stateless(by_rarity), optax.sgd(step_size))
        return descent(problem, optimizer, documents)

    problem = Problem(upper, lower)
    x0 = {"kernel": jnp.zeros(2 * width), "bias": jnp.zeros(())}
    words = tuple(_biographies.WORDS)
    return Adaptation(problem, x0, base, _streams, reader, weights, _accuracy, words)


def _streams(seed: int, count: int, documents: int) -> InnerBatches:
    _check.count(count, "count", "streams")
    _check.count(documents, "T", "documents")
    most = _biographies.MOST_DOCUMENTS
    _check.that(documents <= most, f"`T` must be at most {most}, got {documents}.")
    drawn = _biographies.streams(np.random.default_rng([1, seed]), count, documents)
    texts, is_answer, facts, others = map(jnp.asarray, drawn)
    return InnerBatches(Batch(Questions(facts, others, is_answer), texts[:, 0]), texts)


def _accuracy(y: Tree, questions: Questions) -> jax.Array:
    logits = _logits(y, questions.facts[:, :-1])
    return jnp.mean(logits.argmax(-1) == questions.facts[:, -1])


def _initial(rng: np.random.Generator, width: int) -> Tree:
    def layer(inputs: int, outputs: int) -> Tree:
        kernel = rng.normal(size=(inputs, outputs)) / inputs**0.5
        return {"kernel": kernel, "bias": np.zeros(outputs)}

    words = len(_biographies.WORDS)
    return {
        "embedding": rng.normal(size=(words, width)) / width**0.5,
        "hidden": layer(_CONTEXT * width, 2 * width),
        "output": layer(2 * width, words),
    }


def _contexts(document: jax.Array) -> jax.Array:
    """Return the words before each word; the first ones follow periods."""
    padded = jnp.pad(document, (_CONTEXT, 0))
    return padded[np.add.outer(np.arange(len(document)), np.arange(_CONTEXT))]


def _hidden(y: Tree, contexts: jax.Array) -> jax.Array:
    embedded = y["embedding"][contexts] * y["embedding"].shape[1] ** 0.5
    return jnp.tanh(affine(y["hidden"], embedded.reshape(len(contexts), -1)))


def _logits(y: Tree, contexts: jax.Array) -> jax.Array:
    return affine(y["output"], _hidden(y, contexts))


def _losses(y: Tree, document: jax.Array) -> jax.Array:
    logits = _logits(y, _contexts(document))
    return optax.softmax_cross_entropy_with_integer_labels(logits, document)


@jax.jit
def _pretrained(y: Tree, batches: jax.Array) -> Tree:
    adam = optax.adam(optax.cosine_decay_schedule(0.01, len(batches)))

    def step(carry, documents):
        y, state = carry
        gradient = jax.grad(lambda y: _losses(y, documents.ravel()).mean())(y)
        updates, state = adam.update(gradient, state)
        return (optax.apply_updates(y, updates), state), None

    return jax.lax.scan(step, (y, adam.init(y)), batches)[0][0]
