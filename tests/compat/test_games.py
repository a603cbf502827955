"""States of 30ab2e00 and 1e78e63b on an equilibrium and a changing graph resume."""

import itertools
import pickle

import jax
import pytest

import dbojax as dbo
from tests.compat import games
from tests.compat.rules import released_constants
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
    with released_constants():
        step, like, mesh = games.start(name, place)
    half, end = pickle.loads((directory / "arrays").read_bytes())
    _, state = dbo.restore(directory / "run", like)
    # The state of `local_updates` has gained fields, so only its pickle opens as it is.
    has_grown = name.startswith("local")
    loaded = [*itertools.islice(unchanged(directory, like), 1 if has_grown else None)]
    converted = [*migrated(directory, like)]
    for found in map(arrays, [state, *loaded, *converted]):
        assert_equal(half, {path: found[path] for path in half} if has_grown else found)
    assert_equal(state, *converted[:-1])  # those of `dbo.migrate`
    step = jax.jit(step)
    assert_agrees(resume(directory, step, like, mesh)[0], end, 1e-6, 1e-7)
    if "turns" not in name or mesh or release != "v0_13":
        return
    message = state[1].traffic.message
    assert state[1].traffic.total == pytest.approx((8 + 8 + 12) / 3 * message, abs=1)
    assert loaded[0][1].traffic.total == 12 * message  # that of the densest turn
    for old in [dbo.migrate(loaded[0], like)] if has_grown else loaded[:2]:
        last, _ = dbo.run(step, jax.random.key(0), old, SHIFTS, STEPS - LAST)
        assert_agrees(arrays(last[0]), end, 1e-6, 1e-7)
