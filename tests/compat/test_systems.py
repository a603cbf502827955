"""Half-finished runs of 6792300e (v0_5), on variables of several leaves, resume."""

import contextlib
import json
import pickle
import re
import shutil
import zipfile
from pathlib import Path

import chex
import numpy as np
import pytest
from etils import epath

from dbojax._checkpoint import listing, loading
from dbojax._runner.history import _UNUSED
from tests.compat import resumed, systems
from tests.compat.test_stored_data import assert_agrees


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    """Return a function that gives a directory, and what the release computed."""
    top = tmp_path_factory.mktemp("systems")
    shutil.unpack_archive(Path(__file__).parent / "v0_5/systems.zip", top)
    whole = pickle.loads((top / "whole").read_bytes())
    return lambda place: (top / place, whole[place])


def without_restarts(arrays):
    """Drop the leaves that only served the restarts of C²DFB+ and EF-SOBA+."""
    retired = re.compile(r"\.monitor\.(restarts|above)$|\.settled\[")
    return {path: leaf for path, leaf in arrays.items() if not retired.search(path)}


def renumbered(arrays, directory):
    """Do the same for two clients, whose leaves were recorded by position."""
    manifest = json.loads(min(directory.glob("clients/*/*/manifest.json")).read_text())
    names = [name for name, *_ in manifest["leaves"] if name.startswith(".states[0]")]
    names = [f"{client}{name}" for client in range(2) for name in names]
    model = {path: a for path, a in arrays.items() if path.startswith("[0]")}
    own = dict(zip(names, list(arrays.values())[len(model) :], strict=True))
    return model | {
        f"[1][{i}]": a for i, a in enumerate(without_restarts(own).values())
    }


def assert_opens_whole(new, old):
    for path, leaf in without_restarts(old).items():
        np.testing.assert_array_equal(new[path], leaf, path, strict=True)


@pytest.mark.parametrize("name", systems.FORMS)
def test_a_system_resumes(name, recorded):
    directory, (half, whole, columns) = recorded(f"run/{name}")
    method, start = systems.start(name)
    step, state = loading.load(directory, listing.entries(epath.Path(directory)), start)
    assert step == systems.LAST
    assert_opens_whole(systems.arrays(state), half)

    table = np.genfromtxt(directory / "history.csv", delimiter=",", names=True)
    end, history = systems.solve(method, start, checkpoint=directory)
    # Times show which steps were not repeated.
    assert history["seconds"][:step].tolist() == table["seconds"][:step].tolist()
    assert history["step"].tolist() == columns["step"].tolist()
    if name.endswith("_plus"):  # our rules and messages change between releases
        loss = "upper" if "upper" in columns else "lower"
        assert history[loss][-1] <= 1.01 * columns[loss][-1]
        assert (history["total_bytes"][:step] == columns["total_bytes"][:step]).all()
        return
    assert_agrees(systems.arrays(end), without_restarts(whole))
    # The release logged `upper` at y, also where the solution is z.
    if name == "c2dfb":
        upper_loss = columns["upper"][:step], columns["hyperobjective"][step:]
        columns = columns | {"upper": np.concatenate(upper_loss)}
    # The columns of zeros keep their stored rows, and get no new ones.
    for zeros in _UNUSED & columns.keys():
        assert (history[zeros][:step] == columns.pop(zeros)[:step]).all()
    assert_agrees(dict(history), columns | {"seconds": None})


@pytest.mark.parametrize("name", ["c2dfb_plus", "ef_soba_plus"])
def test_a_pickled_state_with_restarts_opens(name, recorded):
    # The release pickled these after loading its checkpoints of `systems.zip`.
    with zipfile.ZipFile(Path(__file__).parent / "v0_5/plus_states.zip") as archive:
        state = pickle.loads(archive.read(name))
    assert_opens_whole(systems.arrays(state), recorded(f"run/{name}")[1][0])
    chex.assert_trees_all_equal_shapes_and_dtypes(state, systems.start(name)[1])


@pytest.mark.filterwarnings("ignore:`minimize` ended with 'budget spent'")
@pytest.mark.parametrize("name", systems.SOLVERS)
def test_minimize_resumes(name, recorded):
    (directory, whole), seen = recorded(f"minimize/{name}"), []
    callbacks = [lambda _, history: seen.append(len(history))]
    # Another JAX wrote the digest of the problem, so that cannot be compared.
    warned = pytest.warns(UserWarning, match="finished or stopped, or other libraries")
    with warned if name == "newton" else contextlib.nullcontext():
        end = systems.minimize(name, checkpoint=directory, callbacks=callbacks)
    assert_agrees(end, whole)
    assert min(seen) >= systems.SOLVERS[name][1]  # no earlier row is computed again


@pytest.mark.parametrize("name", systems.PROTOCOLS)
def test_a_server_and_its_clients_resume(name, recorded):
    directory, (half, whole) = recorded(f"rounds/{name}")
    protocol = systems.PROTOCOLS[name]()
    if name == "ef_soba_plus":
        half = renumbered(half, directory)
    assert_opens_whole(systems.served(protocol, directory, 0), half)
    reports, end = resumed.serve(protocol, directory, resumed.ROUNDS)
    assert [(r.round, r.counted) for r in reports] == [(2, (0, 1)), (3, (0, 1))]
    chex.assert_tree_all_finite(end)
    if not name.endswith("_plus"):
        assert_agrees(systems.arrays(end), whole)
