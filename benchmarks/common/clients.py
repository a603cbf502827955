"""The packets between a server and real clients, each with its own stored state."""

import tempfile
from collections.abc import Iterator
from typing import Any

import jax

import dbojax as dbo
from dbojax.distributed import rounds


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
