"""Only the named parameters of a model are variables."""

import contextlib

import chex
import flax.linen as nn
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import dbojax as dbo

INPUTS = np.cos(np.arange(20, dtype="f4")).reshape(5, 4)


class Adapted(nn.Module):
    @nn.compact
    def __call__(self, inputs):
        low = nn.Dense(2, use_bias=False, name="lora_a")(inputs)
        return nn.Dense(4)(inputs) + nn.Dense(4, use_bias=False, name="lora_b")(low)


def network(kind):
    if kind == "linen":
        return nn.Sequential([Adapted(), Adapted()])
    rngs = nnx.Rngs(0)
    return nnx.Sequential(*(nnx.LoRALinear(4, 4, lora_rank=2, rngs=rngs) for _ in "ab"))


@pytest.mark.filterwarnings("ignore:The optimizer sees no mesh")
@pytest.mark.parametrize("kind", ["linen", "nnx"])
def test_frozen_parameters_are_neither_trained_nor_sent(kind, key):
    module = network(kind)
    whole = dbo.models.from_flax(module, INPUTS)
    model = whole.only("*lora*")
    assert optax.tree.size(model.params) == 32
    x, y = dbo.models.split(model.params, "layers*1/*lora_b")
    assert optax.tree.size(y) == 8
    chex.assert_trees_all_equal(
        model.apply((x, y), INPUTS), whole.apply(whole.params, INPUTS)
    )
    fixed_rank = pytest.warns(UserWarning, match="No units can be pruned.*lora_a")
    with fixed_rank if kind == "nnx" else contextlib.nullcontext():
        chex.assert_trees_all_equal_structs(model.labels(), model.params)

    def loss(x, y, inputs):
        return jnp.mean(model.apply(y, inputs) ** 2)

    tx = optax.chain(dbo.communicate(dbo.channels.server(), nodes=2), optax.sgd(0.02))
    method = dbo.algorithms.single_level(dbo.Problem(loss, loss), tx)
    start, data = dbo.replicate((model.params, INPUTS), 2)
    state, history = dbo.run(method, key, method.init((), start), data, 20)
    assert history["message_bytes"][0] == 32 * 4
    assert loss((), dbo.node_mean(state.y), INPUTS) < loss((), model.params, INPUTS)
    merged = model.merge(trained := dbo.node_mean(state.y))
    params = (
        merged["params"] if kind == "linen" else nnx.to_pure_dict(nnx.state(merged))
    )
    frozen, _ = dbo.models.split(whole.params, "*lora*")
    chex.assert_trees_all_equal(dbo.models.split(params, "*lora*"), (frozen, trained))
    with pytest.raises(ValueError, match=r"match paths such as \['layers.*got 'lora'"):
        whole.only("*lora*", "lora")
    with pytest.raises(ValueError, match="Two parts"):
        model.apply((x, model.params), INPUTS)


def test_a_plain_name_is_that_of_a_top_level_layer():
    tree = {"a": {"b": 1}, "b": 2, 0: 3, "c[0]": 4, "empty": {}}
    rest, named = dbo.models.split(tree, "c[0]", "b", 0)
    assert rest == {"a": {"b": 1}, "empty": {}}
    assert list(named.values()) == [4, 2, 3]


@pytest.mark.parametrize("reads_inputs", [False, True])
def test_the_start_is_that_of_init(reads_inputs, key):
    class Shifted(nn.Module):
        @nn.compact
        def __call__(self, inputs):
            shift = self.param(
                "shift", lambda _: inputs.mean() if reads_inputs else 0.0
            )
            return nn.Dense(4)(inputs - shift)

    params = dbo.models.from_flax(Shifted(), INPUTS, key=key).params
    chex.assert_trees_all_equal(params, Shifted().init(key, INPUTS)["params"])
