"""Run a ``RoundProtocol`` over any transport, with clients and a server that may die.

A request names the client's state that the server counted last. The client keeps that
state and the new one on its disk, and writes both before it answers. So an answer that
is lost, late or rejected leaves no trace, and both sides can be killed at any time.
"""

from __future__ import annotations

import math
import os
import secrets
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import _check, _trees
from dbojax.base import Payload, RoundProtocol, State, Tree
from dbojax.checkpoint import listing, paths, restore, save, trees
from dbojax.checkpoint.manifest import as_bytes, checksum

__all__ = ["Load", "Packet", "Report", "Server", "client_state", "reply"]

Load = Callable[[int, int, str], Tree]  # (client, round, directory) -> its batch
_INITIAL = 0  # the tag of `protocol.init_client()`


class Packet(NamedTuple):
    """A request of the server, or a reply of a client."""

    header: Mapping[str, Any]  # integers, booleans and strings
    data: bytes = b""  # the entries of the payload's arrays, one array after the other


class Report(NamedTuple):
    """The outcome of a round at the server."""

    round: int  # from 0
    counted: tuple[int, ...]  # clients whose answers were aggregated
    absent: dict[int, str]  # the reason for each other client that got a request
    down: dict[int, int]  # bytes of the payload to each client
    up: dict[int, int]  # bytes of the payload from each counted client


class _Ledger(NamedTuple):
    """The server's checkpoint after each round."""

    state: State
    job: int  # random; names the clients' directories
    key: jax.Array
    tags: np.ndarray  # (n,), of each client's state that was counted last
    current: np.ndarray  # (n,), whether that was in the previous round


class Server:
    """The server of a run. It resumes from its checkpoint directory.

    Round t has the key of step t in ``dbo.run`` with the same ``key``.

    Args:
        protocol: from ``dbo.federated.protocol`` or ``dbo.optim.protocol``.
        checkpoint: directory in which the state is saved after each round.
        key: random key of the run; by default the checkpoint's, or else
            ``jax.random.key(0)``.

    Examples:
        >>> import tempfile
        >>> tx = dbo.optim.cd_adam(0.5, dbo.compressors.sign(), nodes=1)
        >>> p = dbo.optim.protocol(tx, lambda w, b: jnp.sum((w - b) ** 2), jnp.zeros(2))
        >>> load = lambda client, t, directory: np.ones(2)
        >>> server = Server(p, checkpoint := tempfile.mkdtemp())
        >>> request = server.requests([0])[0]
        >>> server.finish({0: reply(p, load, 0, tempfile.mkdtemp(), request)}).counted
        (0,)
        >>> server.save()
        >>> Server(p, checkpoint).model.round(3).tolist()
        [0.5, 0.5]
    """

    def __init__(
        self,
        protocol: RoundProtocol,
        checkpoint: str | os.PathLike,
        key: jax.Array | None = None,
    ):
        _check.kind(protocol, RoundProtocol, "protocol", "dbo.optim.protocol(...)")
        given, n = _typed(jax.random.key(0) if key is None else key), protocol.clients
        tags, current = np.full(n, _INITIAL, np.int64), np.zeros(n, bool)
        start = _Ledger(protocol.init_server(), _new_tag(), given, tags, current)
        self.protocol, self.checkpoint = protocol, paths.resolve(checkpoint)
        self.round, self._ledger = restore(self.checkpoint, start)
        _check.that(
            key is None or self._ledger.key == given,
            f"{self.checkpoint} belongs to a run with another `key`. Use another "
            "directory to start from scratch.",
        )
        self._tag, self._sent = _INITIAL, {}

    @property
    def model(self) -> Tree:
        """The trained variables."""
        return self.protocol.model(self._ledger.state)

    def requests(self, connected: Iterable[int]) -> dict[int, Packet]:
        """Begin the next round; return a request for each connected participant."""
        ledger, key = self._ledger, self._key()
        current = {client: bool(ledger.current[client]) for client in connected}
        messages = self.protocol.send(key, ledger.state, current)
        self._tag = _new_tag()
        header = {
            "job": ledger.job,
            "round": self.round,
            "tag": self._tag,
            "key": np.asarray(jax.random.key_data(key), "<u4").tobytes().hex(),
            "generator": str(jax.random.key_impl(key)),
        }
        requests = {}
        for client, message in messages.items():
            own = {"counted": int(ledger.tags[client]), "current": current[client]}
            requests[client] = _packed(header | own | {"client": client}, message)
        self._sent = {client: len(packet.data) for client, packet in requests.items()}
        return requests

    def finish(self, replies: Mapping[int, Packet | str]) -> Report:
        """Aggregate the replies that fit, and end the round.

        Args:
            replies: for each client that has replied, its packet, or the error.
        """
        protocol, ledger = self.protocol, self._ledger
        answers, absent, lost = {}, {}, []
        for client in self._sent:
            packet = replies.get(client, "no reply in time")
            if isinstance(packet, str):
                absent[client] = packet
            elif packet.header.get("tag") != self._tag:
                absent[client] = "the reply is not for this round"
            elif packet.header.get("lost") and ledger.tags[client] != _INITIAL:
                absent[client] = "it has lost its state, and starts again"
                lost.append(client)
            else:
                like = protocol.shapes(client, bool(ledger.current[client]))[1]
                try:
                    answers[client] = _unpacked(packet, like)
                except ValueError as error:
                    absent[client] = str(error)
        state, current = protocol.aggregate(self._key(), ledger.state, answers)
        current = np.array(current)
        counted = tuple(np.flatnonzero(current).tolist())
        absent |= {c: "the answer is not finite" for c in answers if not current[c]}
        tags = np.where(current, self._tag, ledger.tags)
        tags[lost] = _INITIAL
        if lost and protocol.reset:
            state, tags[:], current[:] = protocol.reset(state), _INITIAL, False
        self._ledger = ledger._replace(state=state, tags=tags, current=current)
        up = {client: _trees.nbytes(answers[client]) for client in counted}
        report = Report(self.round, counted, absent, self._sent, up)
        self.round, self._sent = self.round + 1, {}
        return report

    def save(self) -> None:
        """Write the checkpoint. Call it before the requests of the next round leave."""
        save(self.checkpoint, self.round, self._ledger)

    def _key(self) -> jax.Array:
        return jax.random.fold_in(jax.random.split(self._ledger.key)[0], self.round)


