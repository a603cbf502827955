"""A save writes what its participants have changed, and survives kills and damage."""

import errno
import functools
import os
import re
import shutil
import warnings
from unittest import mock

import chex
import numpy as np
import optax
import pytest
from etils import epath

import dbojax as dbo
from dbojax._checkpoint import _pool, listing, store
from dbojax.distributed import rounds
from tests.helpers.clients import in_memory, one_round

N, SIZE = 30, 2000
TARGETS = np.random.default_rng(0).normal(size=(N, SIZE))
MODEL = TARGETS[0].nbytes


@pytest.fixture(autouse=True)
def _states_in_memory():
    with in_memory():
        yield


def load(client, t, directory):
    return TARGETS[client]


@functools.cache
def protocol(views=False, n=N, size=SIZE):
    channel = dbo.channels.ef21(dbo.compressors.identity())
    tx = [dbo.communicate(channel, nodes=n), optax.sgd(0.5)]
    return dbo.optim.protocol(
        tx, lambda w, b: ((w - b) ** 2).sum() / 2, np.zeros(size), views=views
    )


def sizes(directory):
    return {path: path.stat().st_size for path in directory.rglob("*.*")} | {
        path: path.stat().st_size for path in directory.glob("dbojax-vectors/*")
    }


def stored(server):
    return server.round, server._ledger.state, server._ledger.shares


