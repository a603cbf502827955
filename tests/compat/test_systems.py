"""Half-finished runs of 6792300e (v0_5), on variables of several leaves, resume."""

import pickle
import shutil
from pathlib import Path

import numpy as np
import pytest
from etils import epath

from dbojax.checkpoint import listing, loading
from tests.compat import resumed, systems
from tests.compat.test_stored_data import assert_agrees

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    """Return a function that gives a directory, and what the release computed."""
    top = tmp_path_factory.mktemp("systems")
    shutil.unpack_archive(Path(__file__).parent / "v0_5/systems.zip", top)
    whole = pickle.loads((top / "whole").read_bytes())
    return lambda place: (top / place, whole[place])


def assert_opens_whole(new, old):
    for path, leaf in old.items():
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
    # These two normalize small directions, which amplifies rounding errors.
    tolerances = (1e-7, 1e-8) if name in ("c2dfb_plus", "ef_soba_plus") else ()
    assert_agrees(systems.arrays(end), whole, *tolerances)
    assert_agrees(dict(history), columns | {"seconds": None}, *tolerances)


@pytest.mark.filterwarnings("ignore:`minimize` ended with 'budget spent'")
@pytest.mark.parametrize("name", systems.SOLVERS)
def test_minimize_resumes(name, recorded):
    (directory, whole), seen = recorded(f"minimize/{name}"), []
    callbacks = [lambda _, history: seen.append(len(history))]
    end = systems.minimize(name, checkpoint=directory, callbacks=callbacks)
    assert_agrees(end, whole)
    assert min(seen) >= systems.SOLVERS[name][1]  # no earlier row is computed again


@pytest.mark.parametrize("name", systems.PROTOCOLS)
def test_a_server_and_its_clients_resume(name, recorded):
    directory, (half, whole) = recorded(f"rounds/{name}")
    protocol = systems.PROTOCOLS[name]()
    assert_opens_whole(systems.served(protocol, directory, 0), half)
    reports, end = resumed.serve(protocol, directory, resumed.ROUNDS)
    assert [(r.round, r.counted) for r in reports] == [(2, (0, 1)), (3, (0, 1))]
    assert_agrees(systems.arrays(end), whole)
