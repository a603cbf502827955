"""States of cf13f6cc's `communicate(strategy)` open from all serializers."""

import pickle

import pytest

import dbojax as dbo
from tests.compat import transforms
from tests.compat.serialized import arrays
from tests.compat.test_serialized import (
    assert_equal,
    assert_goes_on,
    migrated,
    unchanged,
    unpack,
)


@pytest.mark.parametrize(("name", "place"), transforms.CASES)
def test_a_state_opens_unchanged_and_resumes(name, place, tmp_path, resume):
    directory = unpack("v0_12", "transforms", tmp_path / "stored") / name / place
    _, like, _ = given = transforms.start(name, place)
    half, _ = pickle.loads((directory / "arrays").read_bytes())
    _, state = dbo.restore(directory / "run", like)
    assert_equal(arrays(state), half)
    assert_equal(half, *map(arrays, unchanged(directory, like)))
    assert_equal(state, *migrated(directory, like))
    assert_goes_on(half, *resume(directory, *given))
