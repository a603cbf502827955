"""States of 30ab2e00 and 1e78e63b on an equilibrium and a changing graph resume."""

import pickle

import jax
import pytest

import dbojax as dbo
from tests.compat import games
from tests.compat.serialized import LAST, SHIFTS, STEPS, arrays
from tests.compat.test_serialized import assert_equal, migrated, unchanged, unpack
from tests.compat.test_stored_data import assert_agrees


@pytest.mark.slow
@pytest.mark.parametrize(("name", "place"), games.CASES)
@pytest.mark.parametrize("release", ["v0_13", "v0_14"])
def test_a_state_opens_and_ends_where_the_release_ends(
    release, name, place, tmp_path, resume
):
    directory = unpack(release, "games", tmp_path / "stored") / name / place
    step, like, mesh = games.start(name, place)
    half, end = pickle.loads((directory / "arrays").read_bytes())
    _, state = dbo.restore(directory / "run", like)
    loaded, converted = [*unchanged(directory, like)], [*migrated(directory, like)]
    assert_equal(half, *map(arrays, [state, *loaded, *converted]))
    assert_equal(state, *converted[:-1])  # those of `dbo.migrate`
    step = jax.jit(step)
    assert_agrees(resume(directory, step, like, mesh)[0], end, 1e-6, 1e-7)
    if "turns" not in name or mesh or release != "v0_13":
        return
    message = state[1].traffic.message
    assert state[1].traffic.total == pytest.approx((8 + 8 + 12) / 3 * message, abs=1)
    for old in loaded[:2]:  # pickle and flax keep the count of the densest turn
        assert old[1].traffic.total == 12 * message
        last, _ = dbo.run(step, jax.random.key(0), old, SHIFTS, STEPS - LAST)
        assert_agrees(arrays(last[0]), end, 1e-6, 1e-7)
