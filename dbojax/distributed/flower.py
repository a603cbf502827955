"""Run a method on Flower, with clients that hold their own data.

This module needs the extra ``flower``. Flower provides the connections, TLS and node
authentication; :mod:`dbojax.distributed.rounds` keeps both sides consistent.

Flower's processes may share a GPU, so JAX preallocates none of its memory in a process
that imports dbojax after Flower. ``XLA_PYTHON_CLIENT_PREALLOCATE`` overrides this.
"""

import contextlib
import copy
import gc
import logging
import math
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax

from dbojax._checkpoint import listing, lock, paths
from dbojax._helpers import _check
from dbojax._tracing import kept
from dbojax.base import RoundProtocol, Tree
from dbojax.distributed import _means
from dbojax.distributed._ray_tasks import spare_accelerators
from dbojax.distributed.rounds import (
    Load,
    Objectives,
    Packet,
    Report,
    Server,
    check_options,
    reply,
)

__all__ = ["client_app", "clients", "server_app"]

_LOG = logging.getLogger("flwr")  # `flwr run --stream` shows it
_POLL = 0.5  # seconds
_PATIENCE = 5  # rounds in a row without a usable answer
_NODE_CONFIG = """--node-config 'partition-id=0 directory="/data"'"""

if "flwr" in sys.modules:  # an app starts JAX before it calls `client_app`
    spare_accelerators()


def server_app(
    protocol: RoundProtocol,
    rounds: int,
    checkpoint: str | os.PathLike,
    *,
    key: jax.Array | None = None,
    timeout: float = 600.0,
    min_clients: int = 1,
    callback: Callable[[Tree, Report], None] | None = None,
    max_norm: float | None = None,
    keep: int = listing.KEPT,
    patience: int = 3,
    solution: bool = False,
    participants: int | None = None,
    gone_after: float | None = 10,
) -> Any:
    """Return a ``flwr.serverapp.ServerApp`` that runs a protocol.

    A round ends when all participants that are connected have replied, or after
    ``timeout``. A client counts as absent if it does not reply, raises an error, runs
    another method, or if its answer would break the model or its own state. After a
    timeout, no round waits for that client until it responds again.

    The run fails if its last round, or five rounds in a row, have no usable answer.
    With ``participants``, it first repeats that round with the other clients.

    Afterward, :func:`~dbojax.distributed.rounds.solution` reads the result. To repeat
    the run in the simulation, pass the clients that were counted as ``mask=`` to the
    method's step. The two differ once a client has left.

    Args:
        protocol: from ``dbo.federated.protocol`` or ``dbo.optim.protocol``.
        rounds: number of rounds, including those before a checkpoint.
        checkpoint: directory on the server, written after each round. A later run
            resumes from it.
        key: random key, as for ``dbo.run``; by default ``jax.random.key(0)``.
        timeout: seconds that the server waits for replies.
        min_clients: number of clients that must be connected before a round begins.
        callback: function ``(model, report)``, called after each round, before the
            checkpoint is written.
        max_norm: bound on the Euclidean norm of a decoded answer, and of the change of
            a client's personal variables or error feedback. Others are not counted.
        keep: number of checkpoints. The clients keep their states for each of them.
        patience: number of rounds for which a client that cannot find its state is
            absent. Then it continues from the last one that it has, if any.
        solution: at the end, send the solution to the connected clients. For one that
            was offline, start the finished run again.
        participants: number of clients that a round draws at random among the connected
            ones; by default all take part.
        gone_after: number of usual waits without an answer after which a client stops
            counting, as in :class:`~dbojax.distributed.rounds.Server`.
    """
    check_options(protocol, max_norm, keep, patience, participants, gone_after)
    _check.count(rounds, "rounds", "rounds")
    _check.count(min_clients, "min_clients", "clients")
    _check.positive(min_clients, "min_clients", protocol.clients)
    _check.positive(timeout, "timeout")
    if callback is not None:
        _check.function(callback, "callback", "model", "report")
    app = _flwr("serverapp").ServerApp()

    @app.main()
    def main(grid: Any, context: Any) -> None:
        del context
        directory = paths.resolve(checkpoint)
        directory.mkdir(parents=True, exist_ok=True)
        with lock.claimed(directory):
            server = Server(
                protocol,
                directory,
                key,
                max_norm=max_norm,
                keep=keep,
                patience=patience,
                participants=participants,
                gone_after=gone_after,
            )
            _LOG.info("%d of %d rounds are in %s", server.round, rounds, directory)
            serve(server, _Clients(grid, protocol.clients, timeout))

    def serve(server: Server, clients: _Clients) -> None:
        first, most = server.round, max(_PATIENCE, patience + 1)
        failures = 0  # such rounds are not saved, so that a new run repeats them
        failed: set[int] = set()  # in this round, if it was drawn again
        while server.round < rounds:
            connected = clients.wait_for(min_clients)
            replies = clients.ask(server.requests(sorted(set(connected) - failed)))
            before, report = copy.copy(server), server.finish(replies)
            _log(report, f" of {rounds}")
            if report.round == server.round:  # it is repeated with the server's start
                continue
            failed |= report.absent.keys()
            streak = 0 if report.counted else failures + bool(failed)
            is_fatal = streak and (streak == most or server.round == rounds)
            if is_fatal and participants and report.absent and set(connected) - failed:
                server = before  # a new run would repeat the draw, and fail again
                continue
            failures, failed = streak, set()
            if server.departed:
                _LOG.warning("Clients %s have left", list(server.departed))
            if offline := sorted(set(range(protocol.clients)) - set(connected)):
                _LOG.warning("Clients %s are absent: not connected", offline)
            if callback is not None:
                callback(server.model, report)
            if not failures:
                server.save()
            elif is_fatal:
                raise RuntimeError(
                    f"The last {failures} rounds had no usable answer. The reasons are "
                    "in the log; a new run repeats these rounds."
                )
        if solution:
            receipts = server.receipts(
                clients.wait_for(min_clients, is_last=True), solution=True
            )
            replies = clients.ask(receipts)
            for client in range(protocol.clients):
                packet = replies.get(client, "no reply")
                if isinstance(packet, str) or packet.header.get("lost"):
                    why = packet if isinstance(packet, str) else "it has lost its state"
                    _LOG.warning("Client %d may lack the solution: %.500r", client, why)
        elif first < rounds and jax.tree.leaves(protocol.init_client()):
            clients.ask(server.receipts(clients.wait_for(0, is_last=True)))

    return app


