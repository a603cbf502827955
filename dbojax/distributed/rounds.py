"""Run a ``RoundProtocol`` over any transport, with clients and a server that may die.

A request names the client's state that the server counted last. The client keeps that
state and the new one on its disk, and writes both before it answers. So an answer that
is lost, late or rejected leaves no trace, and both sides can be killed at any time.
"""

from __future__ import annotations

import collections
import functools
import math
import os
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from etils import epath

from dbojax._helpers import _check, _trees, _warnings
from dbojax.base import Payload, RoundProtocol, State, Tree
from dbojax.checkpoint import listing, paths, restore, save
from dbojax.distributed import _guards, _identity, _tagged
from dbojax.distributed._means import Objectives, clients
from dbojax.distributed._packets import (
    Load,
    Packet,
    Report,
    new_tag,
    packed,
    reply_to,
    unpacked,
)
from dbojax.distributed._tagged import INITIAL

__all__ = [
    "Load",
    "Objectives",
    "Packet",
    "Report",
    "Server",
    "client_state",
    "clients",
    "reply",
]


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
        max_norm: bound on the Euclidean norm of a decoded answer, and of the change of
            a client's personal variables or error feedback. Others are not counted.
        keep: number of checkpoints. The clients keep their states for each of them.
        patience: number of rounds for which a client that cannot find its state is
            absent. Then it continues from the last one that it has, if any.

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
        *,
        max_norm: float | None = None,
        keep: int = listing.KEPT,
        patience: int = 3,
    ):
        check_options(protocol, max_norm, keep, patience)
        self.max_norm, self.keep, self.patience = max_norm, keep, patience
        given, n = _typed(jax.random.key(0) if key is None else key), protocol.clients
        tags, current = np.full(n, INITIAL, np.int64), np.zeros(n, bool)
        start = _Ledger(protocol.init_server(), new_tag(), given, tags, current)
        self.protocol, self.checkpoint = protocol, paths.resolve(checkpoint)
        self._saved = _tagged.saves(self.checkpoint)
        self.round, self._ledger = restore(self.checkpoint, start)
        _check.that(
            key is None or self._ledger.key == given,
            f"{self.checkpoint} belongs to a run with another `key`. Use another "
            "directory to start from scratch.",
        )
        self._tag, self._sent = INITIAL, {}
        self._misses = collections.Counter[int]()  # rounds without the client's state

    @property
    def model(self) -> Tree:
        """The trained variables. Before the first round, reading them warns."""
        if not self.round and not self._sent:
            message = f"{self.checkpoint} holds no round, so the model is untrained."
            _warnings.warn(message)
        return self.protocol.model(self._ledger.state)

    def requests(self, connected: Iterable[int]) -> dict[int, Packet]:
        """Begin the next round; return a request for each connected participant."""
        ledger, key = self._ledger, self._key()
        current = {client: bool(ledger.current[client]) for client in connected}
        messages = self.protocol.send(key, ledger.state, current)
        self._tag = new_tag()
        header = {
            "tag": self._tag,
            "key": np.asarray(jax.random.key_data(key), "<u4").tobytes().hex(),
            "max_norm": float(self.max_norm or math.inf),
            "generator": str(jax.random.key_impl(key)),
        }
        requests = {c: packed(header | self._header(c), m) for c, m in messages.items()}
        self._sent = {client: len(packet.data) for client, packet in requests.items()}
        return requests

    def finish(self, replies: Mapping[int, Packet | str]) -> Report:
        """Aggregate the replies that fit, and end the round.

        If they would break the server's state, the largest ones are left out.

        Args:
            replies: for each client that has replied, its packet, or the error.

        Raises:
            FloatingPointError: if the state breaks even without any answer.
        """
        ledger, answers, absent = self._ledger, {}, {}
        listeners = (
            self.protocol.listeners(self._key()) if self.protocol.listeners else []
        )
        for client in self._sent:
            try:
                answers[client] = self._answer(
                    client, replies.get(client), client in listeners
                )
            except ValueError as error:
                absent[client] = str(error)
        listened = [client for client in listeners if answers.pop(client, 0) is None]
        state, current, rejected = self._aggregate(answers)
        counted = tuple(np.flatnonzero(current).tolist())
        current[listened] = bool(counted)  # else there is no new broadcast
        tags = np.where(current, self._tag, ledger.tags)
        if self.protocol.reset and any(map(self._gives_up, absent)):
            state, tags[:], current[:] = self.protocol.reset(state), INITIAL, False
            self._misses.clear()
        self._ledger = ledger._replace(state=state, tags=tags, current=current)
        up = {client: _trees.nbytes(answers[client]) for client in counted}
        report = Report(self.round, counted, absent | rejected, self._sent, up)
        self.round, self._sent = self.round + 1, {}
        return report

    def save(self) -> None:
        """Write the checkpoint. Call it before the requests of the next round leave."""
        save(self.checkpoint, self.round, self._ledger, keep=self.keep)
        self._saved = _tagged.saves(self.checkpoint)

    def receipts(self, connected: Iterable[int]) -> dict[int, Packet]:
        """Return packets for the clients whose last answer may not have counted.

        Pass them to :func:`reply` after a run, so that :func:`client_state` omits an
        answer that was late or rejected.
        """
        counted = self._ledger.current & (self._ledger.tags == self._tag)
        others = (client for client in connected if not counted[client])
        return {c: Packet(self._header(c) | {"receipt": True}) for c in others}

    def _header(self, client: int) -> dict[str, Any]:
        """Return which state a client continues from, and which it has to keep."""
        return _identity.of(self.protocol) | {
            "job": self._ledger.job,
            "round": self.round,
            "client": client,
            "current": bool(self._ledger.current[client]),
            "counted": int(self._ledger.tags[client]),
            "earlier": " ".join(str(tags[client]) for _, tags in self._saved),
            "restart": self._gives_up(client),
        }

    def _gives_up(self, client: int) -> bool:
        return self._misses[client] >= self.patience

    def _answer(
        self, client: int, packet: Packet | str | None, listens: bool
    ) -> Payload:
        """Return the payload of a reply, or raise a ValueError with the reason."""
        packet, ledger = reply_to(self._tag, packet), self._ledger
        header = packet.header
        _identity.check(_identity.of(self.protocol), header)
        if header.get("lost") and ledger.tags[client] != INITIAL:
            self._misses[client] += 1
            left = self.patience - self._misses[client]
            then = f"restarts after {left} more rounds" if left > 0 else "restarts"
            raise ValueError(f"it has lost its state or cannot reach it, and {then}")
        del self._misses[client]
        _check.that("fault" not in header, str(header.get("fault")))
        like = self.protocol.shapes(client, bool(ledger.current[client]))[1]
        return unpacked(packet, None if listens else like)

    def _aggregate(
        self, answers: Mapping[int, Payload]
    ) -> tuple[State, np.ndarray, dict[int, str]]:
        """Return the new state, who is counted, and why other answers are not."""
        protocol, key, before = self.protocol, self._key(), self._ledger.state

        @functools.cache
        def norms() -> np.ndarray:
            if protocol.norms is None:
                return np.zeros(protocol.clients)
            return np.asarray(protocol.norms(key, before, answers))

        rejected = {
            c: f"the answer's norm {norms()[c]:.3g} exceeds max_norm={self.max_norm:g}"
            for c in answers
            if self.max_norm is not None and norms()[c] > self.max_norm
        }
        while True:
            used = {c: answer for c, answer in answers.items() if c not in rejected}
            state, counted = protocol.aggregate(key, before, used)
            rejected |= {c: "the answer is not finite" for c in used if not counted[c]}
            if _guards.stays_usable(before, state):
                return state, np.array(counted), rejected
            if not np.any(counted):
                raise FloatingPointError(
                    f"Without any answer, round {self.round} makes the server's state "
                    f"{_guards.TOO_LARGE}. Check the server's step sizes."
                )
            largest = max(np.flatnonzero(counted).tolist(), key=lambda c: norms()[c])
            rejected[largest] = f"the answer would make the model {_guards.TOO_LARGE}"

    def _key(self) -> jax.Array:
        return jax.random.fold_in(jax.random.split(self._ledger.key)[0], self.round)


