"""Trees come back as they were saved, or are refused when they are saved."""

import argparse
import collections
import dataclasses
import pathlib
import random
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import dbojax as dbo

DTYPES = "bool", "uint8", "int32", "bfloat16", "float8_e4m3fn", "float32", "complex64"
SHAPES = (), (1,), (8, 2), (0,), (3, 0), (2, 1, 3)
NAMES = "w", "a.b", "a/b", "", "é\n", "0", "['w']"


class Pair(NamedTuple):
    first: Any
    second: Any


class Tied(nnx.Module):
    def __init__(self, weights):
        self.embed = nnx.Param(weights)
        self.head = self.embed


def random_tree(form, values, depth=3):
    """Equal generators ``form`` give trees that differ in their values only."""

    def array():
        dtype, shape = jnp.dtype(form.choice(DTYPES)), form.choice(SHAPES)
        top = 2 if dtype == jnp.bool else 256  # all bit patterns, also those of NaN
        size = int(np.prod(shape)) * dtype.itemsize
        return (
            values.integers(top, size=size, dtype=np.uint8).view(dtype).reshape(shape)
        )

    def keys():
        impl = form.choice(["threefry2x32", "rbg"])
        key = jax.random.key(int(values.integers(99)), impl=impl)
        return form.choice([key, jax.random.split(key, 3)])

    def child():
        return random_tree(form, values, depth - 1)

    leaves = [
        array,
        lambda: jax.device_put(array()),
        lambda: jax.device_put(array()),
        lambda: dbo.place(values.normal(size=(8, 2)), dbo.mesh(8)),
        lambda: Tied(jax.device_put(array())),
        keys,
        lambda: int(values.integers(99)) ** form.choice([1, 30]),
        lambda: form.choice([float, bool, str, complex, np.float32])(
            values.integers(9)
        ),
        lambda: form.choice([None, (), {}, jnp.tanh, jnp.float32]),
    ]
    nodes = [
        lambda: {name: child() for name in form.sample(NAMES, 3)},
        lambda: [child() for _ in range(form.randrange(4))],
        lambda: Pair(child(), child()),
    ]
    return form.choice(nodes if depth and form.random() < 0.8 else leaves)()


def facts(leaf):
    """All that can be observed of a leaf."""
    if not hasattr(leaf, "shape") or isinstance(leaf, type):
        return type(leaf), leaf
    is_key = jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)
    data = np.asarray(jax.random.key_data(leaf) if is_key else leaf)
    sharding = getattr(leaf, "sharding", None)
    return type(leaf), leaf.dtype, leaf.shape, data.tobytes(), sharding


def round_trip(directory, tree, like):
    dbo.save(directory, 1, tree)
    return dbo.restore(directory, like)[1]


@pytest.mark.parametrize("seed", range(25))
def test_random_trees_come_back_equal(seed, tmp_path):
    tree, like = (
        random_tree(random.Random(seed), np.random.default_rng([seed, draw]))
        for draw in range(2)
    )
    before = list(map(facts, jax.tree.leaves(like)))
    back = round_trip(tmp_path, tree, like)
    assert jax.tree.structure(back) == jax.tree.structure(tree)
    for ours, saved in zip(*map(jax.tree.leaves, (back, tree)), strict=True):
        assert facts(ours) == facts(saved)
    for node in jax.tree.leaves(back, lambda node: isinstance(node, Tied)):
        assert not isinstance(node, Tied) or node.head is node.embed
    assert list(map(facts, jax.tree.leaves(like))) == before


def test_leaves_are_matched_by_name(tmp_path):
    saved = collections.OrderedDict(east=np.full(2, 1), north=np.full(2, 2))
    like = collections.OrderedDict(north=np.zeros(2, int), east=np.zeros(2, int))
    back = round_trip(tmp_path, saved, like)
    assert [(name, leaf[0]) for name, leaf in back.items()] == [
        ("north", 2),
        ("east", 1),
    ]