@pytest.mark.parametrize("views", [False, True])
def test_a_save_writes_only_the_vectors_of_its_participants(views, tmp_path):
    server, each = rounds.Server(protocol(views), tmp_path), (1 + views) * MODEL
    one_round(server, load)
    server.save()
    (foreign := tmp_path / "dbojax-vectors/notes").write_text("mine")
    for t in range(N // 2 + 1):
        if t % 4 == 3:
            before, server = server, rounds.Server(protocol(views), tmp_path)
            chex.assert_trees_all_equal(stored(server), stored(before))
        old = sizes(tmp_path)
        one_round(server, load, [2 * t % N, (2 * t + 1) % N])
        server.save()
        written = sum(size for path, size in sizes(tmp_path).items() if path not in old)
        assert 2 * each < written < 2 * each + 5 * MODEL
    assert sum(sizes(tmp_path).values()) < (N + 2) * each + 11 * MODEL
    assert foreign.exists()


@pytest.mark.parametrize("during", ["vectors", "ledger", "cleaning"])
def test_a_server_that_is_killed_during_a_save_resumes(during, tmp_path):
    begin = functools.partial(rounds.Server, protocol(), tmp_path, keep=1)
    server = begin()
    one_round(server, load, [0, 1])
    server.save()
    saved = stored(server)
    one_round(server, load, [0, 1])

    def half_written(path, mode):
        path.write_bytes(b"\x93NUM")
        raise KeyboardInterrupt

    kill = {
        "vectors": mock.patch.object(store, "durable", half_written),
        "ledger": mock.patch.object(listing, "add", side_effect=KeyboardInterrupt),
        "cleaning": mock.patch.object(
            _pool.Pool, "keep_only", side_effect=KeyboardInterrupt
        ),
    }
    with kill[during], pytest.raises(KeyboardInterrupt):
        server.save()
    saved, server = stored(server) if during == "cleaning" else saved, begin()
    chex.assert_trees_all_equal(stored(server), saved)
    assert one_round(server, load, [0, 1]).counted == (0, 1)
    server.save()
    assert len(list(tmp_path.glob("dbojax-vectors/*"))) == 1


def test_the_older_checkpoint_keeps_its_vectors(tmp_path):
    server, states = rounds.Server(protocol(), tmp_path), []
    for _ in range(3):
        one_round(server, load, [0, 1])
        server.save()
        states.append(stored(server))
    next(tmp_path.glob("dbojax-save-3-*/arrays.npz")).write_bytes(b"")
    with pytest.warns(UserWarning, match="Restoring step 2"):
        server = rounds.Server(protocol(), tmp_path)
    chex.assert_trees_all_equal(stored(server), states[1])


class BusyError(Exception):
    """Like gcsfs's error for the statuses 429 and 503, this is no OSError."""


def failing(error, step):
    """Let the manifest of a step raise an error, as in a bucket."""
    kind = type(epath.Path())
    plain = kind.read_text

    def read_text(path, *arguments):
        if f"save-{step}-" in str(path):
            raise error
        return plain(path, *arguments)

    return mock.patch.object(kind, "read_text", read_text)


def test_only_a_missing_file_counts_as_damage(tmp_path):
    server, states = rounds.Server(protocol(), tmp_path), []
    for step in 1, 2:
        one_round(server, load, [0, 1])
        with failing(BusyError(), 1):
            server.save()
        assert len(server._saved) == step
        states.append(stored(server))
    chex.assert_trees_all_equal(stored(rounds.Server(protocol(), tmp_path)), states[1])
    with failing(BusyError(), 2), pytest.raises(OSError, match="BusyError"):
        rounds.Server(protocol(), tmp_path)
    without_errno = FileNotFoundError("manifest.json")
    with failing(without_errno, 2), pytest.warns(UserWarning, match="Restoring step 1"):
        server = rounds.Server(protocol(), tmp_path)
    chex.assert_trees_all_equal(stored(server), states[0])


def test_an_unread_save_is_skipped_only_if_a_later_one_opens(tmp_path):
    for step in 1, 2:
        dbo.save(tmp_path, step, float(step))
    for error in BusyError(), OSError(errno.EIO, "Input/output error"):
        with failing(error, 1):
            assert dbo.restore(tmp_path, 0.0) == (2, 2.0)
        with failing(error, 2), pytest.raises(OSError, match="could not be read"):
            dbo.restore(tmp_path, 0.0)


@pytest.mark.parametrize("name", ["run", "dbojax-save-2-0-of-1"])
def test_a_save_is_not_taken_for_absent_if_the_disk_fails(name, tmp_path):
    directory, stat = tmp_path / "run", os.stat
    for step in 1, 2:
        dbo.save(directory, step, float(step))

    def failing_stat(path, **options):
        if str(path).endswith(name):
            raise OSError(errno.EIO, "Input/output error")
        return stat(path, **options)

    with mock.patch.object(os, "stat", failing_stat):
        with pytest.raises(OSError, match="Input/output"):
            dbo.restore(directory, 0.0)
        with pytest.raises(OSError, match=r"Input/output|File exists"):
            dbo.save(directory, 3, 3.0)
    assert dbo.restore(directory, 0.0) == (2, 2.0)


def test_the_first_departure_of_a_client_is_logged(tmp_path, caplog):
    server = rounds.Server(protocol(n=3), tmp_path, gone_after=1)
    for connected in [[0, 1, 2]] + [[0, 1]] * 4 + [[0, 1, 2]] + [[0, 1]] * 12:
        one_round(server, load, connected)
    assert server.departed == (2,)
    [message] = [r.getMessage() for r in caplog.records if r.name == "dbojax"]
    assert re.search(r"\[2\].*`gone_after`", message)


@pytest.mark.parametrize("views", [False, True])
def test_a_run_finds_its_solution_without_the_stored_vectors(views, tmp_path):
    begin = functools.partial(rounds.Server, protocol(views, 3), tmp_path, gone_after=2)
    server = begin()
    for _ in range(3):
        one_round(server, load)
    server.save()
    if views:
        shutil.rmtree(tmp_path / "dbojax-vectors")
    else:
        [file] = tmp_path.glob("dbojax-vectors/*")
        file.write_bytes(file.read_bytes()[:1000] + bytes(8) + file.read_bytes()[1008:])
    found = rounds.solution(server.protocol, tmp_path)
    np.testing.assert_array_equal(found, server.model)
    with pytest.warns(UserWarning, match="missing or damaged, but the run continues"):
        server = begin()
    for _ in range(30):
        assert one_round(server, load, [0, 1]).counted == (0, 1)
    np.testing.assert_allclose(server.model, TARGETS[:2].mean(0), atol=1e-4)


def test_a_server_says_when_its_clients_take_over_a_gibibyte(tmp_path):
    def said(n, views=False, **options):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            rounds.Server(protocol(views, n, 2**17), tmp_path, **options)
        return [str(warning.message) for warning in caught]

    assert said(1024) == said(2048, gone_after=None) == []
    [message] = said(2048)
    assert "2.0 GiB of control variates, which `gone_after=None`" in message
    [message] = said(2048, views=True, gone_after=None)
    assert "holds 2.0 GiB of views, which `views=False`" in message
