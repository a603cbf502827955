"""What a first run on a GPU or a TPU would meet, as far as a CPU can tell."""

import re
from unittest import mock

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax import _joined
from dbojax._joined import leafwise

A, RING = dbo.algorithms, dbo.topology.ring(4)
LEAVES, ROWS = 29, 13  # numbers that no other part of a program has


def loss(x, y, rows):
    return jnp.exp(x).sum() * jnp.tanh(rows @ y[0]).mean()


P, SIZES = dbo.Problem(loss, loss), {"upper_step": 0.1, "lower_step": 0.1}
FORMS = {
    "penalty": lambda: A.ef_soba_plus(P, 9, lower_step=0.1),
    "server": lambda: A.ef_soba_plus(P, 9),
    "local": lambda: A.ef_soba_plus(P, 9, lower_step=0.1, local_steps=3),
    "ring": lambda: A.c2dfb_plus(P, 9, graph=RING, lower_step=0.1),
    "local ring": lambda: A.c2dfb_plus(P, 9, graph=RING, lower_step=0.1, local_steps=3),
    "fg2u": lambda: A.fg2u_plus(P, **SIZES),
    "cd_adam": lambda: A.single_level(
        P, dbo.optim.cd_adam_plus(optax.adam(0.1), nodes=4, axis_name=None)
    ),
    "differences": lambda: A.c2dfb_plus(P, 9, graph=RING),
    "differences at clients": lambda: dbo.federated.rafbo_plus(
        P, capacities=[1] * 4, labels=(None, ["_ unit"] * LEAVES), **SIZES
    ),
}


@pytest.mark.parametrize("name", FORMS)
@jax.enable_x64(False)
@jax.default_matmul_precision("bfloat16")
def test_no_step_loops_over_leaves_or_overrules_the_precision(name, key):
    method, rows = FORMS[name](), np.ones((4, ROWS, 5), "f4")
    state = jax.eval_shape(method.init, np.ones((4, 2)), [np.ones((4, 5, 7))] * LEAVES)
    traced = jax.jit(method.step).trace(key, state, rows)

    def loops(text):
        return re.search(rf"cond {{\s+\S+ = stablehlo.constant dense<{LEAVES}>", text)

    text = traced.lower(lowering_platforms=("cuda", "tpu")).as_text()
    assert not loops(text)
    assert name != "penalty" or loops(traced.lower().as_text())
    products = re.findall(rf"dot_general.*[<x]{ROWS}x", text)
    assert products
    assert any("HIGHEST" in line for line in products) == name.startswith("differences")


def test_stacked_leaves_give_the_results_of_the_loop():
    rng, shapes = np.random.default_rng(0), [(2, 3), (), (3, 2), (2, 3), (4,)] * 6
    tree = [
        jnp.asarray(rng.normal(size=s), f"f{4 << i % 2}") for i, s in enumerate(shapes)
    ]

    def f(leaf, row):
        return leaf.T * row, leaf.max()

    joined, rows = _joined.join(tree, 0), jnp.arange(len(tree))
    assert _joined.is_joined(joined)
    with mock.patch.object(leafwise, "_in_turn", leafwise._at_once):
        found = _joined.split(_joined.map_leaves(f, joined, rows=rows))
    chex.assert_trees_all_equal(found, _joined.map_leaves(f, tree, rows=rows))


@pytest.mark.parametrize(("count", "is_told"), [(0, False), (1, True), (2, False)])
def test_launch_names_the_remedy_for_too_few_gpus(
    count, is_told, tmp_path, monkeypatch, capfd
):
    (tmp_path / "jax_plugins").mkdir()
    fake = f"class Gpu: platform = 'gpu'\ndevices = lambda: [Gpu] * {count}"
    (tmp_path / "jax.py").write_text(fake)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    assert dbo.processes.launch(["-c", ""], 2) == 0
    assert ("`--devices 1`" in capfd.readouterr().err) == is_told
