"""The tasks of RABO and (FG)²U against their formulas."""

import jax
import numpy as np
import pytest
from scipy.special import expit, log_softmax

import dbojax as dbo
from dbojax.data import episodes
from dbojax.tasks.representation import Backbone

IDENTITY = Backbone(lambda key: (), lambda x, inputs: inputs, (), ())


def at(tree, i):
    return jax.tree.map(lambda leaf: np.asarray(leaf)[i], tree)


def random_like(tree):
    rng = np.random.default_rng(0)
    return jax.tree.map(lambda leaf: rng.normal(size=leaf.shape), tree)


def losses(logits, labels):
    return -log_softmax(logits, -1)[np.arange(len(labels)), labels]


def squares(tree):
    return sum(np.sum(leaf**2) for leaf in jax.tree.leaves(tree))


def clusters(noise):
    rng, labels = np.random.default_rng(0), np.arange(300) % 50
    inputs = rng.normal(size=(50, 16))[labels] + noise * rng.normal(size=(300, 16))
    return episodes.distribute(dbo.data.Dataset(inputs, labels, 50, "clusters"), n=2)


def test_an_episode_uses_its_own_columns_and_ignores_padding():
    task = dbo.tasks.few_shot(clusters(1.0), IDENTITY, ridge=0.2)
    y, own = random_like(task.y0), at(task.batch.lower, 1)
    assert not own.mask.all()
    inputs, columns = own.inputs[own.mask].reshape(-1, 16), own.labels[own.mask]
    centered = inputs - inputs.mean(1, keepdims=True)
    features = 4 * centered / np.linalg.norm(centered, axis=1, keepdims=True)
    head = y["kernel"][:, columns], y["bias"][columns]
    fit = losses(features @ head[0] + head[1], np.arange(len(columns)).repeat(3))
    value = jax.jit(task.problem.lower)((), y, own)
    assert value == pytest.approx(fit.mean() + 0.1 * squares(head), rel=1e-4)


def test_few_shot_accuracy_ranges_from_chance_to_one():
    clean, noisy = (dbo.tasks.few_shot(clusters(s), IDENTITY) for s in (0.01, 100.0))
    score = jax.jit(lambda test: clean.score((), None, None, test)["test_accuracy"])
    assert score(clean.test) == 1
    assert score(noisy.test) == pytest.approx(1 / 5, abs=0.06)
    with pytest.raises(ValueError, match="at most 5 `ways` and 3 `shots`, got 6 and 1"):
        dbo.tasks.few_shot(clusters(1.0), IDENTITY, ways=6)


@pytest.fixture(scope="module")
def shards():
    inputs = np.random.default_rng(0).normal(size=(9000, 4))
    return dbo.data.distribute(dbo.data.Dataset(inputs, np.arange(9000) % 3, 3, ""), 2)


def test_loss_tuning_thins_the_classes_and_balances_the_upper_loss(shards):
    task = dbo.tasks.loss_tuning(shards, imbalance=9, ridge=0.2)
    kept = np.array([1, 1 / 3, 1 / 9])
    for level in jax.device_get(task.batch):
        counts = np.bincount(level.labels[level.mask])
        np.testing.assert_allclose(counts / 1200, kept, atol=0.04)
    x, y = random_like((task.x0, task.y0))
    own = at(task.batch.lower, 0)
    labels = own.labels[own.mask]
    logits = own.inputs[own.mask] @ y["head"]["kernel"] + y["head"]["bias"]
    adjusted = losses(2 * expit(x["scale"]) * logits + x["offset"], labels)
    balanced = kept.mean() / kept[labels] * losses(logits, labels)
    upper, lower = (jax.jit(level)(x, y, own) for level in task.problem)
    assert lower == pytest.approx(adjusted.mean() + 0.1 * squares(y))
    assert upper == pytest.approx(balanced.mean())


def test_condensation_trains_on_x_alone(shards):
    task = dbo.tasks.condensation(shards, per_class=2, ridge=0.2)
    x, y = random_like((task.x0, task.y0))
    fit = losses(x @ y["head"]["kernel"] + y["head"]["bias"], np.arange(6) % 3)
    value = jax.jit(task.problem.lower)(x, y, None)
    assert value == pytest.approx(fit.mean() + 0.1 * squares(y))


def test_documents_hold_the_answers_and_reading_them_helps(key):
    task = dbo.tasks.token_weights(width=16)
    streams = task.streams(0, 16, 4)
    first = at(streams, 0)
    questions = first.outer.upper
    for number, document in enumerate(first.inner):
        sentences = document.reshape(6, 5)[:, :4]
        marked = sentences[questions.is_answer[number].reshape(6, 5)[:, 3]]
        asked = questions.facts[2 * number : 2 * number + 2]
        assert sorted(marked.tolist()) == sorted(asked.tolist())
        assert {task.words[word] for word in asked[:, 1]} == {"lives", "works"}
    people = [*first.inner[:, 0], *questions.others[::5]]
    assert len(set(people)) == 10
    np.testing.assert_allclose(task.weights(task.x0, first.inner[0]), 1)

    @jax.jit
    def accuracy(step_size):
        def one(stream):
            y = task.reader(step_size, 4)(key, task.x0, task.y0, stream)
            return task.accuracy(y, stream.outer.upper)

        return jax.vmap(one)(streams).mean()

    assert accuracy(0.01) > accuracy(0.0) + 0.1
    with pytest.raises(ValueError, match="`T` must be at most 58, got 59"):
        task.streams(0, 1, 59)