def check_options(
    protocol: RoundProtocol, max_norm: float | None, keep: int, patience: int
) -> None:
    """Check the arguments of :class:`Server`."""
    _check.kind(protocol, RoundProtocol, "protocol", "dbo.optim.protocol(...)")
    _check.count(keep, "keep", "checkpoints")
    _check.count(patience, "patience", "rounds")
    if max_norm is not None:
        _check.positive(max_norm, "max_norm")
        _check.that(protocol.norms, "`max_norm` needs a protocol with `norms`.")


def reply(
    protocol: RoundProtocol | Objectives,
    load: Load,
    client: int,
    directory: str | os.PathLike,
    request: Packet,
    checkpoint: str | os.PathLike | None = None,
) -> Packet:
    """Compute a client's reply, after saving its new state.

    Do not send the text of an error to the server, since it may quote the data.

    Args:
        protocol: the same as the server's; for ``dbo.minimize``, :class:`Objectives`.
        load: function ``(client, round, directory) -> batch``.
        client: number of this client, from 0.
        directory: passed to ``load``.
        request: from :meth:`Server.requests` or :meth:`Server.receipts`.
        checkpoint: directory in whose subdirectory ``dbojax-client-*`` the state is
            saved; by default ``directory``.

    Raises:
        ValueError: if the request is for another client or another method.
        OSError: if the disk fails. The client is then absent, and loses nothing.
    """
    header = request.header
    _check.that(
        header["client"] == client,
        f"This is client {client}, but the request is for client {header['client']}.",
    )
    if isinstance(protocol, Objectives):
        return protocol._reply(
            lambda: load(client, 0, os.path.expanduser(directory)), request
        )
    _identity.check(header, _identity.of(protocol))
    own = _identity.of(protocol) | {"tag": header.get("tag", INITIAL)}
    name = f"dbojax-client-{int(header['job']):016x}-{client}"
    place = paths.resolve(directory if checkpoint is None else checkpoint) / name
    earlier = [int(tag) for tag in header["earlier"].split()]
    before = _counted(place, protocol.init_client(), header, earlier)
    if before is None:
        return Packet(own | {"lost": True})
    after, packet = before, Packet(own)
    if not header.get("receipt"):
        t, current = int(header["round"]), bool(header["current"])
        message = unpacked(request, protocol.shapes(client, current)[0])
        words = jnp.asarray(np.frombuffer(bytes.fromhex(header["key"]), "<u4"))
        key = jax.random.wrap_key_data(words, impl=header["generator"])
        batch = load(client, t, os.path.expanduser(directory))
        answer, state = protocol.answer(key, t, client, before.state, message, batch)
        if fault := _guards.fault(protocol, before.state, state, header["max_norm"]):
            packet = Packet(own | {"fault": fault})
        else:
            after, packet = _tagged.Tagged(header["tag"], state), packed(own, answer)
    if jax.tree.leaves(before.state):
        _tagged.add(place, before, after, earlier)
    return packet


