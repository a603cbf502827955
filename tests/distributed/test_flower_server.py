"""The server's app on a stand-in for Flower with a virtual clock; no socket is opened.

As in Flower 1.47, a node handles one message at a time, a message past its TTL gets no
reply, and a killed node stays listed for 60 s. Nothing else tells of its death.
"""

import functools
import itertools
import math
from types import SimpleNamespace

import numpy as np
import pytest

import dbojax as dbo
from dbojax.distributed import flower, rounds
from tests.helpers.clients import in_memory

FLWR = SimpleNamespace(
    ServerApp=lambda: (
        app := SimpleNamespace(main=lambda: functools.partial(setattr, app, "start"))
    ),
    ConfigRecord=dict,
    ArrayRecord=dict,
    Array=lambda *given: SimpleNamespace(data=given[3]),
    RecordDict=lambda own: SimpleNamespace(config_records=own, array_records=own),
    Message=lambda content, **address: SimpleNamespace(content=content, **address),
)


@functools.cache
def protocol(start=0.0):
    tx = dbo.optim.cd_adam(0.1, dbo.compressors.sign(), nodes=10)
    return dbo.optim.protocol(tx, lambda w, b: ((w - b) ** 2).sum(), np.full(2, start))


def node(client, **changes):
    """Describe a SuperNode. A message takes 10 s, and the next training ``first``."""
    usual = {
        "since": 0,
        "dies": math.inf,
        "first": 10,
        "raises": math.inf,
        "start": 0.0,
    }
    return SimpleNamespace(client=client, free=0, **usual | changes)


class Grid:
    def __init__(self, home):
        self.home, self.now, self.nodes, self.sent = home, 0.0, [], []

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def run(self, count, **options):
        """Return the report of each round."""
        reports = []
        options["callback"] = lambda model, report: reports.append(report)
        flower.server_app(protocol(), count, self.home, **options).start(self, None)
        return reports

    def get_node_ids(self):
        return [
            i for i, n in enumerate(self.nodes) if n.since <= self.now < n.dies + 60
        ]

    def push_messages(self, messages):
        for message in messages:
            own, takes = self.nodes[message.dst_node_id], 10
            if message.message_type == "train":
                takes, own.first = own.first, 10
            own.free = max(own.free, self.now) + takes
            message.ready = own.free if own.free < own.dies else math.inf
            message.at, message.node = self.now, own
        self.sent += messages
        return [str(i) for i in range(len(self.sent))[-len(messages) :]]

    def pull_messages(self, names):
        return filter(None, (self.reply(name, self.sent[int(name)]) for name in names))

    def reply(self, name, message):
        own, why = message.node, None
        packet, ends = rounds.Packet({"client": own.client}), message.at + message.ttl
        if message.ready > min(ends, self.now):
            return None
        if message.message_type == "train" and self.now > own.raises:
            why = "OSError in `load`"
        elif message.message_type == "train":
            given = own.client, self.home, flower._packet(message)
            packet = rounds.reply(protocol(own.start), lambda *_: np.ones(2), *given)
        return flower._message(
            packet,
            has_error=lambda: bool(why),
            error=SimpleNamespace(reason=why),
            metadata=SimpleNamespace(reply_to_message_id=name),
        )

    def trainings(self, own=None):
        sent = (m for m in self.sent if m.message_type == "train")
        return [m for m in sent if own is None or m.node is own]


@pytest.fixture
def grid(tmp_path, monkeypatch):
    monkeypatch.setattr(flower, "_flwr", lambda module: FLWR)
    monkeypatch.setattr(flower, "time", grid := Grid(tmp_path))
    with in_memory():
        yield grid


def test_only_one_round_waits_for_a_hung_node(grid):
    grid.nodes = [node(0, first=math.inf), *map(node, range(1, 10))]
    grid.run(30, participants=3, timeout=100)
    assert len(grid.trainings(grid.nodes[0])) == 1
    assert grid.now <= 10 * (30 + 1) + 100


def test_a_late_node_takes_part_again_and_gets_its_receipt(grid):
    grid.nodes = [node(0, first=125), node(1)]
    counted = [report.counted for report in grid.run(7, timeout=100)]
    assert counted == [(1,)] * 5 + [(0, 1)] * 2
    grid.nodes[0].first = 125
    assert grid.run(8, timeout=100)[0].absent == {0: "no reply in time"}
    assert flower._packet(grid.trainings(grid.nodes[0])[-1]).header["receipt"]


@pytest.mark.parametrize(
    "victim", range(6, 10)
)  # a round may draw it before it is gone
def test_a_restarted_node_follows_its_dead_self_at_once(victim, grid):
    grid.nodes = [*map(node, range(10)), node(victim, since=16)]
    grid.nodes[victim].dies = 11
    grid.run(8, participants=2, min_clients=10)
    times = [message.at for message in grid.trainings()]
    assert max(b - a for a, b in itertools.pairwise(times)) <= 60 + 10


def test_a_second_node_does_not_take_the_number_of_a_failing_one(grid):
    grid.nodes = [node(1, since=16), node(1, raises=40), node(0)]
    grid.run(6)
    assert [len(grid.trainings(own)) for own in grid.nodes[:2]] == [0, 6 + 1]


def test_a_sampled_run_fails_only_if_all_clients_do(grid):
    grid.nodes = [node(client, raises=0 if client else math.inf) for client in range(4)]
    for count in range(1, 6):
        [report] = grid.run(count, participants=1)
        assert (report.round, report.counted) == (count - 1, (0,))
    grid.nodes[0].raises, grid.sent = 0, []
    with pytest.raises(RuntimeError, match="last 5 rounds had no usable answer"):
        grid.run(50, participants=1)
    assert len(grid.trainings()) == 4 + 4
    assert rounds.Server(protocol(), grid.home).round == 5


def test_another_start_loses_no_round(grid):
    grid.nodes = [node(0), node(1, start=1.0)]
    assert [report.counted for report in grid.run(2)] == [(0, 1)] * 2
