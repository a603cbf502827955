"""Runs of 1e78e63b resume with independent windows, and its clients are refused."""

import functools
import pickle
import shutil
from pathlib import Path

import chex
import numpy as np
import pytest

from dbojax._systems.rabo import rules
from dbojax.distributed import rounds
from tests.compat import windows
from tests.compat.windows import ROUNDS, STORED

protocol_of = functools.cache(windows.protocol)


def unpacked(top):
    shutil.unpack_archive(Path(__file__).parent / "v0_14/windows.zip", top)
    return pickle.loads((top / "ends").read_bytes())


def test_a_checkpoint_continues_with_independent_windows(tmp_path):
    aligned = unpacked(tmp_path)["run"]
    table = np.genfromtxt(tmp_path / "run/history.csv", delimiter=",", names=True)
    y, history = windows.simulate(windows.method(), ROUNDS, checkpoint=tmp_path / "run")
    assert history["seconds"][:STORED].tolist() == table["seconds"].tolist()
    independent, _ = windows.simulate(windows.method(rule=rules.tiles), ROUNDS)
    chex.assert_trees_all_close(y, independent, atol=1e-7)
    assert np.abs(y[1] - aligned[1]).max() > 1e-4


@pytest.mark.parametrize("aligned", [None, True])
def test_a_server_and_its_clients_buffers_continue(aligned, tmp_path):
    ends, own = unpacked(tmp_path), protocol_of(aligned=aligned)
    stored = windows.serve(own, tmp_path / "served", STORED)
    chex.assert_trees_all_equal(stored, ends["stored"])
    last = windows.serve(own, tmp_path / "served", ROUNDS)
    if aligned:
        chex.assert_trees_all_close(last, ends["served"], atol=1e-7)
    else:
        assert np.abs(last[0][1] - ends["served"][0][1]).max() > 1e-4


def test_the_release_is_refused_as_a_client_and_as_a_server(tmp_path):
    request, reply = (rounds.Packet(*own) for own in unpacked(tmp_path)["packets"])
    with pytest.raises(ValueError, match=r"the same dbojax, but have 0\.14\.0 and"):
        rounds.reply(protocol_of(aligned=None), windows.load, 1, tmp_path, request)
    server = rounds.Server(protocol_of(aligned=None), tmp_path / "served/server")
    tag = server.requests([1])[1].header["tag"]
    report = server.finish({1: reply._replace(header=reply.header | {"tag": tag})})
    assert not report.counted
    assert report.absent[1].endswith("and 0.14.0")
