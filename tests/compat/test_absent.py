"""Servers of a8ae24e0 to 1e78e63b resume with their logs and vectors; clients too."""

import functools
import pickle
import shutil
from pathlib import Path

import chex
import pytest

from dbojax.distributed import rounds
from tests.compat import absent
from tests.compat.rules import released_constants
from tests.compat.test_serialized import assert_equal


@functools.cache
def protocol_of(kind):
    with released_constants():
        return absent.protocol(kind)


@pytest.mark.slow
@pytest.mark.parametrize("name", absent.RUNS)
@pytest.mark.parametrize("release", ["v0_11", "v0_12", "v0_13", "v0_14"])
def test_a_run_ends_where_the_release_ends(release, name, tmp_path):
    shutil.unpack_archive(Path(__file__).parent / release / "absent.zip", tmp_path)
    stored, end = pickle.loads((tmp_path / "ends").read_bytes())[name]
    kind, schedule, options = absent.RUNS[name]

    def outcome(count):
        given = protocol_of(kind), tmp_path / name, schedule[:count]
        return absent.outcome(*absent.serve(*given, **options))

    model, departed, counted = outcome(absent.STORED)
    assert_equal(model, stored[0])
    assert departed == stored[1] == ((2,) if schedule is absent.LEFT else ())
    assert not counted  # no round was repeated
    if release != "v0_11" and name in ("log", "views"):
        assert any((tmp_path / name / "server/dbojax-vectors").iterdir())

    model, departed, counted = outcome(len(schedule))
    assert (departed, counted) == end[1:]
    if (release, name) == ("v0_11", "uncompressed_drawn"):  # it gains control variates
        directory = tmp_path / name / "server"
        assert rounds.Server(protocol_of(kind), directory)._ledger.shares.variates
        chex.assert_tree_all_finite(model)
    else:
        chex.assert_trees_all_close(model, end[0], rtol=1e-6, atol=1e-7)
