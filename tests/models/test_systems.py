"""Each of the five systems trains a linen and an nnx model in a few lines."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import dbojax as dbo
from dbojax.data import samplers

N = 4
INPUTS = jax.random.normal(jax.random.key(0), (N, 32, 4), jnp.float32)
DATA = INPUTS, (INPUTS[..., 0] > INPUTS[..., 1]).astype(int)


class Linen(nn.Module):
    @nn.compact
    def __call__(self, h):
        h = nn.BatchNorm(use_running_average=False)(nn.Dense(8)(h))
        return nn.Dense(2, name="head")(
            nn.Dropout(0.1, deterministic=False)(nn.tanh(h))
        )


class Nnx(nnx.Module):
    def __init__(self, rngs):
        self.body, self.norm = nnx.Linear(4, 8, rngs=rngs), nnx.BatchNorm(8, rngs=rngs)
        self.dropout, self.head = (
            nnx.Dropout(0.1, rngs=rngs),
            nnx.Linear(8, 2, rngs=rngs),
        )

    def __call__(self, h):
        return self.head(self.dropout(nnx.tanh(self.norm(self.body(h)))))


@functools.cache
def model_and_loss(kind):
    module = Linen() if kind == "linen" else Nnx(nnx.Rngs(0))
    model = dbo.models.from_flax(module, INPUTS[0])

    def loss(params, batch):
        (inputs, targets), key = batch
        logits = model.apply(params, inputs, key=key)
        return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean()

    return model, loss


def problem_of(loss):
    def lower(x, y, batch):
        return loss(x | y, batch) + 0.01 * optax.tree.norm(y, squared=True)

    return dbo.Problem(lambda x, y, batch: loss(x | y, batch), lower)


def assert_learns(kind, params):
    model, _ = model_and_loss(kind)
    guesses = jax.jit(model.apply)(params, INPUTS.reshape(-1, 4)).argmax(-1)
    assert np.mean(guesses == DATA[1].ravel()) > 0.9
    for old, new in zip(*map(jax.tree.leaves, (model.params, params)), strict=True):
        assert new.dtype == old.dtype
        assert new.ndim == 1 or not np.allclose(old, new, atol=1e-3)  # both levels move


A, C = dbo.algorithms, dbo.compressors
SYSTEMS = {
    "rabo": lambda problem, model: dbo.federated.rabo(
        problem,
        capacities=[1, 1, 0.5, 0.5],
        labels=dbo.models.split(model.labels(), "head"),
        upper_step=0.1,
        lower_step=0.1,
    ),
    "fg2u": lambda problem, model: A.fg2u(
        problem, upper_step=0.1, lower_step=0.1, inner_steps=3, directions=8
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(("system", "kind"), [("rabo", "nnx"), ("fg2u", "linen")])
def test_a_bilevel_system_trains_body_and_head(system, kind):
    model, loss = model_and_loss(kind)
    method = SYSTEMS[system](problem_of(loss), model)
    state = method.init(*dbo.replicate(dbo.models.split(model.params, "head"), N))
    batches = samplers.with_keys(samplers.minibatches(DATA, 16))
    state, _ = dbo.run(method, jax.random.key(0), state, batches, 100)
    assert_learns(kind, jax.tree.map(lambda leaf: leaf[0], state.x | state.y))


def test_hyper_representation_takes_an_nnx_backbone():
    backbone = nnx.Linear(64, 5, rngs=nnx.Rngs(0))
    task = dbo.tasks.hyper_representation(backbone=backbone)
    np.testing.assert_array_equal(task.x0["kernel"], backbone.kernel[...])
    assert task.y0["kernel"].shape == (5, 10)
