"""Servers that stored no log and no client's variate resume, and retire clients."""

import functools
import pickle
import shutil
from pathlib import Path

import chex
import jax
import numpy as np
import pytest

from dbojax.distributed import rounds
from tests.compat import fleets

protocol_of = functools.cache(fleets.protocol)


@pytest.mark.parametrize("release", ["v0_9", "v0_10"])
def test_a_run_continues_unchanged_until_a_client_leaves(release, tmp_path):
    shutil.unpack_archive(Path(__file__).parent / release / "fleets.zip", tmp_path)
    ends = pickle.loads((tmp_path / "ends").read_bytes())
    assert len(ends) == 2 + (release == "v0_10")
    for name, end in ends.items():
        protocol, home = protocol_of(name), tmp_path / name
        server = fleets.serve(protocol, home, fleets.CONNECTED)
        chex.assert_trees_all_close(server.model, end, rtol=1e-12)
        later = [*fleets.CONNECTED, *[[0]] * 5]
        server = fleets.serve(protocol, home, later, gone_after=1)
        assert server.departed == (1,)
        own = rounds.client_state(protocol, next(home.glob("dbojax-client-*-0")))
        variates = map(
            jax.tree.leaves, (server._ledger.state.channel.server, own.uplink)
        )
        np.testing.assert_allclose(*variates, atol=1e-12)
        if name == "personal":
            receipt = server.receipts([1], solution=True)[1]
            rounds.reply(protocol, None, 1, home, receipt)
            assert np.all(rounds.solution(protocol, home, 1)[1] != 0)
        assert not fleets.serve(protocol, home, [*later, [0, 1]]).departed
