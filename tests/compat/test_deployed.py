"""The real clients of 80c7b083 and 1e78e63b resume, as do runs with new defaults."""

import functools
import pickle
import shutil
from pathlib import Path

import chex
import jax
import numpy as np
import pytest

import dbojax as dbo
from tests.compat import deployed, resumed, serialized
from tests.compat.serialized import LAST, arrays
from tests.compat.test_serialized import (
    assert_equal,
    assert_goes_on,
    migrated,
    unchanged,
)

protocol_of = functools.cache(deployed.protocol)


@pytest.fixture
def top(request, tmp_path):
    release = getattr(request, "param", "v0_10")
    shutil.unpack_archive(Path(__file__).parent / release / "deployed.zip", tmp_path)
    return tmp_path


def unpickled(path):
    return pickle.loads(path.read_bytes())


@pytest.mark.parametrize("top", ["v0_10", "v0_14"], indirect=True)
@pytest.mark.parametrize("name", deployed.METHODS)
def test_clients_keep_their_solutions_and_resume_with_their_buffers(name, top):
    stored, solutions, _ = unpickled(top / "ends")[name]
    protocol, directory = protocol_of(name), top / name
    assert_equal(deployed.solutions(protocol, directory), solutions)
    assert_equal(resumed.serve(protocol, directory, 2)[1], stored)
    reports, found = resumed.serve(protocol, directory, 4)
    assert [report.counted for report in reports] == [(0, 1)] * 2
    chex.assert_tree_all_finite(found)


def test_a_deep_rescaled_network_opens_unchanged_and_keeps_learning(top, resume):
    (step, like), directory = deployed.deep(), top / "deep"
    _, state = dbo.restore(directory / "run", like)
    assert_equal(arrays(state), unpickled(directory / "arrays")[0])
    assert_equal(state, *unchanged(directory, like), *migrated(directory, like))
    _, history = resume(directory, step, like)
    assert history["upper"][-1] < history["upper"][LAST - 1]


def test_gradient_tracking_continues_a_personal_state_unchanged(top, resume):
    directory = top / "own_solver"
    with pytest.warns(dbo.BiasWarning):
        step, like = deployed.own_solver(upper_rule=dbo.strategies.gradient_tracking)
    half, _ = unpickled(directory / "arrays")
    opened = *unchanged(directory, like), *migrated(directory, like)
    assert_equal(half, *map(arrays, opened))
    assert_goes_on(half, *resume(directory, step, like))


@pytest.mark.parametrize("has_mesh", [False, True])
def test_the_default_continues_it_from_the_mean_of_the_nodes(has_mesh, top, resume):
    directory, mesh = top / "own_solver", serialized.four() if has_mesh else None
    (step, like), old = deployed.own_solver(mesh), unpickled(directory / "pickle")
    _, state = dbo.restore(directory / "run", like)
    assert_equal(state, *migrated(directory, like))

    kept = (each._replace(x=(), strategies=()) for each in (state, old))
    assert_equal(*kept)
    assert_equal(state.strategies["x"].channel, like.strategies["x"].channel)
    assert np.ptp(old.x["bias"], axis=0).max() > 0.01
    new, before = (arrays((s.x, s.strategies["x"].optimizer)) for s in (state, old))
    for name, rows in new.items():
        np.testing.assert_allclose(rows, [before[name].mean(0)] * 4, rtol=1e-12)

    last, history = resume(directory, step, like, mesh)
    assert all((rows == rows[0]).all() for rows in last.values())
    assert history["upper"][-1] < history["upper"][LAST - 1]
    with pytest.raises(ValueError, match=r"dbo\.migrate"):
        serialized.solve(step, old)


@pytest.mark.parametrize("top", ["v0_14"], indirect=True)
def test_tracking_over_an_exact_server_continues_by_the_mean(top, resume):
    directory = top / "exact_server"
    step, like = deployed.own_solver(channel=dbo.channels.server())
    old, (_, state) = (
        unpickled(directory / "pickle"),
        dbo.restore(directory / "run", like),
    )
    assert_equal(state, *migrated(directory, like))
    np.testing.assert_allclose(state.x["bias"], [old.x["bias"].mean(0)] * 4, rtol=1e-12)
    _, history = resume(directory, step, like)
    assert history["upper"][-1] < history["upper"][LAST - 1]


def test_each_seed_gets_the_mean_of_its_own_nodes(top):
    old, (_, like) = unpickled(top / "own_solver/pickle"), deployed.own_solver()

    def seeds(state):
        return {"runs": jax.tree.map(lambda a: np.stack([a, 2 * a]), state)}

    assert_equal(dbo.migrate(seeds(old), seeds(like)), seeds(dbo.migrate(old, like)))


def test_pickled_labels_open_as_plain_strings(top):
    label = unpickled(top / "labels")["head"]["kernel"]
    assert (type(label), label) == (str, "Dense_0:4 _")
