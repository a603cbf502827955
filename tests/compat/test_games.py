"""States since 30ab2e00 on an equilibrium and a changing graph open and resume."""

import itertools
import pickle

import jax
import pytest

import dbojax as dbo
from tests.compat import games
from tests.compat.serialized import LAST, SHIFTS, STEPS, arrays
from tests.compat.test_serialized import assert_equal, migrated, unchanged, unpack
from tests.compat.test_stored_data import assert_agrees


@pytest.fixture(scope="module")
def top(tmp_path_factory):
    top = tmp_path_factory.mktemp("games")
    for release in "v0_13", "v0_14", "v0_15":
        unpack(release, "games", top / release)
    return top


@pytest.mark.parametrize(("name", "place"), games.CASES)
def test_a_state_opens_and_resumes(name, place, top, resume):
    step, like, mesh = games.start(name, place)
    step = jax.jit(step)
    for release in "v0_13", "v0_14", "v0_15":
        directory = top / release / name / place
        half, _ = pickle.loads((directory / "arrays").read_bytes())
        _, state = dbo.restore(directory / "run", like)
        # The state of `local_updates` gained fields, so only its pickle opens as it is.
        has_grown = name.startswith("local") and release != "v0_15"
        loaded = itertools.islice(unchanged(directory, like), 1 if has_grown else None)
        converted = [*migrated(directory, like)]
        for found in map(arrays, [state, *loaded, *converted]):
            assert_equal(half, {p: found[p] for p in half} if has_grown else found)
        assert_equal(state, *converted[:-1])  # those of `dbo.migrate`
        resume(directory, step, like, mesh)


@pytest.mark.parametrize("name", ["turns", "local turns"])
def test_the_bytes_of_the_densest_turn_become_those_of_all_turns(name, top):
    (step, like, _), directory = games.start(name, "one"), top / "v0_13" / name / "one"
    _, state = dbo.restore(directory / "run", like)
    old = pickle.loads((directory / "pickle").read_bytes())
    message = state[1].traffic.message
    assert state[1].traffic.total == pytest.approx((8 + 8 + 12) / 3 * message, abs=1)
    assert old[1].traffic.total == 12 * message
    old = old if name == "turns" else dbo.migrate(old, like)
    last, _ = dbo.run(step, jax.random.key(0), old, SHIFTS, STEPS - LAST)
    _, end = pickle.loads((directory / "arrays").read_bytes())
    assert_agrees(arrays(last[0]), end, 1e-6, 1e-7)
