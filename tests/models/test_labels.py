"""Derived labels describe sub-models that compute what the masked model computes."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
import yaml
from flax import nnx, serialization

import dbojax as dbo
from dbojax._systems.rabo import submodels
from tests.models import zoo

KINDS = pytest.mark.parametrize("kind", ["linen", "nnx"])


def narrowed(model, labels, groups=None):
    """Return every second unit of the groups, alone and with zeros for the others."""
    units = dbo.federated.layout(model.params, (), (labels, ())).units
    kept = {name: jnp.arange(1, units[name], 2) for name in groups or units}

    @jax.jit
    def both(params):
        params = jax.tree.map(lambda leaf: leaf + 0.1, params)  # biases are zero
        part = submodels.take(labels, units, kept, params)
        return part, submodels.put(labels, units, kept, part)

    return both(model.params)


def assert_narrow_equals_masked(model, labels, inputs, groups=None):
    part, masked = narrowed(model, labels, groups)
    narrow, full = (
        jax.jit(model.apply).lower(p, inputs).compile() for p in (part, masked)
    )
    np.testing.assert_allclose(narrow(part, inputs), full(masked, inputs), atol=1e-4)
    return narrow.cost_analysis()["flops"] / full.cost_analysis()["flops"]


@pytest.mark.slow
@KINDS
def test_residual_sums_share_units_and_a_narrow_model_computes_less(kind):
    model = zoo.conv(kind)
    labels = model.labels()
    assert labels == {
        "stem": {"kernel": "_ _ _ stem:4", "bias": "stem:4"},
        "norm": {"scale": "stem:4", "bias": "stem:4"},
        "down": {"kernel": "_ _ stem:4 down:6", "bias": "down:6"},
        "up": {"kernel": "_ _ down:6 stem:4", "bias": "stem:4"},
        "head": {"kernel": "4*stem:4 _", "bias": "_"},
    }
    assert assert_narrow_equals_masked(model, labels, zoo.IMAGES) < 0.55
    # Stored statistics cannot be cut.
    assert zoo.conv(kind, train=False).labels()["up"]["kernel"] == "_ _ down:6 _"


@KINDS
def test_attention_is_cut_by_whole_heads(kind):
    model = zoo.attention(kind)
    labels, heads = model.labels(), "attend/heads:4"
    for name in ("query", "key", "value"):
        wanted = {"kernel": f"embed:6 {heads} _", "bias": f"{heads} _"}
        assert labels["attend"][name] == wanted
    assert labels["attend"]["out"]["kernel"] == f"{heads} _ embed:6"
    assert labels["embed"] == {"embedding": "_ embed:6"}
    assert assert_narrow_equals_masked(model, labels, zoo.TOKENS, [heads]) < 0.7
    part, _ = narrowed(model, labels)
    assert jax.eval_shape(model.apply, part, zoo.TOKENS).shape == (3, 3)


@KINDS
def test_group_normalization_keeps_its_groups_and_channels_may_come_first(kind):
    def channels_first(h):
        return h.transpose(0, 3, 1, 2).reshape(len(h), -1)

    if kind == "linen":
        layers = nn.Conv(8, (1, 1)), nn.GroupNorm(4), channels_first, nn.Dense(2)
        module = nn.Sequential(layers)
    else:
        rngs = nnx.Rngs(0)
        conv, norm = nnx.Conv(2, 8, (1, 1), rngs=rngs), nnx.GroupNorm(8, 4, rngs=rngs)
        module = nnx.Sequential(
            conv, norm, channels_first, nnx.Linear(128, 2, rngs=rngs)
        )
    model = dbo.models.from_flax(module, zoo.IMAGES)
    labels = model.labels()
    spans = [label.partition(":")[2] for label in jax.tree.leaves(labels)]
    assert spans == ["4*2"] * 4 + ["", "4*32 _"]
    assert_narrow_equals_masked(model, labels, zoo.IMAGES)


def by_heads(h):
    q, k, v = (nn.Dense(4)(h).reshape(len(h), 1, 2, -1) for _ in range(3))
    return (v * (q * k).sum(-1, keepdims=True)).reshape(len(h), -1)


# What happens to the four units of a layer, and whether they can be cut.
BETWEEN = {
    "gated": (lambda h: h * nn.sigmoid(nn.Dense(1)(h)), True),
    "attention by hand": (by_heads, True),
    "concatenated": (lambda h: jnp.concatenate([h, nn.Dense(4)(h)], -1), False),
    "reversed": (lambda h: h[:, ::-1], False),
    "sliced": (lambda h: h[:, 1:3], False),
    "softmax": (nn.softmax, False),
    "fixed size": (lambda h: h.reshape(-1, 4), False),
    "hidden from NaN": (lambda h: jnp.where(h > 0, h, 0), False),
    "rematerialized": (lambda h: nn.remat(nn.Dense)(4)(h), False),
}


@pytest.mark.slow
@pytest.mark.parametrize(("between", "cut"), BETWEEN.values(), ids=BETWEEN)
def test_units_stay_whole_if_the_model_needs_them_all(between, cut):
    class Net(nn.Module):
        @nn.compact
        def __call__(self, h):
            h = between(nn.Dense(4, name="first")(h))
            return nn.Dense(2, name="head")(nn.relu(nn.Dense(6, name="last")(h)))

    inputs = zoo.IMAGES[:, 0, 0]
    model = dbo.models.from_flax(Net(), inputs)
    labels = model.labels()
    assert labels["first"]["bias"] == ("first:4" if cut else "_")
    assert labels["last"]["bias"] == "last:6"
    assert_narrow_equals_masked(model, labels, inputs)


@pytest.mark.parametrize(
    ("name", "groups", "head"),
    [
        ("MLP", 2, "Dense_1:8 _"),
        ("CNN", 2, "Conv_1:8 _"),
        ("ResNet", 4, "_Block_1/Conv_1:8 _"),
    ],
)
def test_all_hidden_units_of_the_networks_can_be_cut(name, groups, head):
    module = getattr(dbo.models, name)((4, 8))
    backbone = dbo.tasks.representation.as_backbone(module, (4, 4, 2))
    x = jax.eval_shape(backbone.init, jax.random.key(0))
    assert len(dbo.federated.layout(x, (), (backbone.x, ())).units) == groups
    assert backbone.y["kernel"] == head


class LinenRecurrent(nn.Module):
    cell: type

    @nn.compact
    def __call__(self, tokens):
        h = nn.Embed(7, 4, name="embed")(tokens)
        carry, _ = nn.RNN(self.cell(6), return_carry=True)(h)
        h = nn.RNN(self.cell(6))(h, initial_carry=carry)
        h = nn.Bidirectional(nn.RNN(self.cell(8)), nn.RNN(self.cell(8)))(h)
        return nn.Dense(2, name="head")(h[:, -1])


class NnxRecurrent(nnx.Module):
    def __init__(self, cell, rngs):
        def layer(*sizes):
            return nnx.RNN(cell(*sizes, rngs=rngs))

        self.embed = nnx.Embed(7, 4, rngs=rngs)
        self.encoder, self.decoder = layer(4, 6), layer(4, 6)
        self.both = nnx.Bidirectional(layer(6, 8), layer(6, 8))
        self.head = nnx.Linear(16, 2, rngs=rngs)

    def __call__(self, tokens):
        h = self.embed(tokens)
        carry, _ = self.encoder(h, return_carry=True)
        return self.head(self.both(self.decoder(h, initial_carry=carry))[:, -1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "cell"), [("linen", "GRUCell"), ("nnx", "OptimizedLSTMCell")]
)
def test_recurrent_layers_are_cut_by_the_entries_of_their_state(kind, cell):
    if kind == "linen":
        module = LinenRecurrent(getattr(nn, cell))
    else:
        module = NnxRecurrent(getattr(nnx, cell), nnx.Rngs(0))
    tokens = zoo.TOKENS.astype("int32")
    with jax.enable_x64(False):  # the carry of flax is float32
        model = dbo.models.from_flax(module, tokens)
        labels = model.labels()
        layout = dbo.federated.layout(model.params, (), (labels, ()))
        # The decoder shares its units with the encoder, and so do both directions.
        assert sorted(layout.units.values()) == [4, 6, 8]
        assert labels["head"]["kernel"].startswith("2*")
        assert assert_narrow_equals_masked(model, labels, tokens) < 0.5
        part, _ = narrowed(model, labels)
        grads = jax.grad(lambda p: model.apply(p, tokens).sum())
        assert jax.eval_shape(grads, part)["embed"]["embedding"].shape == (7, 2)


def test_stored_labels_are_plain_strings_whose_order_is_still_known():
    model = dbo.models.from_flax(dbo.models.MLP((4,), classes=2), jnp.ones((1, 3)))
    backbones = dbo.tasks.representation
    problem = dbo.Problem(*[lambda x, y, batch: 0.0] * 2)
    options = {"capacities": [1, 0.5], "upper_step": 0.1, "lower_step": 0.1}
    for labels in (
        dbo.models.split(model.labels(), "head"),
        backbones.dense(3)[2:],
        backbones.as_backbone(dbo.models.CNN((2,)), (4, 4, 1))[2:],
    ):
        assert (
            serialization.from_bytes(labels, serialization.to_bytes(labels)) == labels
        )
        stored = tuple(yaml.safe_load(yaml.safe_dump(labels)))
        dbo.federated.rafbo_plus(problem, labels=stored, **options)  # no warning
    for own in ({"weight": "h0 _"}, {"weight": "_ h0"}), ({"kernel": "_ a"}, "a _"):
        with pytest.raises(ValueError, match="need `rescale`"):
            dbo.federated.rafbo_plus(problem, labels=own, **options)
