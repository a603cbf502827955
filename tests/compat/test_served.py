"""The servers and clients of 5698c506 resume; new error feedback starts at zero."""

import pickle
import shutil
from pathlib import Path

import chex
import pytest

from tests.compat import resumed, served


@pytest.mark.parametrize("name", served.METHODS)
def test_no_client_is_absent_after_an_upgrade(name, tmp_path):
    shutil.unpack_archive(Path(__file__).parent / "v0_9/served.zip", tmp_path)
    stored, _ = pickle.loads((tmp_path / "ends").read_bytes())[name]
    given = served.protocol(name), tmp_path / name
    chex.assert_trees_all_equal(resumed.serve(*given, 2)[1], stored)
    [third], found = resumed.serve(*given, 3)
    chex.assert_tree_all_finite(found)
    [fourth], _ = resumed.serve(*given, 4)
    assert third.counted == fourth.counted == (0, 1)
