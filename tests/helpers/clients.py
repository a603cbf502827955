"""The driver of all tests of rounds: a server and its clients in one process."""

import json
from unittest import mock

from dbojax.distributed import _tagged, rounds


def replies_to(requests, protocol, load, home, own=None):
    """Return each client's reply; ``own`` has the protocols of those that differ."""
    return {
        client: rounds.reply(
            (own or {}).get(client, protocol), load, client, home, sent
        )
        for client, sent in requests.items()
    }


def exchanged(server, load, connected=None, *, home=None, late=(), own=None):
    """Run a round, in which the replies of the ``late`` clients do not arrive.

    By default all clients are connected, and save in the server's directory.

    Returns:
        The report, and the request and the reply of each client that was asked.
    """
    everybody = range(server.protocol.clients)
    requests = server.requests(everybody if connected is None else connected)
    replies = replies_to(
        requests, server.protocol, load, home or server.checkpoint, own
    )
    report = server.finish({c: replies[c] for c in replies if c not in late})
    return report, {c: [requests[c], replies[c]] for c in requests}


def one_round(*arguments, **options):
    """Return the report of `exchanged`."""
    return exchanged(*arguments, **options)[0]


def size(packets):
    """Return the bytes of packets whose headers travel as JSON."""
    return sum(len(json.dumps(p.header)) + len(p.data) for p in packets)


def in_memory():
    """Return a context in which clients use no disk, which takes most of their time."""
    kept = {}

    def add(place, before, after, needed):
        kept[place] = dict([before[:2], after[:2]])

    def find(place, like, tags):
        return _tagged.Tagged(tags[0], kept[place][tags[0]])

    return mock.patch.multiple(_tagged, add=add, find=find)
