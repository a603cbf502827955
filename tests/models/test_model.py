"""A flax model is a pure function of its parameters, in linen and in nnx."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx

import dbojax as dbo
from tests.models import zoo

KINDS = pytest.mark.parametrize("kind", ["linen", "nnx"])


@KINDS
def test_dropout_needs_a_key_and_batch_statistics_are_not_kept(kind):
    for model, inputs in (
        (zoo.conv(kind), zoo.IMAGES),
        (zoo.attention(kind), zoo.TOKENS),
    ):

        @jax.jit
        def outputs(params, model=model, inputs=inputs):
            keys = None, None, *map(jax.random.key, (0, 0, 1))
            return [model.apply(params, inputs, key=key) for key in keys]

        off, off_again, on, on_again, other = outputs(model.params)
        np.testing.assert_array_equal(off, off_again)
        np.testing.assert_array_equal(on, on_again)
        assert not np.allclose(on, off)
        assert not np.allclose(on, other)


@KINDS
def test_batch_normalization_follows_the_mode_and_merge_returns_to_flax(kind):
    training, inference = zoo.conv(kind), zoo.conv(kind, train=False)
    params = jax.tree.map(lambda leaf: leaf + 0.1, inference.params)

    @jax.jit
    def first_image(params):
        return [
            model.apply(params, zoo.IMAGES[:size])[0]
            for model in (training, inference)
            for size in (1, 3)
        ]

    alone, in_batch, stored_alone, stored = first_image(params)
    assert not np.allclose(alone, in_batch)
    np.testing.assert_allclose(stored_alone, stored, rtol=1e-5)
    merged = inference.merge(params)
    if kind == "linen":
        by_flax = zoo.LinenConv().apply(merged, zoo.IMAGES, train=False)
    else:
        assert type(merged.stem) is nnx.Conv
        by_flax = merged(zoo.IMAGES)
    np.testing.assert_allclose(by_flax[0], stored, rtol=1e-5)


@KINDS
def test_merge_needs_data_or_statistics_for_batch_normalization(kind):
    inputs = np.random.default_rng(0).normal(3, 2, (50, 2))
    if kind == "linen":
        module = linen.Sequential([linen.Dense(3), linen.BatchNorm(False)])
    else:
        rngs = nnx.Rngs(0)
        module = nnx.Sequential(
            nnx.Linear(2, 3, rngs=rngs), nnx.BatchNorm(3, rngs=rngs)
        )
    model = dbo.models.from_flax(module, inputs[:2]).only("*kernel")
    params = jax.tree.map(lambda leaf: leaf + 1, model.params)
    hidden = inputs @ jax.tree.leaves(params)[0]

    def statistics(merged):
        is_linen = kind == "linen"
        return merged["batch_stats"] if is_linen else nnx.state(merged, nnx.BatchStat)

    with pytest.raises(ValueError, match=r"untrained.*`model\.merge\(params, inputs"):
        model.merge(params)
    found = statistics(model.merge(params, inputs))
    wanted = hidden.mean(0), hidden.var(0)
    np.testing.assert_allclose(jax.tree.leaves(found), wanted, rtol=1e-4)
    chex.assert_trees_all_equal(
        statistics(model.merge(params, statistics=found)), found
    )
    with pytest.raises(ValueError, match="not both"):
        model.merge(params, inputs, statistics=found)


def test_stored_statistics_inside_of_a_transform_need_no_data():
    class Block(nnx.Module):
        def __init__(self):
            self.norm = nnx.BatchNorm(2, use_running_average=True, rngs=nnx.Rngs(0))

        def __call__(self, h):
            return nnx.remat(lambda norm, h: norm(h))(self.norm, h)

    model = dbo.models.from_flax(Block(), jnp.ones((3, 2)))
    assert model.merge(model.params).norm.momentum == 0.99


def test_the_module_is_not_modified_and_tied_weights_stay_tied():
    class Tied(nnx.Module):
        def __init__(self, rngs):
            self.a, self.b, self.c = (nnx.Linear(2, 2, rngs=rngs) for _ in range(3))
            self.b.kernel = self.a.kernel
            self.dropout = nnx.Dropout(0.5, rngs=rngs)

        def __call__(self, h):
            return self.dropout(self.c(self.b(self.a(h))))

    module, inputs = Tied(nnx.Rngs(0)), jnp.ones((1, 2))
    before = jax.tree.map(jnp.copy, nnx.state(module, nnx.Param))
    model = dbo.models.from_flax(module, inputs)
    assert "kernel" not in model.params["b"]
    ones = jax.tree.map(jnp.ones_like, model.params)
    np.testing.assert_array_equal(model.apply(ones, inputs), [[15, 15]])
    with pytest.warns(UserWarning, match="No units can be pruned"):
        assert set(" ".join(jax.tree.leaves(model.labels())).split()) == {"_"}
    chex.assert_trees_all_equal(nnx.state(module, nnx.Param), before)
    assert (type(module.a), module.dropout.rate) == (nnx.Linear, 0.5)


def test_messages():
    inputs = jnp.ones((1, 2))
    module = nnx.Linear(2, 2, rngs=nnx.Rngs(0))
    model = dbo.models.from_flax(module, inputs)
    with pytest.raises(ValueError, match=r"structure of `model\.params`"):
        model.apply({"kernel": model.params["kernel"]}, inputs)
    with pytest.raises(ValueError, match="must be among"):
        dbo.models.split(model.params, "head")
    with pytest.raises(ValueError, match="are for linen"):
        dbo.models.from_flax(module, inputs, key=jax.random.key(0))
    with pytest.raises(ValueError, match="example inputs"):
        dbo.models.from_flax(module)
    with pytest.raises(TypeError, match="a linen or an nnx module, got function"):
        dbo.models.from_flax(lambda h: h, inputs)
    with pytest.raises(ValueError, match="image_shape"):
        dbo.models.from_flax(dbo.models.CNN(), inputs)


@pytest.mark.parametrize("batch_norm", [False, True])
def test_only_a_resnet_with_batch_normalization_couples_its_images(batch_norm, key):
    module = dbo.models.ResNet((2, 4), batch_norm=batch_norm)
    backbone = dbo.tasks.representation.as_backbone(module, (4, 4, 1))
    params, apply = backbone.init(key), jax.jit(backbone.features)
    images = np.random.default_rng(0).normal(size=(6, 4, 4, 1))
    features = apply(params, images)
    beside_others = apply(params, np.concatenate([images[:1], images[1:] + 1]))
    assert np.allclose(beside_others[0], features[0]) != batch_norm
    if batch_norm:  # it removes the scale of each filter, and needs no biases
        paths = jax.tree.leaves_with_path(params)
        convolutions = [k for p, _ in paths if "Conv" in (k := jax.tree_util.keystr(p))]
        assert len(convolutions) == 6
        assert all("kernel" in name for name in convolutions)
        scaled = jax.tree.map(
            lambda a: a * np.arange(2, 2 + a.shape[-1]) if a.ndim == 4 else a,
            jax.device_get(params),
        )
        np.testing.assert_allclose(apply(scaled, images), features, atol=1e-3)