def _counted(
    place: epath.Path, initial: State, header: Mapping[str, Any], earlier: list[int]
) -> _tagged.Tagged | None:
    """Return the state from which a client continues; None if it has to wait."""
    start, tags = _tagged.Tagged(INITIAL, initial), [header["counted"]]
    if tags == [INITIAL] or not jax.tree.leaves(initial):
        return start
    if not header["restart"]:
        return _tagged.find(place, initial, tags)
    # First the states that are known to have been counted, latest first.
    pairs = [pair.tolist() for _, pair in _tagged.saves(place)]
    tags += earlier + [pair[side] for side in (0, 1) for pair in pairs]
    tags = [tag for tag in tags if tag != INITIAL]
    return _tagged.find(place, initial, tags) or start


def client_state(protocol: RoundProtocol, checkpoint: str | os.PathLike) -> State:
    """Return a client's last counted state, e.g. its personal ``(y, z)``.

    A client takes its last answer for counted until the server says otherwise, with the
    next request or with a receipt. ``flower.server_app`` sends the receipts.

    Args:
        protocol: that of the run.
        checkpoint: the client's directory ``dbojax-client-*``.
    """
    number, kept = restore(checkpoint, _tagged.template(protocol.init_client()))
    _check.that(number, f"{checkpoint} holds no state of a client.")
    before, after = kept.states
    return after if _guards.stays_usable(before, after) else before


def _typed(key: jax.Array) -> jax.Array:
    _check.key(key)
    return key if _trees.is_key(key) else jax.random.wrap_key_data(key)
