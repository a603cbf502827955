"""The tasks take images as they are loaded, and their networks ignore the padding."""

import functools

import chex
import flax.linen as nn
import jax
import numpy as np
import pytest

import dbojax as dbo
from dbojax import tasks
from dbojax.tasks.representation import as_backbone, dense

WITH_BACKBONE = "hyper_representation", "supervised", "condensation", "loss_tuning"
RESNET = dbo.models.ResNet((2, 3), batch_norm=True)


@functools.cache
def digits():
    train, test = dbo.data.load("digits")
    return dbo.data.distribute(train, n=5, test=test)


def values(task, batch=None):
    """Return both objectives of each node, and the scores, away from the start."""
    x, y = jax.tree.map(
        lambda a: np.asarray(a) + np.cos(np.arange(a.size)).reshape(a.shape) / 9,
        (task.x0, task.y0),
    )

    def compute(x, y, batch):
        pairs = zip(task.problem, batch, strict=True)
        losses = [jax.vmap(f, (None, None, 0))(x, y, rows) for f, rows in pairs]
        return losses, task.score(x, y, batch, task.test)

    return jax.jit(compute)(x, y, batch or task.batch)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        *(
            (name, {})
            for name in ("coefficient_tuning", "hyper_cleaning", *WITH_BACKBONE)
        ),
        ("coefficient_tuning", {"intercept": True}),
        ("supervised", {"backbone": lambda: tasks.mlp((4,))}),
        ("condensation", {"backbone": lambda: dense(64, (4,))}),
        ("loss_tuning", {"backbone": lambda: as_backbone(tasks.mlp((4,)), 64)}),
    ],
)
def test_images_give_the_values_of_their_flat_rows(name, options):
    images = digits()
    assert images.test.inputs.ndim > 2
    train, validation, test = (
        part._replace(inputs=part.inputs.reshape(*part.labels.shape, -1))
        for part in images[:3]
    )
    rows = images._replace(train=train, validation=validation, test=test)
    options = {k: v() if callable(v) else v for k, v in options.items()}
    build = functools.partial(getattr(tasks, name), **options)
    chex.assert_trees_all_close(values(build(images)), values(build(rows)))


def test_a_backbone_that_keeps_the_axes_of_an_image_is_refused():
    with pytest.raises(ValueError, match="one row of features for each example"):
        tasks.supervised(digits(), nn.Dense(3))


@pytest.mark.slow
@pytest.mark.parametrize("name", [*WITH_BACKBONE, "few_shot"])
def test_the_statistics_of_our_resnet_leave_out_the_padding(name):
    network = dbo.models.ResNet((2,), 0, image_shape=(8, 8, 1), batch_norm=True)
    if name == "few_shot":
        dataset = dbo.data.load("digits")[0]
        labels = np.arange(len(dataset.labels)) % 60
        dataset = dataset._replace(labels=labels, num_classes=60)
        task = tasks.few_shot(dbo.data.episodes.distribute(dataset, 2), network)
    else:
        task = getattr(tasks, name)(digits(), as_backbone(network, 64))

    def padded(part, value):
        mask, inputs = np.array(part.mask), np.array(part.inputs)
        mask[:, 5:], inputs[:, 5:] = 0, value
        return part._replace(inputs=inputs, mask=mask)

    batches = (dbo.Batch(*(padded(part, v) for part in task.batch)) for v in (0, 9))
    chex.assert_trees_all_close(*(values(task, batch) for batch in batches))


def test_a_masked_resnet_equals_one_without_padding_and_an_empty_site_is_finite():
    images = np.random.default_rng(0).normal(size=(5, 4, 4, 1))
    model = dbo.models.from_flax(RESNET, images)
    apply = jax.jit(functools.partial(model.apply, model.params))
    masked = apply(images, np.array([0.5, 0.5, 0.5, 0, 0]))
    np.testing.assert_allclose(masked[:3], apply(images[:3]), atol=1e-6)
    assert np.isfinite(apply(0 * images, np.zeros(5))).all()
    with pytest.raises(ValueError, match="`mask` needs an entry for each of 5"):
        apply(images, np.ones(4))