def clients(grid: Any, count: int, *, timeout: float = 600.0) -> Tree:
    """Return the SuperNodes, which ``dbo.minimize`` takes in place of the data.

    Call it in the main function of a ``ServerApp``. The SuperNodes run
    ``client_app(rounds.Objectives(problem, x0, y0), load)``.
    :func:`dbojax.distributed.rounds.clients` says what happens if one fails.

    Args:
        grid: the first argument of that main function.
        count: number of clients. They have equal weights.
        timeout: seconds for which a round waits for an absent client.
    """
    nodes = _Clients(grid, count, timeout)

    def exchange(requests: Mapping[int, Packet]) -> dict[int, Packet | str]:
        connected = nodes.wait_for(0)
        replies = nodes.ask({c: requests[c] for c in connected if c in requests})
        return {c: "not connected" for c in requests if c not in connected} | replies

    return _means.clients(count, exchange, timeout=timeout, callback=_log)


def client_app(protocol: RoundProtocol | Objectives, load: Load) -> Any:
    """Return a ``flwr.clientapp.ClientApp`` that answers the server.

    Start each SuperNode with ``--node-config 'partition-id=0 directory="/data"'``.
    ``partition-id`` is the number of the client, from 0. The client saves its state in
    a subdirectory of ``directory``, or of ``checkpoint`` if that key is given.

    Args:
        protocol: that of :func:`server_app`; for :func:`clients`, an instance of
            :class:`~dbojax.distributed.rounds.Objectives`.
        load: function ``(client, round, directory) -> batch``. It returns the client's
            row of the batch that the simulation gets. Of an error in it or in the
            objectives, the server learns only the type.
    """
    count = math.inf  # the server of `dbo.minimize` alone knows it
    if not isinstance(protocol, Objectives):
        _check.kind(protocol, RoundProtocol, "protocol", "dbo.optim.protocol(...)")
        count = protocol.clients
    _check.function(load, "load", "client", "round", "directory")
    app = _flwr("clientapp").ClientApp()

    def identity(config: Mapping[str, Any]) -> tuple[int, str]:
        client, directory = config.get("partition-id"), config.get("directory")
        if not (_is_client(client, count) and isinstance(directory, str)):
            raise ValueError(
                f"A SuperNode needs a `partition-id` in [0, {count}) and a "
                f"`directory`. Start it with `{_NODE_CONFIG}`."
            )
        return config["partition-id"], directory

    @app.query()
    def query(message: Any, context: Any) -> Any:
        client, _ = identity(context.node_config)
        return _message(Packet({"client": client}), reply_to=message)

    @app.train()
    def train(message: Any, context: Any) -> Any:
        config = context.node_config
        request, checkpoint = _packet(message), config.get("checkpoint")
        client, directory = identity(config)
        with kept.keeping(_traces(context, request)), _rare_collections():
            packet = _private_reply(
                protocol, load, client, directory, request, checkpoint
            )
        if packet.header.get("lost"):
            _LOG.warning(
                "The state of this client is missing, damaged or out of reach."
            )
        return _message(packet, reply_to=message)

    return app


