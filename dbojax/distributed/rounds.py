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
import numpy as np

from dbojax._helpers import _check, _trees, _warnings
from dbojax.base import Payload, RoundProtocol, State, Tree
from dbojax.checkpoint import listing, paths, restore, save
from dbojax.distributed import _client, _guards, _identity, _tagged
from dbojax.distributed._client import client_state, reply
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
    "solution",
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
        self._checked: dict[int, str] = {}  # the digest of each client's method

    @property
    def model(self) -> Tree:
        """The trained variables. Before the first round, reading them warns.

        With a penalty, ``model.y`` also trains on f, so read :func:`solution`.
        """
        if not self.round and not self._sent:
            message = f"{self.checkpoint} holds no round, so the model is untrained."
            _warnings.warn(message)
        return self.protocol.model(self._ledger.state)

    def requests(self, connected: Iterable[int]) -> dict[int, Packet]:
        """Begin the next round; return a request for each connected participant."""
        ledger, key = self._ledger, self._key()
        current = {c: bool(ledger.current[c]) for c in self._numbers(connected)}
        messages = self.protocol.send(key, ledger.state, current)
        self._tag = new_tag()
        header = {
            "tag": self._tag,
            "key": np.asarray(jax.random.key_data(key), "<u4").tobytes().hex(),
            "max_norm": float(self.max_norm or math.inf),
            "generator": str(jax.random.key_impl(key)),
        }
        requests = {}
        for client, message in messages.items():
            identity = _identity.of(self.protocol)
            if client in self._checked:
                identity = _identity.brief(self._checked[client])
            requests[client] = packed(self._header(client, identity | header), message)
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

    def receipts(
        self, connected: Iterable[int], *, solution: bool = False
    ) -> dict[int, Packet]:
        """Return packets for the clients whose last answer may not have counted.

        Pass them to :func:`reply` after a run, so that :func:`client_state` omits an
        answer that was late or rejected.

        Args:
            connected: the numbers of the clients that may get one.
            solution: send each of them the shared part of the solution, whole and
                without compression. It saves that for :func:`solution`.
        """
        connected = self._numbers(connected)
        header = _identity.of(self.protocol) | {"receipt": True, "solution": solution}
        if solution:
            shared = _client.ending_of(self.protocol).shared(self.model)
            header, data = packed(header, shared)
            return {c: Packet(self._header(c, header), data) for c in connected}
        counted = self._ledger.current & (self._ledger.tags == self._tag)
        return {c: Packet(self._header(c, header)) for c in connected if not counted[c]}

    def _numbers(self, connected: Iterable[int]) -> list[int]:
        given, n = list(connected), self.protocol.clients
        message = f"`connected` must hold numbers from 0 to {n - 1}, got {given}."
        _check.that(all(client in range(n) for client in given), message)
        return list(map(int, given))

    def _header(self, client: int, given: Mapping[str, Any]) -> dict[str, Any]:
        """Add which state a client continues from, and which it has to keep."""
        header = dict(given) | {
            "job": self._ledger.job,
            "round": self.round,
            "client": client,
            "current": bool(self._ledger.current[client]),
            "counted": int(self._ledger.tags[client]),
            "earlier": " ".join(str(tags[client]) for _, tags in self._saved),
            "restart": self._gives_up(client),
        }
        return {k: v for k, v in header.items() if v != _client.USUAL.get(k)}

    def _gives_up(self, client: int) -> bool:
        return self._misses[client] >= self.patience

    def _answer(
        self, client: int, packet: Packet | str | None, listens: bool
    ) -> Payload:
        """Return the payload of a reply, or raise a ValueError with the reason."""
        checked = self._checked.pop(client, None)  # after a failure, send the details
        packet, ledger = reply_to(self._tag, packet), self._ledger
        header = packet.header
        _identity.check(_identity.of(self.protocol), header)
        digest = str(header.get("digest"))[:16]
        is_known = _identity.has_details(header) or digest == checked
        _check.that(is_known, "the reply does not describe its method")
        self._checked[client] = digest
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


def solution(
    protocol: RoundProtocol, checkpoint: str | os.PathLike, client: int | None = None
) -> Tree:
    """Read the result of a run, at the server or at a client.

    Args:
        protocol: that of the run.
        checkpoint: the directory of the :class:`Server`, or that of :func:`reply`. If a
            client has taken part in several runs, pass its ``dbojax-client-*``.
        client: the number of the client, to which :meth:`Server.receipts` must have
            sent the solution; None at the server.

    Returns:
        ``(x, y)`` as ``method.solution`` has them, without a node axis. With a penalty,
        that y is ``model.z``. A personal y is the client's own from its last counted
        round, or the initial one if it had none, and None at the server. For
        ``dbo.optim.protocol``, the result is the parameters.

    Raises:
        ValueError: if the directory holds no solution.
    """
    _check.kind(protocol, RoundProtocol, "protocol", "dbo.federated.protocol(...)")
    if client is not None:
        return _client.kept_solution(protocol, paths.resolve(checkpoint), client)
    server = Server(protocol, checkpoint)
    message = f"{checkpoint} holds no saved round. At a site, pass its `client`."
    _check.that(server.round, message)
    return _client.ending_of(protocol).shared(server.model)


def _typed(key: jax.Array) -> jax.Array:
    _check.key(key)
    return key if _trees.is_key(key) else jax.random.wrap_key_data(key)
