"""The optimizers of 1e78e63b resume with today's states and messages."""

import pickle

import chex
import jax
import numpy as np
import pytest
from flax import serialization

import dbojax as dbo
from tests.compat import optimizers
from tests.compat.serialized import LAST, SHIFTS, STEPS, arrays
from tests.compat.test_serialized import (
    assert_equal,
    migrated,
    unchanged,
    unpack,
)


@pytest.fixture
def top(tmp_path):
    return unpack("v0_14", "optimizers", tmp_path / "stored")


@pytest.mark.parametrize("name", optimizers.NAMES)
def test_a_state_opens_from_all_serializers_and_resumes(name, top, resume):
    (step, like), directory = optimizers.start(name), top / name
    half, _ = pickle.loads((directory / "arrays").read_bytes())
    _, state = dbo.restore(directory / "run", like)
    chex.assert_trees_all_equal_shapes_and_dtypes(state, like)
    found = arrays(state)
    for path, leaf in half.items():
        assert (found[path] == leaf).all(), path
    assert_equal(state, *migrated(directory, like))

    old = pickle.loads((directory / "pickle").read_bytes())
    if name != "cd_adam_plus":
        new, _ = jax.eval_shape(step, None, old, SHIFTS)
        chex.assert_trees_all_equal_dtypes(*map(jax.tree.leaves, (new, like)))
    else:
        with pytest.raises(ValueError, match=r"dbo\.migrate\(state, tx\.init"):
            jax.eval_shape(step, None, old, SHIFTS)
        assert_equal(state, *list(unchanged(directory, like))[1:])
    if name == "local_updates":
        sent, each = dbo.optim.sent(state[1], state[0]), state[1].traffic
        exchanges = int(state[1].step) // 2
        assert sent.megabytes * 1e6 == pytest.approx(
            exchanges * (each.message + each.down)
        )

    last, _ = resume(directory, step, like)
    step = jax.jit(step)
    for _ in range(STEPS - LAST):
        state, _ = step(None, state, SHIFTS)
    chex.assert_trees_all_close(last, arrays(state[0]), rtol=1e-9)


def test_the_state_of_device_0_resumes_under_pmap(top):
    train, first = optimizers.under_pmap()
    saved = serialization.msgpack_restore((top / "pmap").read_bytes())
    state = dbo.migrate(saved, optimizers.of_device_0(first))
    copies = jax.tree.map(lambda a: np.stack([a] * 4), state)
    np.testing.assert_allclose(train(copies, optimizers.TARGETS)[0], 1.5, atol=0.01)


@pytest.mark.parametrize("name", optimizers.NAMES[1:])
def test_clients_get_the_model_in_place_of_the_stored_broadcasts(name, top):
    given = optimizers.protocol(name), top / name / "served"
    server, _ = optimizers.serve(*given, [])
    assert server.round == len(optimizers.CONNECTED)
    assert_equal(server.model, dict(np.load(top / name / "model.npz")))
    schedule = [[0, 2], [0, 1]] + [[0, 1, 2]] * 40
    server, counted = optimizers.serve(*given, schedule)
    assert counted == schedule
    for leaf in server.model.values():
        assert leaf.mean() == pytest.approx(1, abs=0.05)
