"""What crosses the network: a header, and the bytes of arrays."""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from dbojax._helpers import _check, _trees
from dbojax.base import Payload, Tree
from dbojax.checkpoint import trees
from dbojax.checkpoint.manifest import as_bytes, checksum

Load = Callable[[int, int, str], Tree]  # (client, round, directory) -> its batch
FIRST_TAG = 2**62 + 1  # smaller tags are of dbojax 0.9 or earlier


class Packet(NamedTuple):
    """A request of the server, or a reply of a client."""

    header: Mapping[str, Any]  # numbers, booleans and strings
    data: bytes = b""  # the entries of the payload's arrays, one array after the other


class Report(NamedTuple):
    """The outcome of a round at the server."""

    round: int  # from 0
    counted: tuple[int, ...]  # clients whose answers were aggregated
    absent: dict[int, str]  # the reason for each other client that got a request
    down: dict[int, int]  # bytes of the payload to each client
    up: dict[int, int]  # bytes of the payload from each counted client


def new_tag() -> int:
    """Return a random name of a request, which is not 0."""
    return FIRST_TAG + secrets.randbits(61)


def reply_to(tag: int, packet: Packet | str | None) -> Packet:
    """Return the reply to a request, or raise a ValueError with the reason."""
    if not isinstance(packet, Packet):
        raise ValueError("no reply in time" if packet is None else packet)
    _check.that(packet.header.get("tag") == tag, "the reply is not for this round")
    return packet


def layout(tree: Tree) -> str:
    """Return a digest of the names, dtypes and shapes of a tree."""
    leaves = [(name, str(a.dtype), a.shape) for name, a in trees.named(tree)]
    return checksum(repr(leaves).encode())[:16]


def packed(header: dict[str, Any], payload: Payload) -> Packet:
    """Return the packet of a payload."""
    data = b"".join(as_bytes(np.asarray(a)).data for a in jax.tree.leaves(payload))
    return Packet(header | {"layout": layout(payload)}, data)


def unpacked(packet: Packet, like: Payload) -> Payload:
    """Return the payload of a packet. Shapes and dtypes come from ``like`` alone."""
    size = _trees.nbytes(like)
    _check.that(
        len(packet.data) == size and packet.header.get("layout") == layout(like),
        f"the payload has other shapes or dtypes than expected ({len(packet.data)} "
        f"bytes, expected {size}); the server and the client need the same method",
    )
    leaves, structure = jax.tree.flatten(like)
    arrays, offset = [], 0
    for leaf in leaves:
        flat = np.frombuffer(packet.data, leaf.dtype, math.prod(leaf.shape), offset)
        arrays.append(flat.reshape(leaf.shape))
        offset += flat.nbytes
    return structure.unflatten(arrays)