@pytest.mark.parametrize(
    ("like", "message"),
    [
        ({"north": np.zeros(2), "west": np.zeros(2)}, r"lacks `\['west'\]`"),
        ({"north": np.zeros(2)}, r"holds `\['east'\]`, which this run lacks"),
        (Pair(np.zeros(2), np.zeros(2)), r"lacks `\.first`"),
        ({"east": np.zeros(3), "north": np.zeros(2)}, r"as float64\[2\], but .*\[3\]"),
        ({"east": np.zeros(2, int), "north": np.zeros(2)}, "but this run has int64"),
        ({"east": 0.0, "north": np.zeros(2)}, r"`\['east'\]` as float64\[2\]"),
    ],
)
def test_another_tree_is_refused_with_the_name_of_a_leaf(like, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        round_trip(tmp_path, {"east": np.ones(2), "north": np.ones(2)}, like)


def test_numbers_and_scalar_arrays_stand_for_each_other(tmp_path):
    saved, like = (jnp.int32(7), np.float32(0.5), 3), (0, 0, jnp.int32(0))
    count, best, other = round_trip(tmp_path, saved, like)
    assert (count, best, other, other.dtype) == (7, 0.5, 3, jnp.int32)
    with pytest.raises(ValueError, match="but this run has int32"):
        round_trip(tmp_path, 0.5, jnp.int32(0))


def test_tied_weights_are_trained_as_one(tmp_path):
    model = round_trip(tmp_path, Tied(jnp.full(3, 2.0)), Tied(jnp.zeros(3)))
    gradients = nnx.grad(lambda m: (m.embed[...] + 3 * m.head[...]).sum())(model)
    nnx.update(model, jax.tree.map(lambda p, g: p - g / 8, nnx.state(model), gradients))
    assert model.embed[...].tolist() == model.head[...].tolist() == [1.5] * 3


def test_shared_layers_and_random_streams_stay_shared(tmp_path):
    def make(seed):
        rngs = nnx.Rngs(seed)
        layer = nnx.Linear(2, 2, rngs=rngs)
        return {"model": nnx.Sequential(layer, layer), "rngs": (rngs, rngs)}

    saved = make(1)
    back = round_trip(tmp_path, saved, make(0))
    assert back["model"].layers[0] is back["model"].layers[1]
    assert back["rngs"][0] is back["rngs"][1]
    assert back["rngs"][0]() == saved["rngs"][0]()
    assert (back["model"].layers[1].kernel == saved["model"].layers[0].kernel).all()


def test_what_was_saved_apart_is_not_merged(tmp_path):
    params = {"w": np.zeros(1)}
    back = round_trip(tmp_path, ({"w": np.ones(1)}, params), (params, params))
    assert [tree["w"][0] for tree in back] == [1, 0]
    untied = Tied(jnp.ones(1))
    untied.head = nnx.Param(jnp.full(1, 2.0))
    with pytest.warns(UserWarning, match="head.* is tied in this model, but was not"):
        model = round_trip(tmp_path, untied, Tied(jnp.zeros(1)))
    assert (model.embed[0], model.head[0]) == (1, 2)


@pytest.mark.parametrize("bits", [np.random.PCG64, np.random.MT19937, np.random.Philox])
def test_the_state_of_a_numpy_generator_continues(bits, tmp_path):
    old, new = np.random.Generator(bits(1)), np.random.Generator(bits(2))
    old.random(10)
    states = old.bit_generator.state, new.bit_generator.state
    new.bit_generator.state = round_trip(tmp_path, *states)
    assert new.random() == old.random()


def test_arrays_of_numpy_keep_their_dtypes(tmp_path):
    saved = [
        np.array(["cat", "zebra"]),
        np.array(["2026-01-01"], "datetime64[D]"),
        np.arange(3, dtype=">i4"),
        np.arange(6.0).reshape(2, 3).T,
    ]
    back = round_trip(tmp_path, saved, list(map(np.zeros_like, saved)))
    assert list(map(facts, back)) == list(map(facts, saved))


@dataclasses.dataclass
class Model:  # no pytree
    weights: np.ndarray

    def __call__(self):
        return self.weights


@pytest.mark.parametrize(
    "leaf",
    [
        np.random.default_rng(0),
        argparse.Namespace(weights=jnp.ones(2)),
        Model(np.ones(2)),
        np.array([{}, []], object),
        np.ma.masked_less(np.arange(2), 1),
    ],
    ids=[
        "generator",
        "object with weights",
        "callable with arrays",
        "objects",
        "masked",
    ],
)
def test_what_cannot_be_restored_is_refused_before_anything_is_written(leaf, tmp_path):
    with pytest.raises(ValueError, match=r"`tree\['extra'\]` is a .* not be restored"):
        dbo.save(tmp_path, 1, {"w": np.ones(2), "extra": leaf})
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "leaf", [argparse.Namespace(rate=0.1), pathlib.Path("out"), {1, 2}, b"id", range(3)]
)
def test_options_come_from_the_template_with_a_warning(leaf, tmp_path):
    with pytest.warns(
        UserWarning, match=r"`tree\['extra'\]` is a \w+, which is not saved"
    ):
        dbo.save(tmp_path, 1, {"w": 2.0, "extra": leaf})
    assert dbo.restore(tmp_path, {"w": 0.0, "extra": leaf}) == (
        1,
        {"w": 2, "extra": leaf},
    )