@contextlib.contextmanager
def _rare_collections() -> Iterator[None]:
    """Spare a short process the garbage collector's passes over its modules."""
    before = gc.get_threshold()
    gc.set_threshold(before[0] and 100_000)
    try:
        yield
    finally:
        gc.set_threshold(*before)


def _traces(context: Any, request: Packet) -> Any:
    """Return the store of this run and job, in the memory of the SuperNode.

    Its context outlives a run, and the next one may have other code.
    """
    if not hasattr(context, "run_id"):  # a stand-in, e.g. of a user's test
        return None
    run = f"{context.run_id} {request.header.get('job')} {jax.__version__}".encode()
    if context.state.get("dbojax", {}).get("run") != run:
        context.state["dbojax"] = _flwr("app").ConfigRecord({"run": run})
    return context.state["dbojax"]


def _private_reply(
    protocol: RoundProtocol | Objectives, load: Load, *arguments: Any
) -> Packet:
    """Call `reply`, and keep the text of an error at the site once it has read data.

    Flower sends that text to the server, and it may quote cells.
    """
    has_data = False

    def noted(*arguments: Any) -> Tree:
        nonlocal has_data
        has_data = True
        return load(*arguments)

    try:
        return reply(protocol, noted, *arguments)
    except (Exception, SystemExit) as error:
        if not has_data:
            raise
        _LOG.exception("This client cannot answer.")
        kind = type(error).__name__
    # Outside the handler, so that no traceback has the error as its context.
    raise RuntimeError(f"{kind} in `load` or after it; the site's log has the details")


