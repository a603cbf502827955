"""Old and repeated packets, departures and restarts lose nothing that was counted."""

import functools
import shutil
import time

import chex
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.distributed import rounds
from tests.helpers.clients import in_memory, one_round

C, CLIENTS = dbo.compressors, range(3)
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b) ** 2), lambda x, y, b: jnp.sum((y - x - b) ** 2)
)


def load(client, t, directory=None):
    return np.random.default_rng([client, t]).normal(client, size=80)


@functools.cache
def personal(views=False):
    """Return a method with control variates, whose y remembers all its rounds."""
    method = dbo.algorithms.fg2u_plus(
        PROBLEM,
        upper_step=optax.adam(0.1),
        lower_step=0.05,
        inner_steps=1,
        windows=1,
        depth=1,
        channel=dbo.channels.ef21(C.sign(), C.sign()),
    )
    zeros = np.zeros(80)
    return dbo.federated.protocol(method, zeros, zeros, clients=3, views=views)


def states(protocol, home):
    places = home.glob("dbojax-client-*")
    return {int(p.name[-1]): rounds.client_state(protocol, p) for p in places}


def assert_the_server_has_the_mean(server, home):
    ledger, own = server._ledger, states(server.protocol, home)
    variates = [own[c].uplink["x"] for c in np.flatnonzero(ledger.shares.members)]
    mean = ledger.state.channel.server["x"]
    np.testing.assert_allclose(mean, np.mean(variates, 0), atol=1e-12)


@pytest.mark.parametrize("seed", [0, 1])
def test_a_troubled_run_equals_a_quiet_one_with_the_same_answers(seed, tmp_path):
    protocol, rng = personal(views=seed % 2 == 1), np.random.default_rng(seed)
    home, calm = tmp_path / "troubled", tmp_path / "quiet"
    begin = functools.partial(rounds.Server, protocol, gone_after=1.5)
    server, sent, received, history = begin(home / "server"), [], [], {}
    leaver, since, has_left = rng.integers(3), rng.integers(2, 6), False

    def deliver(request):  # a client keeps nothing in memory, so each call restarts it
        client = request.header["client"]
        received.append(rounds.reply(protocol, load, client, home, request))
        return received[-1]

    def deliver_old_ones():
        for number in rng.permutation(len(sent))[:3]:
            deliver(sent[number])

    while (t := server.round) < 18:
        away = {leaver} if since <= t < since + 10 else set()
        requests = server.requests(c for c in {*CLIENTS} - away if rng.random() < 0.85)
        sent += requests.values()
        replies = {c: deliver(r) for c, r in requests.items() if rng.random() < 0.9}
        deliver_old_ones()
        arrived = dict(replies)
        for client in [c for c in replies if rng.random() < 0.2]:  # an old or alien one
            arrived[client] = received[-rng.integers(min(len(received), 8)) - 1]
        report = server.finish(arrived)
        assert report.counted == tuple(c for c in replies if arrived[c] == replies[c])
        history[t], has_left = report.counted, has_left or leaver in server.departed
        if t == 0 or rng.random() < 0.7:
            server.save()
        if rng.random() < 0.25:
            server = begin(home / "server")
    for receipt in server.receipts(CLIENTS).values():
        assert "lost" not in deliver(receipt).header
    deliver_old_ones()

    quiet = begin(calm / "server")
    for t in range(18):
        one_round(quiet, load, history[t], home=calm)
    assert has_left
    chex.assert_trees_all_equal(server._ledger.state, quiet._ledger.state)
    chex.assert_trees_all_equal(states(protocol, home), states(protocol, calm))
    assert_the_server_has_the_mean(server, home)


def test_old_requests_and_a_clock_that_was_set_back(tmp_path, monkeypatch):
    server, requests = rounds.Server(personal(), tmp_path / "server"), []
    answer = functools.partial(rounds.reply, personal(), load, 0, tmp_path)
    for t in range(7):
        for _ in range(2 * (t == 5)):
            assert "later request" in answer(requests[3]).header["fault"]
        requests.append(server.requests([0])[0])
        assert server.finish({0: (sent := answer(requests[t]))}).counted == (0,)
        server.save()
    other = rounds.reply(personal(), lambda *_: load(9, 9), 0, tmp_path, requests[6])
    assert other == sent  # although its minibatch is another
    time.sleep(0.01)
    one_round(server, load, [0], home=tmp_path)
    monkeypatch.setattr(time, "time_ns", lambda: 0)
    server = rounds.Server(personal(), tmp_path / "server")
    assert [one_round(server, load, [0], home=tmp_path).counted for _ in range(2)] == [
        (),
        (0,),
    ]


@pytest.mark.parametrize("gone_after", [10, None])
def test_a_lost_state_costs_the_others_no_personal_y(gone_after, tmp_path):
    protocol = personal()
    server = rounds.Server(protocol, tmp_path / "s", patience=1, gone_after=gone_after)
    for t in range(3):
        if t == 2:
            shutil.rmtree(next(tmp_path.glob("dbojax-client-*-1")))
        report = one_round(server, load, home=tmp_path)
    assert report.counted == (0, 2)
    server.save()
    server = rounds.Server(protocol, tmp_path / "s", gone_after=gone_after)
    x, y = server.model.x, protocol.carried(states(protocol, tmp_path)[0])[1].y
    report = one_round(server, load, home=tmp_path)
    assert report.counted == (0, 1, 2)
    assert (report.down[0] < report.down[1]) == bool(gone_after)  # else all restart
    found = protocol.carried(states(protocol, tmp_path)[0])[1].y
    np.testing.assert_allclose(found, y - 0.1 * (y - x - load(0, 3)), atol=1e-12)
    assert_the_server_has_the_mean(server, tmp_path)


def test_uncompressed_ef_soba_plus_gains_control_variates_if_the_server_draws(tmp_path):
    rng, n, steps = np.random.default_rng(0), 10, 200
    (a, b), h = 2 * rng.normal(size=(2, n, 6)) + 1, rng.uniform(0.5, 2, (n, 6))
    problem = dbo.Problem(
        lambda x, y, own: jnp.sum((y - own[1]) ** 2) / 2,
        lambda x, y, own: jnp.sum(own[2] * (y - x - own[0]) ** 2) / 2,
    )
    method = dbo.algorithms.ef_soba_plus(problem, steps, compressor=None)
    protocol = dbo.federated.protocol(method, np.zeros(6), np.zeros(6), clients=n)

    def served(name, count, **options):
        server = rounds.Server(protocol, tmp_path / name, **options)
        while server.round < count:
            report = one_round(
                server,
                lambda c, *_: (a[c], b[c], h[c]),
                own=dict.fromkeys(range(n), protocol),
            )
            assert not report.absent
        server.save()
        return server

    with in_memory():
        assert not served("later", 3, participants=n)._ledger.shares.variates
        for name in "later", "at once":
            served(name, 20, participants=2)
            served(name, 22)  # the run keeps its variates
            served(name, steps, participants=2)
            best = b.mean(0) - (h * a).sum(0) / h.sum(0)
            error = rounds.solution(protocol, tmp_path / name)[0] - best
            assert np.linalg.norm(error) < 0.1 * np.linalg.norm(best)
    served("on the disk", 1)
    served("on the disk", 3, participants=9)
    assert_the_server_has_the_mean(served("on the disk", 4), tmp_path / "on the disk")
    assert len(states(protocol, tmp_path / "on the disk")) == n
