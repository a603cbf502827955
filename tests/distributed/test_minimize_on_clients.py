"""Whatever befalls the clients or the server, `minimize` ends at the same result."""

import collections
import itertools

import chex
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.distributed import rounds

DATA = np.array([[1.0, 2.0], [3.0, 2.5], [0.5, 4.0]])
START = {"decay": np.zeros(2)}, np.full(2, 4.0)
# From this start, Newton's first steps in y leave the domain of the logarithm.
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b / 2) ** 2),
    lambda x, y, b: b @ (jnp.exp(x["decay"]) * y - jnp.log(y)),
)
OWN = rounds.Objectives(PROBLEM, *START)
FAULTS = {
    "killed": "no reply in time",
    "NaN": "the answer is not finite",
    "NaN in its data": "not finite, even at x0 and y0",
    "longer": "truncated or extended",
    "old": "not for this round",
}


class Killed(BaseException):
    """The end of the server's process."""


class Network:
    """`faults(rounds so far)` maps clients, or "server", to their faults."""

    def __init__(self, faults=lambda number: {}):
        self.faults, self.reports = faults, []
        self.last = collections.defaultdict(lambda: rounds.Packet({}))

    def exchange(self, requests):
        faults = self.faults(sum(not report.absent for report in self.reports))
        replies = {c: self.reply(c, r, faults.get(c)) for c, r in requests.items()}
        if "server" in faults:
            raise Killed
        return {c: packet for c, packet in replies.items() if packet is not None}

    def reply(self, client, request, fault):
        batch = DATA[client] + (np.nan if fault == "NaN in its data" else 0)
        packet = rounds.reply(OWN, lambda *_: batch, client, ".", request)
        if fault is None:
            self.last[client] = packet
        nan = np.full(len(packet.data) // 8, np.nan).tobytes()
        return {
            "killed": None,
            "NaN": packet._replace(data=nan),
            "longer": packet._replace(data=packet.data + bytes(8)),
            "old": self.last[client],
        }.get(fault, packet)

    def minimize(self, timeout=600, **options):
        clients = rounds.clients(
            3, self.exchange, timeout=timeout, callback=self.reports.append
        )
        return dbo.minimize(PROBLEM, *START, clients, **options)


@pytest.fixture(autouse=True)
def _without_pauses(monkeypatch):
    monkeypatch.setattr("time.sleep", lambda seconds: None)


@pytest.fixture(scope="module")
def undisturbed():
    return Network().minimize()


def assert_same(result, expected):
    chex.assert_trees_all_equal((result.x, result.y), (expected.x, expected.y))
    for field in ("status", "message", "traffic", "check_traffic"):
        assert getattr(result, field) == getattr(expected, field)
    for name, column in expected.history.items():
        np.testing.assert_array_equal(result.history[name], column)


@pytest.mark.parametrize("hessian", [True, False])
def test_the_result_and_the_bytes_are_those_of_stacked_data(hessian):
    network = Network()
    result = network.minimize(hessian=hessian)
    stacked = dbo.minimize(PROBLEM, *START, DATA, hessian=hessian)
    assert result.success
    np.testing.assert_allclose(result.x["decay"], np.log(2 / DATA.mean(0)), atol=1e-3)
    chex.assert_trees_all_close(result.x, stacked.x, atol=1e-9)
    assert result.traffic == stacked.traffic
    first, sent = set(), 0
    for report in network.reports:
        sent += sum(report.up.values()) + sum(report.down.values()) * (
            report.round not in first
        )
        first.add(report.round)
    assert sent == result.traffic.total + result.check_traffic.total
    assert len(network.reports) > len(first)  # a NaN of a long step was confirmed


def test_passing_faults_change_nothing(undisturbed):
    rng = np.random.default_rng(0)
    network = Network(
        lambda _: {c: rng.choice(list(FAULTS)) for c in range(3) if rng.random() < 0.3}
    )
    assert_same(network.minimize(), undisturbed)
    reasons = str([report.absent for report in network.reports])
    assert all(reason in reasons for reason in FAULTS.values())
    assert any(len(report.absent) > 1 for report in network.reports)


def test_lasting_faults_end_with_a_status_and_resume(undisturbed):
    """Each pair of faults strikes in another round after the rejected steps of y."""
    with pytest.warns(UserWarning, match="budget"):
        result = Network().minimize(max_rounds=int(undisturbed.history["rounds"][0]))
    for pair in itertools.combinations_with_replacement(FAULTS, 2):
        faults, before = dict(zip((0, 2), pair, strict=True)), result.traffic.rounds
        network = Network(lambda t, faults=faults: faults if t else {})
        with pytest.warns(UserWarning, match="'client absent'"):
            result = network.minimize(timeout=1e-9, resume=result)
        assert (result.status, result.traffic.rounds) == ("client absent", before + 1)
        assert all(FAULTS[fault] in result.message for fault in pair)
        assert "Client 1" not in result.message
    assert_same(Network().minimize(resume=result), undisturbed)


def test_a_killed_server_resumes(undisturbed, tmp_path):
    """Also while a client fails, and after a client was absent from the check."""
    for count, fault in (
        (3, None),
        (undisturbed.history["rounds"][2], "NaN"),
        (9, "killed"),
    ):
        attempts = iter([{1: fault}, {1: fault, "server": "killed"}])
        network = Network(lambda t, n=count, a=attempts: next(a) if t >= n else {})
        with pytest.raises(Killed):
            network.minimize(checkpoint=tmp_path)
    stopped = Network().minimize(checkpoint=tmp_path, check_rounds=0)
    assert stopped.traffic == undisturbed.traffic
    with pytest.warns(UserWarning, match="Client 2 is absent"):
        Network(lambda _: {2: "killed"}).minimize(timeout=1e-9, resume=stopped)
    network = Network()
    assert_same(network.minimize(checkpoint=tmp_path), undisturbed)
    repeated = network.reports[-1].round + 1 - undisturbed.check_traffic.rounds
    assert repeated < undisturbed.traffic.rounds / 2


def test_other_variables_and_methods_are_refused():
    def exchange(requests):
        return {0: rounds.reply(own, lambda *_: DATA[0], 0, ".", requests[0])}

    tx = dbo.optim.cd_adam(0.1, dbo.compressors.sign(), nodes=1)
    for own, message in (  # noqa: B007
        (rounds.Objectives(PROBLEM, START[0], np.ones(3)), r"\['y'\] float64\[3\]"),
        (
            dbo.optim.protocol(tx, jnp.vdot, START[1]),
            "dbo.minimize and a round protocol",
        ),
    ):
        with pytest.raises(ValueError, match=message):
            dbo.minimize(PROBLEM, *START, rounds.clients(1, exchange))
    with pytest.raises(ValueError, match="needs nodes that keep their y"):
        Network().minimize(personal=True)
    with pytest.raises(ValueError, match="Real clients take no `method`"):
        Network().minimize(method=dbo.algorithms.ef_soba_plus, steps=5)