class _Clients:
    """The SuperNodes of a run, by the numbers of their clients."""

    def __init__(self, grid: Any, count: int, timeout: float):
        self.grid, self.count, self.timeout = grid, count, timeout
        self.nodes: dict[int, int] = {}  # client -> node
        # node -> when it is asked again, or earlier if this other node goes offline
        self.postponed: dict[int, tuple[float, int]] = {}
        self.queries: dict[str, int] = {}  # message -> the node that has yet to reply
        # A node handles one message at a time, so after a timeout it may stay busy.
        self.silent: dict[int, float] = {}  # node -> since when

    def wait_for(self, least: int, is_last: bool = False) -> list[int]:
        """Return the connected clients, once there are enough.

        Before the last message, also wait for those that were late just now.
        """
        self._refresh(grace=self.timeout if is_last else 0)
        if len(self.nodes) < least:
            _LOG.info("Waiting for %d clients; connected: %s", least, list(self.nodes))
        while len(self.nodes) < least:
            time.sleep(_POLL)
            self._refresh(grace=0)
        return sorted(self.nodes)

    def ask(self, requests: Mapping[int, Packet]) -> dict[int, Packet | str]:
        """Return the reply or the error of each client that replies in time."""
        by_node = {self.nodes[client]: packet for client, packet in requests.items()}
        replies = self._exchange(by_node, "train", {}, set(by_node))
        replies = {c: replies[n] for c, n in self.nodes.items() if n in replies}
        for client in requests:
            if not isinstance(replies.get(client), Packet):
                del self.nodes[client]  # it may be back with another number
        return replies

    def _refresh(self, grace: float) -> None:
        """Forget the nodes that are offline, and ask new ones for their numbers."""
        online, now = set(self.grid.get_node_ids()), time.monotonic()
        self.nodes = {c: node for c, node in self.nodes.items() if node in online}
        unknown = online - set(self.nodes.values())
        self.queries = {m: node for m, node in self.queries.items() if node in unknown}
        self.postponed = {
            node: (until, other)
            for node, (until, other) in self.postponed.items()
            if node in unknown and other in online and now < until
        }
        new = dict.fromkeys(sorted(unknown - self.postponed.keys()), Packet({}))
        self.postponed |= {node: (now + self.timeout, node) for node in new}
        asked = new.keys() | self.queries.values()
        awaited = {n for n in asked if now - self.silent.get(n, math.inf) < grace}
        replies = self._exchange(new, "query", self.queries, awaited)
        for node in sorted(awaited | replies.keys()):
            packet = replies.get(node, "no reply in time")
            client: Any = (
                packet if isinstance(packet, str) else packet.header.get("client")
            )
            if _is_client(client, self.count) and client not in self.nodes:
                self.nodes[client] = node
                del self.postponed[node]
                continue
            reason = "its number is taken" if _is_client(client, self.count) else client
            _LOG.warning("Node %d is left out: %.500r", node, reason)
            if _is_client(client, self.count):  # it may be the successor of that node
                self.postponed[node] = now + self.timeout, self.nodes[client]

    def _exchange(
        self,
        packets: Mapping[int, Packet],
        kind: str,
        waiting: dict[str, int],
        awaited: set[int],
    ) -> dict[int, Packet | str]:
        """Send a packet to each node, and collect replies until the awaited have come.

        The messages without a reply, also earlier ones, remain in ``waiting``.
        """
        replies, deadline = {}, time.monotonic() + self.timeout
        messages = [
            _message(packet, dst_node_id=node, message_type=kind, ttl=self.timeout)
            for node, packet in packets.items()
        ]
        ids = self.grid.push_messages(messages) if messages else ()
        waiting |= {m: node for m, node in zip(ids, packets, strict=False) if m}
        while waiting:
            time.sleep(0 if awaited.isdisjoint(waiting.values()) else _POLL)
            online = set(self.grid.get_node_ids())  # first, so that no reply is lost
            arrived = list(self.grid.pull_messages(list(waiting)))
            is_over = time.monotonic() >= deadline
            for message in arrived:
                node = waiting.pop(message.metadata.reply_to_message_id, None)
                if node is not None and not message.has_error():
                    replies[node] = _packet(message)
                    self.silent.pop(node, None)
                elif not (node is None or is_over or node in self.silent):
                    replies[node] = message.error.reason or ""
            # Flower sends no error for a node that has gone offline.
            gone = {m: node for m, node in waiting.items() if node not in online}
            for name, node in gone.items():
                del waiting[name]
                if node not in self.silent:
                    replies.setdefault(node, "not connected")
            if is_over or (awaited - replies.keys()).isdisjoint(waiting.values()):
                break
        self.silent = (
            dict.fromkeys(awaited - replies.keys(), time.monotonic()) | self.silent
        )
        return replies


def _is_client(value: Any, count: float) -> bool:
    return type(value) is int and 0 <= value < count


def _log(report: Report, of: str = "") -> None:
    _LOG.info(
        "Round %d%s: clients %s, %d bytes down, %d bytes up",
        report.round + 1,
        of,
        list(report.counted),
        sum(report.down.values()),
        sum(report.up.values()),
    )
    for client, reason in report.absent.items():
        _LOG.warning("Client %d is absent: %.500r", client, reason)


def _flwr(module: str) -> Any:
    return _check.require(f"flwr.{module}", "Running on Flower", "flower")


def _message(packet: Packet, **address: Any) -> Any:
    """Return a Flower message. It has one array, since each costs several requests."""
    flwr = _flwr("app")
    content = {"header": flwr.ConfigRecord(dict(packet.header))}
    if packet.data:
        array = flwr.Array("uint8", (len(packet.data),), "raw", packet.data)
        content["payload"] = flwr.ArrayRecord({"data": array})
    return flwr.Message(flwr.RecordDict(content), **address)


def _packet(message: Any) -> Packet:
    """Undo :func:`_message`; records that are missing count as empty."""
    header = message.content.config_records.get("header", {})
    array = message.content.array_records.get("payload", {}).get("data")
    return Packet(dict(header), b"" if array is None else array.data)
