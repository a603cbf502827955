"""States of C²DFB+ on a slow graph open and resume.

Those of a8ae24e0 have no velocities, and those of cf13f6cc to 1e78e63b have.
"""

import pickle

import jax
import numpy as np
import pytest

import dbojax as dbo
from tests.compat import stars
from tests.compat.rules import released_constants
from tests.compat.serialized import LAST, STEPS, arrays
from tests.compat.test_serialized import assert_equal, migrated, read, unchanged, unpack
from tests.compat.test_stored_data import assert_agrees

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("name", stars.OPTIONS)]
# The options of `c2dfb_plus` whose first state has the tree of the release.
RELEASED_TREE = {"momentum": 0}


@pytest.fixture(scope="module")
def top(tmp_path_factory):
    return unpack("v0_11", "stars", tmp_path_factory.mktemp("stars"))


@pytest.fixture(autouse=True)
def _released_rule():
    with released_constants():
        yield


def test_every_file_gives_the_stored_state(name, top):
    half, _ = pickle.loads((top / name / "arrays").read_bytes())
    _, template, _ = stars.start(name, **RELEASED_TREE)
    assert_equal(half, *map(arrays, unchanged(top / name, template)))
    assert_equal(half, *map(arrays, migrated(top / name, template)))


def test_the_default_continues_with_the_released_iterates(name, top, resume):
    directory, (step, like, mesh) = top / name, stars.start(name)
    half, end = pickle.loads((directory / "arrays").read_bytes())
    done, restored = dbo.restore(directory / "run", like)
    assert done == LAST
    assert_equal(half, {path: arrays(restored)[path] for path in half})

    step = jax.jit(step)
    last, history = resume(directory, step, like, mesh, shifts=stars.SHIFTS)
    assert len(history) == STEPS
    assert_agrees(last, end, 1e-6, 1e-7)

    # The keys of a run depend on its step, which a bare state does not tell.
    keys = jax.random.split(jax.random.key(3))[0]
    shifts = dbo.place(stars.SHIFTS, mesh) if mesh else stars.SHIFTS
    flax, orbax, _, pickled = read(directory)
    for state in pickled, dbo.migrate(orbax, like), dbo.migrate(flax, like):
        state = dbo.place(state, mesh) if mesh else state
        for t in range(LAST, STEPS):
            state, _ = step(jax.random.fold_in(keys, t), state, shifts)
            jax.block_until_ready(state)
        assert_agrees(arrays(state.x), end, 1e-6, 1e-7)


@pytest.mark.parametrize("release", ["v0_12", "v0_13", "v0_14"])
def test_a_state_with_velocities_opens_unchanged_and_resumes(
    name, release, tmp_path, resume
):
    directory = unpack(release, "stars", tmp_path / "stored") / name
    step, like, mesh = stars.start(name, momentum=0.5)  # the releases' for short runs
    assert jax.tree.structure(like) == jax.tree.structure(stars.start(name)[1])
    half, end = pickle.loads((directory / "arrays").read_bytes())
    _, state = dbo.restore(directory / "run", like)
    assert_equal(arrays(state), half)
    assert_equal(state, *unchanged(directory, like), *migrated(directory, like))
    assert state.memory.velocity["x"][1]["bias"].any()

    last, history = resume(directory, jax.jit(step), like, mesh, shifts=stars.SHIFTS)
    assert len(history) == STEPS
    if name == "uncompressed" or release != "v0_12":
        assert_agrees(last, end, 1e-6, 1e-7)
        return
    # The rotated tracker follows another average, but x still takes the same way.
    ours, theirs, start = (
        np.concatenate([a.mean(0).ravel() for a in x.values()])
        for x in (last, end, arrays(state.x))
    )
    assert np.linalg.norm(ours - theirs) < 0.2 * np.linalg.norm(theirs - start)
