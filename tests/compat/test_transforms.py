"""States of cf13f6cc's `communicate(strategy)` open from all serializers."""

import pickle

import jax
import pytest

import dbojax as dbo
from tests.compat import serialized, transforms
from tests.compat.serialized import arrays
from tests.compat.test_serialized import assert_equal, migrated, unchanged, unpack
from tests.compat.test_stored_data import assert_agrees


@pytest.mark.slow
@pytest.mark.parametrize(("name", "place"), transforms.CASES)
def test_a_state_opens_unchanged_and_resumes(name, place, tmp_path, resume):
    directory = unpack("v0_12", "transforms", tmp_path / "stored") / name / place
    # A replaced function hides the blocks, so the leaves share their noise as in 0.12.
    blocks = serialized.BLOCKS()
    shared = blocks._replace(compress=lambda key, v: blocks.compress(key, v))
    _, like, _ = given = transforms.start(name, place, shared)
    half, end = pickle.loads((directory / "arrays").read_bytes())
    _, state = dbo.restore(directory / "run", like)
    assert_equal(arrays(state), half)
    assert_equal(state, *unchanged(directory, like), *migrated(directory, like))
    assert_agrees(resume(directory, *given)[0], end, 1e-6, 1e-7)


@pytest.mark.slow
def test_a_state_continues_with_its_leaves_apart(tmp_path):
    directory = unpack("v0_12", "transforms", tmp_path / "stored") / "tracking" / "one"
    step_of, like, _ = transforms.start("tracking", "one")
    half, _ = pickle.loads((directory / "arrays").read_bytes())
    states = [*unchanged(directory, like), *migrated(directory, like)]
    states.append(dbo.restore(directory / "run", like)[1])
    assert_equal(half, *map(arrays, states))
    step = jax.jit(lambda state: step_of(None, state, serialized.SHIFTS)[0])
    assert_equal(*(arrays(step(state)) for state in states))
