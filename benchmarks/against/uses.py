"""What users tune. A seed chooses the rows, the planted errors and the start."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from numpy.random import Generator

import dbojax as dbo
from benchmarks.against import models, rows
from benchmarks.against.rows import Rows
from benchmarks.ranking.realistic import tasks as realistic

SOURCES = 40
IS_WRONG = np.arange(SOURCES) % 10 < 6


class Draw(NamedTuple):
    """The arrays of a seed. Those of ``data`` have the axes (site, row)."""

    x: Any
    y: Any
    data: dbo.Batch
    test: Rows


class Use(NamedTuple):
    draw: Draw
    problem: dbo.Problem
    batch: int = 10
    rate: float = 0.01  # of the optimizer that trains y
    optimizer: Callable[[optax.Schedule], optax.GradientTransformation] = optax.adam
    # If it is given, the score is the share of wrong classes, and otherwise the loss.
    logits: Callable[[Any, Any], jax.Array] | None = None


def _losses(model: Callable, y: Any, batch: tuple) -> jax.Array:
    out = model(y, batch[0])
    if out.shape[-1] == 1:
        return (out[:, 0] - batch[1]) ** 2
    each = optax.softmax_cross_entropy(out, jax.nn.one_hot(batch[1], out.shape[-1]))
    return each.reshape(len(each), -1).mean(1)


def _by_sigmoid(x: Any, y: Any, losses: jax.Array, groups: jax.Array) -> jax.Array:
    return jnp.mean(2 * jax.nn.sigmoid(x[groups]) * losses)


def _with_ridge(x: Any, y: Any, losses: jax.Array, groups: jax.Array) -> jax.Array:
    return _by_sigmoid(x, y, losses, groups) + 1e-3 * optax.tree.norm(y, squared=True)


def _by_softmax(x: Any, y: Any, losses: jax.Array, groups: jax.Array) -> jax.Array:
    return jnp.mean(len(x) * jax.nn.softmax(x)[groups] * losses)


def _by_loss(x: Any, y: Any, losses: jax.Array, groups: jax.Array) -> jax.Array:
    logits = models.mlp(x, jax.lax.stop_gradient(losses)[:, None])[:, 0]
    return jnp.mean(2 * jax.nn.sigmoid(logits) * losses)


def _decayed(x: Any, y: Any, losses: jax.Array, groups: jax.Array) -> jax.Array:
    squares = jnp.stack([jnp.sum(kernel**2) for kernel, _ in y])
    return losses.mean() + 1e-4 * jnp.exp(x) @ squares


def _use(
    parts: list[Rows],
    y: Any,
    model: Callable = models.mlp,
    lower: Callable = _by_sigmoid,
    groups: int | np.ndarray = SOURCES,
    sites: int = 4,
    factor: float = 1.0,
) -> Use:
    """Return a use whose x has an entry for each group of the lower rows.

    A number stands for so many consecutive ``groups``. f has the ``factor``.
    """
    few, many, test = parts
    if isinstance(groups, int):
        groups = np.arange(len(many[1])) * groups // len(many[1])
    data = dbo.Batch(few, (*many, np.int32(groups)))
    data = jax.tree.map(lambda a: a.reshape(sites, -1, *a.shape[1:]), data)
    problem = dbo.Problem(
        lambda x, y, batch: factor * _losses(model, y, batch).mean(),
        lambda x, y, batch: lower(x, y, _losses(model, y, batch), batch[2]),
    )
    draw = Draw(np.zeros(groups.max() + 1, "f4"), y, data, test)
    return Use(draw, problem, logits=model)


def _from(use: Use, x: Any) -> Use:
    return use._replace(draw=use.draw._replace(x=x))


def _shifted(parts: list[Rows], by: np.ndarray, classes: int = 10) -> list[Rows]:
    """Shift the lower labels; ``by`` has an entry for each of equal runs of them."""
    few, (inputs, labels), test = parts
    by = np.repeat(by, len(labels) // len(by))
    return [few, (inputs, np.int32((labels + by) % classes)), test]


def _noisy(rng: Generator, parts: list[Rows], share: float) -> list[Rows]:
    count = len(parts[1][1])
    return _shifted(parts, rng.integers(1, 10, count) * (rng.random(count) < share))


def _mlp(rng: Generator) -> list:
    return models.layers(rng, 64, 64, 10)


def most(rng: Generator) -> Use:
    """24 of 40 sources of digits shift every label"""
    parts = _shifted(rows.split(rng, rows.digits(), 40, 1400), IS_WRONG)
    return _use(parts, _mlp(rng))._replace(rate=0.005)


def deep(rng: Generator) -> Use:
    """the same errors, three hidden layers and skewed sites"""
    parts = _shifted(rows.split(rng, rows.coarse_mnist(), 100, 1400, 4), IS_WRONG)
    return _use(parts, models.layers(rng, 64, 32, 32, 32, 10))._replace(rate=0.02)


def cnn(rng: Generator) -> Use:
    """the same errors, and a CNN"""
    parts = _shifted(rows.split(rng, rows.mnist(), 100, 2400, 4), IS_WRONG)
    use = _use(parts, models.cnn_layers(rng), models.cnn, _with_ridge)
    return use._replace(batch=8, rate=0.03)


def weak(rng: Generator) -> Use:
    """the same errors, and weak features of posts"""
    parts = _shifted(rows.split(rng, rows.weak_features(), 100, 2400, 4), IS_WRONG, 20)
    y = models.silent(models.layers(rng, 64, 32, 20))
    return _use(parts, y, lower=_with_ridge)._replace(batch=8)


def clean(rng: Generator) -> Use:
    """none of 40 sources is wrong, and the sites are skewed"""
    return _use(rows.split(rng, rows.coarse_mnist(), 40, 1400, 4), _mlp(rng))


def partly(rng: Generator) -> Use:
    """the sources shift 0 to 90 % of their labels"""
    is_wrong = rng.random(1400) < np.arange(1400) // 35 % 10 / 10
    parts = rows.split(rng, rows.coarse_mnist(), 40, 1400)
    return _use(_shifted(parts, is_wrong), _mlp(rng))


def equal(rng: Generator, wrong: int = 0) -> Use:
    """a softmax over eight equally good sites, and batches of 4"""
    parts = rows.split(rng, rows.coarse_mnist(), 2000, 5600)
    parts = _shifted(parts, np.arange(8) < wrong)
    use = _use(parts, _mlp(rng), lower=_by_softmax, groups=8, sites=8)
    return use._replace(batch=4, logits=None)


def some(rng: Generator) -> Use:
    """three of these sites shift every label, and batches of 32"""
    return equal(rng, wrong=3)._replace(batch=32)


def _clipped_adamw(rate: optax.Schedule) -> optax.GradientTransformation:
    adamw = optax.adamw(rate, weight_decay=0.1)
    return optax.chain(optax.clip_by_global_norm(1.0), adamw)


def transformer(rng: Generator) -> Use:
    """a transformer on letters; three of eight sites hold reversed text"""
    text = rng.permutation(rows.letters(25))
    few, many, test = np.split(text[:17024], [512, 16512])
    many[:6000] = many[:6000, ::-1]
    parts = [(own[:, :-1], own[:, 1:]) for own in (few, many, test)]
    y = models.transformer_layers(rng, 24)
    use = _use(parts, y, models.transformer, _by_softmax, groups=8, sites=8)
    return use._replace(batch=4, optimizer=_clipped_adamw, logits=None)


def speller(rng: Generator) -> Use:
    """a language model on four letters, at eight equally good sites"""
    pieces = np.split(rng.permutation(rows.letters(5)), [8000, 88000])
    parts = [(own[:, :4], own[:, 4]) for own in pieces]
    y = models.speller_layers(rng)
    use = _use(parts, y, models.speller, _by_softmax, groups=8, sites=8)
    return use._replace(batch=32, optimizer=_clipped_adamw, logits=None)


def embedding(rng: Generator) -> Use:
    """a table of 2000 words, of which a batch uses few, at four such sites"""
    y = [rng.standard_normal((2001, 8), "f4") / 10, *models.layers(rng, 8, 20)]
    parts = rows.split(rng, rows.words(), 400, 5000)
    use = _use(parts, y, models.bag, _by_softmax, groups=4)
    return use._replace(batch=8, rate=0.02, logits=None)


def regression(rng: Generator) -> Use:
    """half of the sources add 2 to their targets, and f has a factor of 100"""
    inputs = rng.standard_normal((3500, 8), "f4")
    exact = np.asarray(models.mlp(models.layers(rng, 8, 8, 1), inputs))[:, 0]
    targets = (exact - exact.mean()) / exact.std()
    targets += 0.2 * rng.standard_normal(3500, "f4")
    targets[100:1500] += 2 * (np.arange(1400) // 35 % 2 == 0)
    parts = [(inputs[i], targets[i]) for i in np.split(np.arange(3500), [100, 1500])]
    return _use(parts, models.layers(rng, 8, 64, 1), factor=100.0)._replace(logits=None)


def sites(rng: Generator) -> Use:
    """a sigmoid for each of six equally good sites of a regression"""
    inputs = rng.standard_normal((5296, 8), "f4")
    exact = np.tanh(inputs @ rng.standard_normal((8, 4)) / 2) @ rng.standard_normal(4)
    targets = np.float32(exact / exact.std() + 0.3 * rng.standard_normal(5296))
    parts = [(inputs[i], targets[i]) for i in np.split(np.arange(5296), [96, 1296])]
    use = _use(parts, models.layers(rng, 8, 32, 1), groups=6, sites=6)
    return use._replace(batch=16, logits=None)


def examples(rng: Generator) -> Use:
    """a weight for each row, of which 60 % are wrong"""
    parts = _noisy(rng, rows.split(rng, rows.coarse_mnist(), 200, 1400), 0.6)
    return _use(parts, _mlp(rng), groups=1400)


def weigher(rng: Generator) -> Use:
    """a network maps the loss of such a row to its weight"""
    parts = _noisy(rng, rows.split(rng, rows.coarse_mnist(), 100, 1400), 0.6)
    first, (kernel, bias) = models.layers(rng, 1, 16, 1)
    return _from(_use(parts, _mlp(rng), lower=_by_loss), [first, (kernel / 10, bias)])


def imbalance(rng: Generator) -> Use:
    """a weight for each class, whose sizes differ by 100 to 1"""
    parts = rows.split(rng, rows.coarse_mnist(), 100, 1400, tail=100)
    return _use(parts, _mlp(rng), groups=parts[1][1])


def decay(rng: Generator, model: Callable = models.mlp) -> Use:
    """a weight decay for each layer, and 400 rows of which 30 % are wrong"""
    parts = _noisy(rng, rows.split(rng, rows.coarse_mnist(), 100, 400), 0.3)
    return _use(parts, _mlp(rng), model, _decayed, groups=2)


def normalized(rng: Generator) -> Use:
    """the same with batch normalization, and SGD with momentum"""
    sgd = functools.partial(optax.sgd, momentum=0.9)
    return decay(rng, models.normalized)._replace(batch=16, rate=0.1, optimizer=sgd)


def _realistic(task: realistic.Task, rng: Generator) -> Use:
    x, y = task.start(jax.random.key(rng.integers(2**31)))
    data = dbo.Batch(task.parts.upper, task.parts.lower)
    return Use(Draw(x, y, data, task.parts.test), task.problem, task.batch_size)


def features(rng: Generator) -> Use:
    """x is a hidden layer for posts, under a linear y"""
    sizes = 6000, 6000, 3000, 3000
    return _realistic(realistic.network(rows.topics(), (32,), sizes), rng)


def ridges(rng: Generator) -> Use:
    """a ridge for each of 600 features of a linear y"""
    return _realistic(realistic.TASKS["ridges, generated"](), rng)


def cleaning(rng: Generator) -> Use:
    """a weight for each of 4000 rows of a linear y, half with random labels"""
    return _realistic(realistic.TASKS["cleaning, MNIST"](), rng)
