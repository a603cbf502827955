"""States of C²DFB+ on a slow graph open and resume.

Those of a8ae24e0 have no velocities, and those of cf13f6cc and later have.
"""

import functools
import pickle

import jax
import pytest

import dbojax as dbo
from tests.compat import stars
from tests.compat.serialized import LAST, arrays
from tests.compat.test_serialized import assert_equal, migrated, read, unchanged, unpack

pytestmark = pytest.mark.parametrize("name", stars.OPTIONS)
# The options of `c2dfb_plus` whose first state has the tree of the release.
RELEASED_TREE = {"momentum": 0}


@pytest.fixture(scope="module")
def top(tmp_path_factory):
    return unpack("v0_11", "stars", tmp_path_factory.mktemp("stars"))


def test_every_file_gives_the_stored_state(name, top):
    half, _ = pickle.loads((top / name / "arrays").read_bytes())
    _, template, _ = stars.start(name, **RELEASED_TREE)
    assert_equal(half, *map(arrays, unchanged(top / name, template)))
    assert_equal(half, *map(arrays, migrated(top / name, template)))


@functools.cache
def start(name):
    step, like, mesh = stars.start(name)
    return jax.jit(step), like, mesh


def test_the_default_continues_a_state_without_velocities(name, top, resume):
    directory, (step, like, mesh) = top / name, start(name)
    half, _ = pickle.loads((directory / "arrays").read_bytes())
    done, restored = dbo.restore(directory / "run", like)
    assert done == LAST
    assert_equal(half, {path: arrays(restored)[path] for path in half})
    assert_equal(restored, *(dbo.migrate(saved, like) for saved in read(directory)))
    resume(directory, step, like, mesh, shifts=stars.SHIFTS)
    # A step takes the pickled state as it is.
    pickled = pickle.loads((directory / "pickle").read_bytes())
    given = [dbo.place(a, mesh) if mesh else a for a in (pickled, stars.SHIFTS)]
    new, _ = jax.eval_shape(step, jax.random.key(0), *given)
    assert jax.tree.structure(new) == jax.tree.structure(pickled)


@pytest.mark.parametrize("release", ["v0_12", "v0_13", "v0_14", "v0_15"])
def test_a_state_with_velocities_opens_unchanged_and_resumes(
    name, release, tmp_path, resume
):
    directory = unpack(release, "stars", tmp_path / "stored") / name
    step, like, mesh = start(name)
    half, _ = pickle.loads((directory / "arrays").read_bytes())
    _, state = dbo.restore(directory / "run", like)
    assert_equal(arrays(state), half)
    assert_equal(state, *unchanged(directory, like), *migrated(directory, like))
    assert state.memory.velocity["x"][1]["bias"].any()
    resume(directory, step, like, mesh, shifts=stars.SHIFTS)
