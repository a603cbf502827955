"""The packets between a server and real clients, each with its own stored state."""

import json
import tempfile
from collections.abc import Iterator
from typing import Any
from unittest import mock

import jax

import dbojax as dbo
from dbojax.distributed import _tagged, rounds


def size(packets: list[rounds.Packet]) -> int:
    """Return the bytes of packets whose headers travel as JSON."""
    return sum(len(json.dumps(p.header)) + len(p.data) for p in packets)


def in_memory() -> Any:
    """Return a context in which clients use no disk, which takes most of their time."""
    kept = {}

    def add(place: Any, before: Any, after: Any, needed: Any) -> None:
        kept[place] = dict([before[:2], after[:2]])

    def find(place: Any, like: Any, tags: list[int]) -> _tagged.Tagged:
        return _tagged.Tagged(tags[0], kept[place][tags[0]])

    return mock.patch.multiple(_tagged, add=add, find=find)


def counted(method: dbo.Algorithm, start: tuple, batch: Any) -> int:
    """Return the bytes that the simulation counts for a step."""
    state = jax.eval_shape(method.init, *dbo.replicate(start, len(dbo.unload(batch))))
    return jax.eval_shape(method.step, jax.random.key(0), state, batch)[1].traffic.total


def packets(
    method: dbo.Algorithm, start: tuple, batch: Any, count: int
) -> Iterator[list[rounds.Packet]]:
    """Yield the packets of `count` rounds, and then those that send the solution."""
    data = dbo.unload(batch)
    protocol = dbo.federated.protocol(method, *start, clients=len(data))
    with tempfile.TemporaryDirectory() as home:
        server = rounds.Server(protocol, f"{home}/server")

        def replies(sent: dict[int, rounds.Packet]) -> dict[int, rounds.Packet]:
            return {
                c: rounds.reply(protocol, lambda c, *_: data[c], c, home, packet)
                for c, packet in sent.items()
            }

        for _ in range(count):
            received = replies(sent := server.requests(data))
            assert not server.finish(received).absent
            server.save()
            yield [*sent.values(), *received.values()]
        sent = server.receipts(data, solution=True)
        yield [*sent.values(), *replies(sent).values()]
