"""Our states open in their other forms, and a user's arrays are never converted."""

import collections

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx, serialization

import dbojax as dbo
from tests.compat import serialized
from tests.compat.serialized import four


def record(**fields):
    return collections.namedtuple("Users", fields)(**fields)


def assert_refused(saved, like, words, directory):
    dbo.save(directory, 1, saved)
    with pytest.raises(ValueError, match=words):
        dbo.restore(directory, like)
    with pytest.raises(ValueError, match=words):
        dbo.migrate(saved, like)


@pytest.mark.parametrize("node", [record, dict])
def test_names_of_a_users_fields_mean_nothing(node, tmp_path, key):
    rows, whole = np.eye(3), np.ones(3)
    for tree in (
        lambda a: node(down=a),
        lambda a: node(workers=rows, server=a, down=a),
        lambda a: [node(exchange=rows, optimizer=node(mu=a))],
    ):
        assert_refused(tree(rows), tree(whole), r"as float64\[3, 3\]", tmp_path)
        assert_refused(tree(whole), tree(rows), r"as float64\[3\]", tmp_path)
    saved, like = node(monitor=node(age=1, restarts=2)), node(monitor=node(age=0))
    assert_refused(saved, like, "restarts.*which this run lacks", tmp_path)
    assert_refused(node(x=1), node(x=0, uplink={"x": 0}), "lacks .*uplink", tmp_path)

    def run(a, steps):
        given = lambda key, state, _: (state, {}), key, node(down=a), None, steps
        dbo.run(*given, checkpoint=tmp_path / "run")

    run(rows, 1)
    with pytest.raises(ValueError, match=r"holds .*down"):
        run(whole, 2)


def test_migrate_keeps_all_kinds_of_leaves_and_checks_its_input():
    def tree(n):
        half = jnp.full(2, n, jnp.bfloat16)
        return record(a={"b/c": n, "b": {"c": [half]}}, key=jax.random.key(n), f=abs)

    for saved in serialization.to_state_dict(tree(1)), jax.tree.leaves(tree(1))[:-1]:
        found = dbo.migrate(saved, tree(0))
        chex.assert_trees_all_equal(found.a, tree(1).a, strict=True)
        assert found[1:] == tree(1)[1:]
    with pytest.raises(ValueError, match="holds 2 arrays, but `like` has 3"):
        dbo.migrate([1, 2], tree(0))
    with pytest.raises(ValueError, match="msgpack_restore"):
        dbo.migrate(serialization.to_bytes(np.ones(2)), np.ones(2))
    with pytest.raises(ValueError, match="not only their shapes"):
        dbo.migrate(np.ones(2), jax.ShapeDtypeStruct((2,), float))


@pytest.mark.slow
def test_rows_of_any_moment_are_merged_unless_they_conflict(tmp_path):
    inner = optax.adan(0.1)
    plain = serialized.start("cd_adam_plus", inner=inner)
    chunked = serialized.start("cd_adam_plus", four(), inner=inner, chunks=True)
    whole, rows = serialized.solve(*plain)[0], serialized.solve(*chunked, four())[0]
    assert optax.tree.get(rows, "g")["bias"].shape == (4, 4)
    chex.assert_trees_all_close(dbo.migrate(rows, plain[1]), whole, atol=1e-9)
    copies = dbo.migrate(whole, chunked[1])
    chex.assert_trees_all_equal(dbo.migrate(copies, plain[1]), whole)
    shifted = jax.tree.map(lambda a: a + 1 if a.ndim == 3 else a, rows)
    assert_refused(shifted, plain[1], "not the chunks of one array", tmp_path)


def test_the_chunks_of_a_channel_open_on_one_device(key):
    channel = dbo.channels.ef14(*[serialized.BLOCKS()] * 2, chunks=True)
    v = np.random.default_rng(0).normal(size=(4, 64))
    whole, rows = (
        jax.jit(channel.exchange)(key, a, channel.init(0 * a))[1]
        for a in (v, dbo.place(v, four()))
    )
    assert rows.down.shape == v.shape
    chex.assert_trees_all_close(dbo.migrate(rows, channel.init(0 * v)), whole)


def test_an_optimizer_moves_between_one_device_and_a_mesh_unchanged(tmp_path):
    def state(mesh):
        tx = dbo.optim.cd_adam_plus(
            optax.adam(0.1), nodes=4, mesh=mesh, axis_name=mesh and "nodes"
        )
        model = nnx.Linear(128, 128, rngs=nnx.Rngs(0))
        return nnx.state(nnx.Optimizer(model, tx, wrt=nnx.Param))

    one, mesh = state(None), state(four())
    dbo.save(tmp_path, 1, jax.tree.map(jnp.ones_like, mesh))
    with ocp.Checkpointer(ocp.StandardCheckpointHandler()) as saver:
        saver.save(tmp_path / "orbax", dbo.restore(tmp_path, one)[1])
        found = saver.restore(tmp_path / "orbax", mesh)
    chex.assert_trees_all_equal(found, jax.tree.map(np.ones_like, one), strict=True)
