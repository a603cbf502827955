"""Networks that cannot be pruned, or frozen in part, say why."""

import flax.linen as nn
import jax.numpy as jnp
import pytest
from flax import nnx

import dbojax as dbo


class Positional(nn.Module):
    @nn.compact
    def __call__(self, tokens):
        h = nn.Embed(10, 16)(tokens)
        h += jnp.sin(jnp.outer(jnp.arange(8), jnp.geomspace(1, 1e-4, h.shape[-1])))
        return nn.Dense(3)(nn.relu(nn.Dense(32)(h)))


def test_units_with_sinusoids_stay_whole():
    with pytest.warns(UserWarning, match="`Embed_0` stay whole.*sinusoidal"):
        labels = dbo.models.from_flax(Positional(), jnp.arange(8)).labels()
    assert labels["Embed_0"] == {"embedding": "_ _"}
    assert labels["Dense_1"]["kernel"] == "_ Dense_1:32"


def test_the_parameters_in_the_way_are_named():
    inputs = jnp.ones((2, 8))
    stored = nn.Sequential([nn.Dense(8), nn.BatchNorm(True), nn.Dense(2)])
    recomputed = nn.Sequential([nn.remat(nn.Dense)(8), nn.Dense(2)])
    lora = nnx.LoRALinear(8, 8, lora_rank=4, rngs=nnx.Rngs(0))
    for model, cause in (
        (dbo.models.from_flax(stored, inputs), "layers_1/scale.*stored statistics"),
        (dbo.models.from_flax(recomputed, inputs), "layers_0/kernel.*remat"),
        (dbo.models.from_flax(lora, inputs).only("*lora*"), "lora_a.*LoRA"),
    ):
        with pytest.warns(UserWarning, match=cause):
            model.labels()


def test_only_refuses_half_of_a_shared_kernel():
    first, second = (nnx.Linear(4, 4, rngs=nnx.Rngs(0)) for _ in "12")
    second.kernel = first.kernel
    model = dbo.models.from_flax(nnx.Sequential(first, second), jnp.ones((1, 4)))
    with pytest.raises(
        ValueError, match="`layers/1/kernel` is shared with `layers/0/k"
    ):
        model.only("layers/1")
    assert "kernel" in model.only("layers/1", "layers/0/kernel").params["layers"][0]
