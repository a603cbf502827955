"""Few-shot meta-learning: features that suit new classes with few examples."""

import functools
from typing import Any

import jax
import jax.numpy as jnp

from dbojax._helpers import _check
from dbojax.base import Batch, Problem, Tree
from dbojax.data import Samples, episodes, masked_mean
from dbojax.tasks._batches import BATCH, in_batches
from dbojax.tasks._dropout import with_dropout
from dbojax.tasks.classification import accuracy, cross_entropy
from dbojax.tasks.representation import affine, has_dropout, mlp, start, without_padding
from dbojax.tasks.task import Task, at_mean

_LENGTH = 4.0  # of the normalized features
_EPISODES, _QUERIES = 400, 5  # of a score
_FIT_STEPS = 50


def few_shot(
    classes: episodes.Classes,
    backbone: Any = None,
    ways: int = 5,
    shots: int = 1,
    queries: int = 2,
    ridge: float = 0.03,
    seed: int = 0,
) -> Task:
    r"""Learn features on which a linear head learns new classes from few examples.

    .. math::
        f_i(x, y) = E\,\mathrm{CE}(y_C \circ \phi_x; \text{queries of } C), \quad
        g_i(x, y) = E\,\mathrm{CE}(y_C \circ \phi_x; \text{support of } C)
        + \frac\mu2 \|y_C\|^2

    An episode C is a random set of node i's classes. The head y has a column for each
    training class, and an episode uses its own columns :math:`y_C`. So the problem is
    the same for methods with a personal y and with a shared one. Half of the examples
    of a class serve as support, and the others as queries. The features
    :math:`\phi_x` are centered and have a fixed norm, also those of a sub-model.

    Args:
        classes: from :func:`dbojax.data.episodes.distribute`.
        backbone: a network, as in :func:`hyper_representation`.
        ways: classes of a validation or test episode.
        shots: support examples of each class in an episode.
        queries: query examples of each class in a training episode.
        ridge: :math:`\mu`, positive.
        seed: of the initial parameters and of the episodes that are scored.

    Returns:
        A task whose ``sampler(b)`` draws episodes of b classes. Its scores
        ``validation_loss``, ``test_loss`` and ``test_accuracy`` do not depend on y:
        they are means over 400 episodes of unseen classes, each with a new head that
        takes 50 gradient steps on the support examples.

    Examples:
        >>> inputs = np.random.default_rng(0).normal(size=(200, 3))
        >>> dataset = dbo.data.Dataset(inputs, np.arange(200) % 50, 50, "noise")
        >>> backbone = dbo.tasks.representation.dense(3, (8,))
        >>> task = few_shot(dbo.data.episodes.distribute(dataset, n=2), backbone)
        >>> task.y0["kernel"].shape
        (8, 35)

    References:
        Franceschi, Frasconi, Salzo, Grazzi and Pontil (2018), Bilevel Programming for
        Hyperparameter Optimization and Meta-Learning, arXiv:1806.04910.
    """
    example = "dbo.data.episodes.distribute(dataset, n)"
    _check.kind(classes, episodes.Classes, "classes", example)
    _check.positive(ridge, "ridge")
    _check.count(ways, "ways", "classes")
    _check.count(shots, "shots", "examples")
    train, held_out = classes.train, (classes.validation, classes.test)
    fewest, (n, _, size, *shape) = min(map(len, held_out)), train.inputs.shape
    _check.that(
        ways <= fewest and 2 * shots <= size,
        f"{classes.name} allows at most {fewest} `ways` and {size // 2} `shots`, got "
        f"{ways} and {shots}. Use more classes or examples.",
    )
    x0, network = start(mlp() if backbone is None else backbone, tuple(shape), seed)

    def features(
        x: Tree,
        inputs: jax.Array,
        mask: jax.Array | None = None,
        key: jax.Array | None = None,
    ) -> jax.Array:
        mask = None if mask is None else mask.repeat(inputs.shape[1])
        raw = without_padding(network, x, inputs.reshape(-1, *shape), mask, key)
        standard = jax.nn.standardize(raw, variance=raw.var(-1, keepdims=True))
        unit = standard / raw.shape[-1] ** 0.5
        return _LENGTH * unit.reshape(*inputs.shape[:2], -1)

    def upper(x, y, batch, key=None):  # row k of a batch has the examples of class k
        logits = affine(_columns(y, batch), features(x, batch.inputs, batch.mask, key))
        logits = jnp.where(batch.mask[None, None] > 0, logits, -1e9)
        own = jnp.diagonal(jax.nn.log_softmax(logits), axis1=0, axis2=2)
        return masked_mean(-own.mean(0), batch.mask)

    def lower(x, y, batch, key=None):
        head = _columns(y, batch)
        squares = jnp.sum(head["kernel"] ** 2, 0) + head["bias"] ** 2
        return upper(x, y, batch, key) + ridge / 2 * jnp.sum(squares * (batch.mask > 0))

    def score(x, y, batch, test):
        del y, batch
        key, pools = test
        embed, classes = functools.partial(features, x), max(1, BATCH // size)
        validation, tested = (
            _episodes(key, in_batches(embed, pool, classes), ways, shots, ridge)
            for pool in pools
        )
        return {
            "validation_loss": validation[0],
            "test_loss": tested[0],
            "test_accuracy": tested[1],
        }

    support, query = jnp.split(train.inputs, [size // 2], axis=2)
    batch = Batch(train._replace(inputs=query), train._replace(inputs=support))
    width = jax.eval_shape(features, x0, classes.test).shape[-1]
    columns = int(train.labels.max()) + 1
    test = jax.random.key(seed), held_out
    task = Task(
        Problem(upper, lower),
        x0,
        {"kernel": jnp.zeros((width, columns)), "bias": jnp.zeros(columns)},
        batch,
        sampler=functools.partial(
            episodes.sampler, batch, shots=shots, queries=queries
        ),
        evaluate=at_mean(lambda x, y: score(x, y, batch, test)),
        n=n,
        score=score,
        test=test,
    )
    return with_dropout(task) if has_dropout(network) else task


def _columns(head: Tree, episode: Samples) -> Tree:
    return jax.tree.map(lambda leaf: leaf[..., episode.labels], head)


def _episodes(
    key: jax.Array, features: jax.Array, ways: int, shots: int, ridge: float
) -> tuple[jax.Array, jax.Array]:
    """Return the mean loss and accuracy of new heads on episodes of these classes."""
    classes, size, width = features.shape
    queries = min(_QUERIES, size - shots)
    labels = jnp.arange(ways)
    targets = jax.nn.one_hot(labels.repeat(shots), ways)
    step_size = 1 / (ridge + (_LENGTH**2 + 1) / 2)  # the inverse of the smoothness

    def episode(ranks):
        _, chosen = jax.lax.top_k(ranks[:classes], ways)
        _, order = jax.lax.top_k(ranks[classes:], shots + queries)
        support, query = (
            features[chosen[:, None], examples[None]].reshape(-1, width)
            for examples in (order[:shots], order[shots:])
        )
        # Gradient descent keeps the head in the span of the support examples, so it
        # runs on their coefficients. The 1 is the input of the bias.
        gram = support @ support.T + 1

        def fit(_, a):
            errors = jax.nn.softmax(gram @ a) - targets
            return a - step_size * (errors / len(a) + ridge * a)

        coefficients = jax.lax.fori_loop(0, _FIT_STEPS, fit, jnp.zeros_like(targets))
        logits = (query @ support.T + 1) @ coefficients
        asked = Samples(query, labels.repeat(queries), jnp.ones(len(query), bool))
        return cross_entropy(logits, asked), accuracy(logits, asked)

    ranks = jax.random.uniform(key, (_EPISODES, classes + size))
    losses, accuracies = jax.vmap(episode)(ranks)
    return losses.mean(), accuracies.mean()
