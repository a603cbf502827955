"""Clients that come and go: what they download, and when they stop counting."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.distributed import _identity, _ledger, rounds
from tests.helpers.clients import exchanged, in_memory, one_round, size

A, C, CH, F = dbo.algorithms, dbo.compressors, dbo.channels, dbo.federated
BLOCKS, ADAM = C.blockwise(unbiased=True), optax.adam(0.01)
TARGETS = np.random.default_rng(0).normal(size=(6, 10_000))
# y*(x) is x, and the solution is the mean of the targets.
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b[: len(y)]) ** 2) / 2,
    lambda x, y, b: jnp.sum((y - x) ** 2) / 2,
)


@pytest.fixture(autouse=True)
def _states_in_memory():
    with in_memory():
        yield


def loss(w, target):
    return jnp.sum((w - target[: len(w)].astype(w.dtype)) ** 2) / 2


def load(client, t, directory):
    return TARGETS[client]


def optimizer(channel, tx=ADAM, start=None, **options):
    start = np.zeros(10_000, "f4") if start is None else start
    return dbo.optim.protocol(
        [dbo.communicate(channel, nodes=3), tx], loss, start, **options
    )


def bilevel(method, entries=8, **options):
    return F.protocol(
        method, np.zeros(entries), np.zeros(entries), clients=3, **options
    )


def one_of_six():
    problem = dbo.Problem(
        lambda x, y, b: loss(x + y, b), lambda x, y, b: (y - x.mean()) ** 2
    )
    method = A.personal(
        problem, channel=CH.ef14(BLOCKS, BLOCKS), upper_step=ADAM, participants=1
    )
    return F.protocol(method, np.zeros(10_000, "f4"), np.zeros((), "f4"), clients=6)


@pytest.mark.parametrize(
    ("build", "connected", "most"),
    [
        (lambda: optimizer(CH.ef14(BLOCKS, BLOCKS)), lambda t: [t % 3], 0.2),
        (lambda: optimizer(CH.server()), lambda t: [t % 3], 1.05),
        (one_of_six, lambda t: set(range(6)) - {t % 6}, 0.3),
    ],
    ids=["sites take turns", "Adam's moments stay", "idle sites get nothing"],
)
def test_the_share_of_float32_with_first_downloads(build, connected, most, tmp_path):
    server, sent, answers = rounds.Server(build(), tmp_path), 0, 0
    for t in range(16):
        report, packets = exchanged(server, load, connected(t))
        assert packets.keys() == set(report.counted)
        sent, answers = sent + sum(map(size, packets.values())), answers + len(packets)
    assert sent < most * answers * 8 * 10_000


REPLAYED = {
    "ef21": lambda: optimizer(CH.ef21(C.sign(), C.top_k(4)), start=np.zeros(8)),
    "fg2u": lambda: bilevel(
        A.fg2u(PROBLEM, upper_step=ADAM, lower_step=0.5, inner_steps=2, directions=4)
    ),
    "ef_soba_plus": lambda: bilevel(A.ef_soba_plus(PROBLEM, 24)),
}


@pytest.mark.parametrize("name", ["ef21", "fg2u"])
def test_replay_changes_no_bit_and_its_log_is_bounded(name, tmp_path):
    protocol, rng = REPLAYED[name](), np.random.default_rng(0)
    begin = functools.partial(rounds.Server, protocol, tmp_path / "a", gone_after=None)
    # As in any protocol of a user, a client that was away gets the state.
    plain = rounds.Server(dbo.base.RoundProtocol(*protocol[:9]), tmp_path / "b")
    server, sizes = begin(), set()
    for t in range(24):
        connected = [c for c in (0, 1) if rng.random() < 0.7] + [2] * (t % 20 == 2)
        late = [rng.integers(6)]
        if t % 6 == 5:  # it is killed before it saves this round
            server.save()
            one_round(server, load, connected)
            server = begin()
        ours, theirs = (
            one_round(s, load, connected, late=late) for s in (server, plain)
        )
        assert ours.counted == theirs.counted == tuple(sorted({*connected} - {*late}))
        chex.assert_trees_all_equal(server._ledger.state, plain._ledger.state)
        sizes |= {(ours.down[c], theirs.down[c]) for c in connected}
        whole = max(theirs for _, theirs in sizes)
        assert server._ledger.log.entries.nbytes <= whole
    assert all(ours <= theirs for ours, theirs in sizes)
    assert {(0, whole), (whole, whole)} < sizes
    assert len(sizes) > 4


@pytest.mark.parametrize("views", [False, True])
def test_a_client_with_another_start_gets_the_servers(views, tmp_path):
    ours, other = (
        optimizer(CH.ef14(C.sign(), C.sign()), start=np.full(80, at), views=views)
        for at in (0.0, 1.0)
    )
    equal, mixed = (rounds.Server(ours, tmp_path / name) for name in "ab")
    own = {1: other, 2: other}
    report = one_round(mixed, load, [0, 1], own=own)
    assert (mixed.round, report.counted) == (0, ())
    assert "another start" in report.absent[1]
    for connected in [0, 1], [0, 2], [1, 2]:
        assert max(one_round(equal, load, connected).down.values()) < 80
        assert one_round(mixed, load, connected, own=own).down.get(0, 0) < 80
        np.testing.assert_array_equal(mixed.model, equal.model)
    equal.save()  # a server that resumes from its own model knows the first start
    later = optimizer(CH.ef14(C.sign(), C.sign()), start=equal.model, views=views)
    stored = rounds.Server(later, tmp_path / "a")._ledger.log.start
    assert stored == equal._ledger.log.start


@pytest.mark.parametrize("views", [False, True])
@pytest.mark.parametrize("name", ["diana", "ef21"])
def test_departures_and_returns_equal_a_numpy_loop(name, views, tmp_path):
    rate = 0.5 if name == "diana" else 1.0
    channel = CH.diana(C.identity(), rate=rate) if rate < 1 else CH.ef21(C.identity())
    protocol = optimizer(channel, optax.sgd(0.1), np.zeros(4), views=views)
    server = rounds.Server(protocol, tmp_path, gone_after=2)
    w, variates, gone = np.zeros(4), np.zeros((3, 4)), []
    for t in range(24):
        present = [0] + [1] * (t % 3 > 0) + [2] * (t < 3 or t == 12)
        if t in (9, 20):  # from round 20 on, all count again
            server.save()
            server = rounds.Server(protocol, tmp_path, gone_after=2 if t < 20 else None)
        gone += [t] * len(server.departed)
        members = sorted({0, 1, 2} - set(server.departed) | set(present))
        one_round(server, load, present)
        sent = w - TARGETS[present, :4] - variates[present]
        unbiased = variates[members].mean(0) + sent.mean(0)
        variates[present] += rate * sent
        w = w - 0.1 * (unbiased if name == "diana" else variates[members].mean(0))
        np.testing.assert_allclose(server.model, w, atol=1e-12)
    assert gone == [*range(6, 13)]
    assert not server._ledger.shares.variates


def test_cd_adam_plus_finds_the_solution_after_a_client_has_left(tmp_path):
    normal = np.random.default_rng(0).standard_normal
    truth, inputs = normal(8, "f4"), normal((3, 60, 8), "f4")
    adam = optax.adam(optax.cosine_decay_schedule(0.15, 100))
    protocol = dbo.optim.protocol(
        dbo.optim.cd_adam_plus(adam, nodes=3),
        lambda w, a: jnp.mean((a @ w - a @ truth) ** 2),
        np.zeros(8, "f4"),
    )

    def error(**options):
        server = rounds.Server(protocol, tmp_path, **options)
        for t in range(100):
            one_round(server, lambda c, *_: inputs[c], range(3 if t < 10 else 2))
        return np.linalg.norm(server.model - truth) / np.linalg.norm(truth)

    assert error() < 0.03 < 0.1 < error(gone_after=None)


def test_a_client_leaves_relative_to_the_usual_wait():
    def departures(n, answering, idle=lambda t: ()):
        attendance, found = _ledger.begun((), None, n, "").attendance, {}
        for t in range(300):
            masks = (np.isin(range(n), who(t)) for who in (answering, idle))
            attendance = attendance.after(*masks)
            for client in np.flatnonzero(attendance.departed(10)):
                found.setdefault(client, []).append(t)
        return found

    assert departures(5, lambda t: range(4 + (t < 99))) == {4: [*range(109, 300)]}
    assert not departures(5, lambda t: range(4 + (t % 5 == 0)))
    assert max(departures(5, lambda t: range(4 + (t % 30 == 0)))[4]) == 29
    once = departures(5, lambda t: range(4 + (t in (0, 26))))[4]
    assert once == [*range(13, 26), *range(79, 300)]
    # A late start is no absence, so it delays no departure.
    assert 175 in departures(5, lambda t: range(4 + (150 <= t < 160)))[4]
    assert not departures(100, lambda t: [t % 100])
    assert not departures(2, lambda t: [0], idle=lambda t: [1])


def test_a_site_that_sleeps_counts_from_its_second_night_until_it_leaves(tmp_path):
    protocol = optimizer(CH.ef21(C.identity()), optax.sgd(0.9), np.zeros(4))
    server = rounds.Server(protocol, tmp_path)
    for away, members in (25, 2), (25, 3), (30, 3), (80, 2):
        for t in range(30 + away):
            one_round(server, load, range(3 if t < 30 else 2))
        best = TARGETS[:members, :4].mean(0)
        np.testing.assert_allclose(server.model, best, atol=1e-6)
        server.save()
        server = rounds.Server(protocol, tmp_path)


def test_a_ridge_within_the_weighted_mean_outlasts_a_departure(tmp_path):
    tables = [TARGETS[site, :size, None] + 1 for site, size in enumerate((10, 20, 180))]
    sites = dbo.unload(dbo.shards(tables, tables, by_size=True))
    protocol = dbo.optim.protocol(
        [dbo.communicate(CH.ef21(C.identity()), nodes=3), optax.sgd(0.9)],
        lambda w, b: b.mean((w[0] - b.data[:, 0]) ** 2 + 0.2 * w[0] ** 2),
        np.zeros(1),
    )
    server = rounds.Server(protocol, tmp_path, gone_after=2)
    for t in range(40):
        one_round(server, lambda site, *_: sites[site].lower, range(3 if t < 2 else 2))
    best = np.concatenate(tables[:2]).mean() / 1.2
    np.testing.assert_allclose(server.model, best, rtol=1e-5)


def test_the_server_draws_among_the_connected_clients(tmp_path):
    options = {"capacities": [1.0] * 6, "upper_step": 0.1, "lower_step": 0.1}
    for own, connected in (None, [1, 2, 4, 5]), (3, range(6)):
        method = F.rafbo(PROBLEM, participants=own, **options)
        protocol = F.protocol(method, np.zeros(2), np.zeros(2))
        server, draws = rounds.Server(protocol, tmp_path, participants=2), set()
        for _ in range(12):
            asked = tuple(server.requests(connected[::-1]))
            assert len(asked) == 2
            assert one_round(server, load, connected).counted == asked
            draws |= set(asked)
        assert draws == set(connected)
    for name, value in ("participants", 7), ("participants", 0.5), ("gone_after", 0):
        with pytest.raises(ValueError, match=name):
            rounds.Server(protocol, tmp_path, **{name: value})


def test_a_users_own_functions_and_listeners_are_used(tmp_path):
    ours = optimizer(CH.ef21(C.sign(), C.sign()), start=np.zeros(4))

    def answer(key, t, client, state, message, batch):
        sent, new = ours.answer(key, t, client, state, message, batch)
        return (None, state._replace(replica=new.replica)) if client else (sent, new)

    listening = ours._replace(answer=answer, listeners=lambda key: [1, 2])
    choosy = ours._replace(aggregate=lambda k, s, a: ours.aggregate(k, s, {0: a[0]}))
    for protocol, is_current in (listening, True), (choosy, False):
        server = rounds.Server(protocol, tmp_path)
        for _ in range(2):
            report, packets = exchanged(server, load, range(3))
            assert report.counted == (0,)
        assert packets[1][0].header["current"] == is_current


def guarded(x, y, batch):
    return PROBLEM.lower(x, y, batch) * jnp.where(x.min() < 0, jnp.nan, 1)


BOUNDED = {"problem": PROBLEM._replace(lower=guarded), "bounds": (0, 9)}
VIEWED = {
    "personal": lambda: A.personal(
        upper_step=0.3, channel=CH.diana(C.identity(), rate=1), **BOUNDED
    ),
    "ef_soba_plus": lambda: A.ef_soba_plus(steps=250, **BOUNDED),
}


@pytest.mark.parametrize(
    ("name", "count", "error"),
    [("personal", 60, 1e-5)],
)
def test_views_have_one_size_keep_the_bounds_and_converge(name, count, error, tmp_path):
    protocol, sizes = bilevel(VIEWED[name](), 100, views=True), set()
    server = rounds.Server(protocol, tmp_path, participants=2, max_norm=1e9)
    for _ in range(count):
        report = one_round(server, load, range(3))
        assert not report.absent
        sizes |= set(report.down.values())
    [sent] = sizes
    assert sent < server.model.x.nbytes
    best = TARGETS[:3, :100].mean(0).clip(0)
    assert np.linalg.norm(server.model.x - best) < error * np.linalg.norm(best)
    server.save()
    np.testing.assert_array_equal(
        rounds.solution(protocol, tmp_path)[0], server.model.x
    )
    with pytest.raises(ValueError, match="views=True"):
        rounds.Server(plain := bilevel(VIEWED[name](), 100), tmp_path)
    with pytest.raises(ValueError, match="views"):
        one_round(rounds.Server(protocol, tmp_path), load, [0], own={0: plain})


def test_views_refuse_what_they_cannot_serve():
    steps = {"upper_step": 0.1, "lower_step": 0.1}
    for method in (
        A.fg2u(PROBLEM, inner_steps=2, **steps),
        A.ef_soba_plus(PROBLEM, 9, local_steps=2),
        F.rafbo(PROBLEM, capacities=[1.0] * 3, **steps),
    ):
        with pytest.raises(ValueError, match="`views` serves"):
            bilevel(method, views=True)


def fit(x, y, site):
    return jnp.sum((site[0] @ x @ y - site[1]) ** 2)


HEADS = dbo.Problem(fit, lambda x, y, site: fit(x, y, site) + jnp.sum(y**2))
PERSONAL = {
    "personal": lambda: A.personal(HEADS, upper_step=1.0),
    "fg2u": lambda: A.fg2u(HEADS, upper_step=1.0, lower_step=0.01, inner_steps=2),
    "rabo": lambda step=0.02: F.rabo(
        HEADS,
        capacities=[1, 0.5],
        labels=("_ h", "h _"),
        rescale=False,
        upper_step=0.1,
        lower_step=step,
    ),
}


@pytest.mark.parametrize("name", ["personal", "rabo"])
def test_personal_heads_may_differ_in_size(name, tmp_path):
    normal, method = np.random.default_rng(0).standard_normal, PERSONAL[name]()
    sites, x = [(normal((12, 3)), normal((12, k))) for k in (2, 5)], normal((3, 2))
    ours, larger = (F.protocol(method, x, np.zeros((2, k)), clients=2) for k in (2, 5))
    server = rounds.Server(ours, tmp_path)
    report = one_round(server, lambda c, *_: sites[c], own={1: larger})
    assert report.counted == (0, 1)
    rounds.reply(larger, load, 1, tmp_path, server.receipts([1], solution=True)[1])
    assert rounds.solution(larger, tmp_path, 1)[1].shape == (2, 5)

    def exact(x, a, b):
        head = jnp.linalg.solve(x.T @ a.T @ a @ x + np.eye(2), x.T @ a.T @ b)
        return fit(x, head, (a, b)) / 2

    if name == "personal":
        wanted = jax.jit(jax.grad(lambda x: sum(exact(x, *site) for site in sites)))(x)
        error = np.linalg.norm(x - server.model.x - wanted)
        assert error < 0.02 * np.linalg.norm(wanted)
    if name == "rabo":
        other = F.protocol(PERSONAL[name](0.03), x, np.zeros((2, 5)))
        with pytest.raises(ValueError, match=r"0\.02 at the server; 0\.03"):
            _identity.check(_identity.of(ours), _identity.of(other))
        method = F.rabo(
            PROBLEM,
            capacities=[1, 0.5],
            rule=F.staggered(),
            upper_step=0.1,
            lower_step=0.1,
        )
        both = (F.protocol(method, np.ones(4), np.ones(k)) for k in (2, 9))
        _identity.check(*map(_identity.of, both))
