"""Servers since a8ae24e0 resume with their logs and vectors; clients too."""

import functools
import pickle
import shutil
from pathlib import Path

import chex
import pytest

from dbojax.distributed import rounds
from tests.compat import absent
from tests.compat.test_serialized import assert_equal

protocol_of = functools.cache(absent.protocol)


@pytest.mark.parametrize("name", absent.RUNS)
@pytest.mark.parametrize("release", ["v0_11", "v0_12", "v0_13", "v0_14", "v0_15"])
def test_a_run_opens_and_counts_the_clients_that_the_release_counts(
    release, name, tmp_path
):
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
    chex.assert_tree_all_finite(model)
    if (release, name) == ("v0_11", "uncompressed_drawn"):  # it gains control variates
        directory = tmp_path / name / "server"
        assert rounds.Server(protocol_of(kind), directory)._ledger.shares.variates
