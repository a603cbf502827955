"""A user's flax model keeps its dropout, and starts anew for each seed."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import dbojax as dbo
from dbojax import tasks

DATA = dbo.data.Dataset(
    np.random.default_rng(0).random((400, 3)), np.arange(400) % 50, 50, ""
)
SHARDS = dbo.data.distribute(DATA, n=2)


def linen(rate):
    return nn.Sequential([nn.Dense(4), nn.Dropout(rate, deterministic=False)])


def built(rngs, rate=0.0):
    return nnx.Sequential(nnx.Linear(3, 4, rngs=rngs), nnx.Dropout(rate, rngs=rngs))


def task_of(name, backbone):
    data = dbo.data.episodes.distribute(DATA, 2) if name == "few_shot" else SHARDS
    return getattr(tasks, name)(data, backbone)


@pytest.mark.parametrize(
    ("name", "backbone"),
    [
        ("hyper_representation", functools.partial(built, rate=0.5)),
        *(
            (name, linen(0.5))
            for name in ("supervised", "condensation", "loss_tuning", "few_shot")
        ),
    ],
)
def test_dropout_follows_the_key_of_a_batch(name, backbone, key):
    task = task_of(name, backbone)
    y = jax.tree.map(lambda a: jnp.cos(np.arange(a.size)).reshape(a.shape), task.y0)

    @jax.jit
    def losses():
        batch = jax.tree.map(lambda a: a[0], task.sampler(8)(key, 0))
        return [
            [f(task.x0, y, each) for each in (rows, (rows, own), (rows, key))]
            for f, (rows, own) in zip(task.problem, batch, strict=True)
        ]

    for level in np.array(losses()):
        assert len(set(level)) == 3


def test_a_model_without_dropout_gets_plain_batches(key):
    sampler = task_of("hyper_representation", linen(0.0)).sampler(8)
    assert type(jax.eval_shape(sampler, key, 0).lower) is dbo.data.Samples


def test_each_seed_builds_an_nnx_model_and_a_built_one_is_never_redrawn():
    def kernel(backbone, seed):
        task = tasks.hyper_representation(SHARDS, backbone, seed=seed)
        return np.asarray(task.x0["layers"][0]["kernel"])

    assert (kernel(built, 1) == kernel(built, 1)).all()
    assert (kernel(built, 0) != kernel(built, 1)).all()
    pretrained = built(nnx.Rngs(7))
    with pytest.warns(UserWarning, match="every `seed` starts from them"):
        assert (kernel(pretrained, 1) == pretrained.layers[0].kernel[...]).all()
    assert (kernel(lambda rngs: pretrained, 1) == kernel(pretrained, 0)).all()
    with pytest.raises(ValueError, match="function with the argument `rngs`"):
        kernel(lambda: pretrained, 0)