class _Kept(NamedTuple):
    """A client's checkpoint before it answers: its state before and after the round."""

    tags: np.ndarray  # (2,)
    states: tuple[State, State]


def reply(
    protocol: RoundProtocol,
    load: Load,
    client: int,
    directory: str | os.PathLike,
    request: Packet,
    checkpoint: str | os.PathLike | None = None,
) -> Packet:
    """Compute a client's reply, after saving its new state.

    Args:
        protocol: the same as the server's.
        load: function ``(client, round, directory) -> batch``.
        client: number of this client, from 0.
        directory: passed to ``load``.
        request: from :meth:`Server.requests`.
        checkpoint: directory in whose subdirectory ``dbojax-client-*`` the state is
            saved; by default ``directory``.

    Raises:
        ValueError: if the request is for another client or another protocol.
    """
    header, t = request.header, int(request.header["round"])
    _check.that(
        header["client"] == client,
        f"This is client {client}, but the request is for client {header['client']}.",
    )
    message = _unpacked(request, protocol.shapes(client, bool(header["current"]))[0])
    name = f"dbojax-client-{int(header['job']):016x}-{client}"
    place = paths.resolve(directory if checkpoint is None else checkpoint) / name
    state = protocol.init_client()
    stateful = bool(jax.tree.leaves(state))
    if stateful and header["counted"] != _INITIAL:
        state = _counted(place, state, header["counted"])
        if state is None:
            return Packet({"tag": header["tag"], "lost": True})
    words = jnp.asarray(np.frombuffer(bytes.fromhex(header["key"]), "<u4"))
    key = jax.random.wrap_key_data(words, impl=header["generator"])
    batch = load(client, t, os.path.expanduser(directory))
    answer, new = protocol.answer(key, t, client, state, message, batch)
    if stateful:
        # Saves are numbered in turn, since a restarted server may repeat a round.
        number = 1 + max((entry.step for entry in listing.entries(place)), default=0)
        tags = np.array([header["counted"], header["tag"]], np.int64)
        save(place, number, _Kept(tags, (state, new)))
    return _packed({"tag": header["tag"]}, answer)


def client_state(protocol: RoundProtocol, checkpoint: str | os.PathLike) -> State:
    """Return a client's state after its last answer, e.g. its personal ``(y, z)``.

    Args:
        protocol: that of the run.
        checkpoint: the client's directory ``dbojax-client-*``.
    """
    number, kept = _restored(checkpoint, protocol.init_client())
    _check.that(number, f"{checkpoint} holds no state of a client.")
    return kept.states[1]


def _restored(place: str | os.PathLike, like: State) -> tuple[int, _Kept]:
    return restore(place, _Kept(np.full(2, _INITIAL, np.int64), (like, like)))


def _counted(place: os.PathLike, like: State, tag: int) -> State | None:
    """Return the state with this tag; None if it is missing or damaged."""
    try:
        _, kept = _restored(place, like)
    except ValueError:
        return None
    return dict(zip(kept.tags.tolist(), kept.states, strict=True)).get(tag)


def _new_tag() -> int:
    return 1 + secrets.randbits(62)


def _typed(key: jax.Array) -> jax.Array:
    _check.key(key)
    return key if _trees.is_key(key) else jax.random.wrap_key_data(key)


def _layout(tree: Tree) -> str:
    """Return a digest of the names, dtypes and shapes of a tree."""
    leaves = [(name, str(a.dtype), a.shape) for name, a in trees.named(tree)]
    return checksum(repr(leaves).encode())[:16]


def _packed(header: dict[str, Any], payload: Payload) -> Packet:
    data = b"".join(as_bytes(np.asarray(a)).data for a in jax.tree.leaves(payload))
    return Packet(header | {"layout": _layout(payload)}, data)


def _unpacked(packet: Packet, like: Payload) -> Payload:
    """Return the payload of a packet. Shapes and dtypes come from ``like`` alone."""
    size = _trees.nbytes(like)
    _check.that(
        len(packet.data) == size and packet.header.get("layout") == _layout(like),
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
