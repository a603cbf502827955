"""In 1e78e63b, the message "y" was d_y, and the replicas followed another rule."""

import pickle
import shutil
from pathlib import Path

import pytest

from dbojax.distributed import rounds
from tests.compat import absent, penalized, serialized
from tests.compat.test_serialized import assert_equal


@pytest.fixture(scope="module")
def protocol():
    return penalized.protocol()


@pytest.fixture
def stored(tmp_path):
    shutil.unpack_archive(Path(__file__).parent / "v0_14/penalized.zip", tmp_path)
    return tmp_path / "run", *pickle.loads((tmp_path / "ends").read_bytes())


def test_the_two_versions_refuse_each_other(protocol, stored):
    directory, _, request, (header, data) = stored
    with pytest.raises(ValueError, match=r"same dbojax, but have 0\.14\.0 and"):
        rounds.reply(protocol, absent.load, 0, directory, rounds.Packet(*request))
    server = rounds.Server(protocol, directory / "server")
    tag = server.requests([0])[0].header["tag"]
    report = server.finish({0: rounds.Packet(header | {"tag": tag}, data)})
    assert not report.counted
    assert "same dbojax" in report.absent[0]


def test_after_an_upgrade_all_clients_hold_the_servers_replica(protocol, stored):
    directory, model, *_ = stored
    server, _ = absent.serve(protocol, directory, penalized.STORED)
    assert_equal(
        serialized.arrays(server._ledger.state.replica.params.variables), model
    )
    schedule, downloads = list(penalized.STORED), []
    for connected in [0], absent.ALL, absent.ALL:  # each round restarts the server
        replica, schedule = server._ledger.state.replica, [*schedule, connected]
        server, [report] = absent.serve(protocol, directory, schedule)
        assert report.counted == tuple(connected)
        for client in connected:
            [place] = directory.glob(f"dbojax-client-*-{client}")
            assert_equal(rounds.client_state(protocol, place).replica, replica)
        downloads.append(report.down)
    [whole], [usual] = ({*downloads[i].values()} for i in (0, 2))
    assert downloads[1] == {0: usual, 1: whole, 2: whole}
    assert usual < whole / 4
