"""What crosses the network: a header, and the bytes of arrays."""

import functools
import math
import secrets
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from dbojax._checkpoint import trees
from dbojax._checkpoint.manifest import as_bytes, checksum
from dbojax._helpers import _check, _trees
from dbojax.base import Payload, Tree

Load = Callable[[int, int, str], Tree]  # (client, round, directory) -> its batch
FIRST_TAG = 2**62 + 1  # smaller tags are of dbojax 0.9 or earlier
_ORDERED = FIRST_TAG + 2**61  # smaller tags are random, and of 0.10
LAST_TAG = _ORDERED + 2**60


class Packet(NamedTuple):
    """A request of the server, or a reply of a client.

    Carry the header as opaque text: its integers exceed 2⁵³, so a JSON parser with
    doubles, such as JavaScript's, would change them.
    """

    header: Mapping[str, Any]  # numbers, booleans and strings
    data: bytes = b""  # the entries of the payload's arrays, one array after the other


class Report(NamedTuple):
    """The outcome of a round at the server. Its bytes leave out the headers."""

    round: int  # from 0
    counted: tuple[int, ...]  # clients whose answers were aggregated
    absent: dict[int, str]  # the reason for each other client that got a request
    down: dict[int, int]  # bytes of the payload to each client
    up: dict[int, int]  # bytes of the payload from each counted client


def new_job() -> int:
    """Return a random name of a run."""
    return FIRST_TAG + secrets.randbits(61)


def new_tag(after: int = 0) -> int:
    """Return a name of a request. Later ones are larger, also after a restart."""
    return max(after, _ORDERED + time.time_ns() // 16) + 1 + secrets.randbits(16)


def reply_to(tag: int, client: int, packet: Packet | str | None) -> Packet:
    """Return the reply to a request, or raise a ValueError with the reason."""
    if not isinstance(packet, Packet):
        raise ValueError("no reply in time" if packet is None else packet)
    _check.that(packet.header.get("tag") == tag, "the reply is not for this round")
    sender = packet.header.get("client", client)  # another version is refused later
    _check.that(sender == client, f"the reply is that of client {sender!r:.20}")
    return packet


def layout(tree: Tree) -> str:
    """Return a digest of the names, dtypes and shapes of a tree."""
    leaves, structure = jax.tree.flatten(tree)
    return _layout(structure, tuple((a.dtype, a.shape) for a in leaves))


@functools.lru_cache(64)  # a server needs it twice for each client of a round
def _layout(structure: Any, kinds: tuple) -> str:
    named = trees.named(structure.unflatten(range(len(kinds))))
    leaves = [(name, str(kinds[i][0]), kinds[i][1]) for name, i in named]
    return checksum(repr(leaves).encode())[:16]


def packed(header: dict[str, Any], payload: Payload) -> Packet:
    """Return the packet of a payload."""
    return Packet(header | {"layout": layout(payload)}, to_bytes(payload))


def to_bytes(payload: Payload) -> bytes:
    """Return the entries of all arrays."""
    return b"".join(as_bytes(np.asarray(a)).data for a in jax.tree.leaves(payload))


def unpacked(packet: Packet, like: Payload) -> Payload:
    """Return the payload of a packet. Shapes and dtypes come from ``like`` alone."""
    size = _trees.nbytes(like)
    _check.that(
        packet.header.get("layout") == layout(like),
        f"the payload has other shapes or dtypes than expected ({len(packet.data)} "
        f"bytes, expected {size}); the server and the client need the same method",
    )
    _check.that(
        len(packet.data) == size,
        f"the packet has {len(packet.data)} bytes, expected {size}; the transport has "
        "truncated or extended it",
    )
    return from_bytes(packet.data, like)


def from_bytes(data: bytes, like: Payload) -> Payload:
    """Undo `to_bytes`."""
    leaves, structure = jax.tree.flatten(like)
    arrays, offset = [], 0
    for leaf in leaves:
        flat = np.frombuffer(data, leaf.dtype, math.prod(leaf.shape), offset)
        arrays.append(flat.reshape(leaf.shape))
        offset += flat.nbytes
    return structure.unflatten(arrays)
