"""Both sides of `dbo.minimize` on real clients, which keep no state."""

import functools
import time
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
import optax

from dbojax._checkpoint import trees
from dbojax._helpers import _check, _precision, _trees
from dbojax._solver._node import Node
from dbojax._solver._questions import QUESTIONS, Absent, Nodes, Question, Remote, flat
from dbojax._tracing import cache
from dbojax.base import Problem, Tree
from dbojax.distributed import _identity
from dbojax.distributed._packets import (
    Packet,
    Report,
    layout,
    new_tag,
    packed,
    reply_to,
    unpacked,
)

Exchange = Callable[[Mapping[int, Packet]], Mapping[int, Packet | str]]


class Objectives:
    """A client's side of ``dbo.minimize``; pass it in place of a protocol.

    The client's ``load`` is called with round 0, and must return all of its data.

    Args:
        problem: objectives of one client.
        x: upper variable without a node axis; it gives shapes and dtypes.
        y: the same for the lower variable.
    """

    def __init__(self, problem: Problem, x: Tree, y: Tree):
        _check.kind(problem, Problem, "problem", "dbo.Problem(upper=f, lower=g)")
        _check.minimization(problem, "`minimize`")
        node = Node(problem, _trees.floating(x, "x"), _trees.floating(y, "y"))
        self._identity = _identity_of(node)
        self._point = jax.eval_shape(lambda: list(map(_trees.ravel, node[1:])))

        def answer(name, *args):
            like = _shapes(node, name, args[1:])
            return optax.tree.cast_like(getattr(node, name)(*args), like)

        self._programs = {
            name: cache.jit(_precision.highest(functools.partial(answer, name)))
            for name in QUESTIONS
        }
        self._detachment = cache.jit(node.detachment)

    def _reply(self, load: Callable[[], Tree], request: Packet) -> Packet:
        header, (x, y) = request.header, self._point
        _identity.check(header, self._identity)
        like = [x, y] + [y] * header["vectors"], [x, y] * header["doubted"]
        message, start = unpacked(request, like)
        batch = _trees.arrays(load(), "batch", "")
        compute = functools.partial(self._programs[header["question"]], batch)
        answer = compute(*message)
        own = self._identity | {"tag": header["tag"], "client": header["client"]}
        if start and not _finite(answer):
            if not _finite(compute(*start, *map(np.ones_like, message[2:]))):
                fault = "its answer is not finite, even at x0 and y0; check its data"
                return Packet(own | {"fault": fault})
            own["confirmed"] = True
        if header["question"] == "values" and self._detachment(batch, *message[:2]) > 0:
            own["detached"] = True
        return packed(own, answer)


def clients(
    count: int,
    exchange: Exchange,
    *,
    timeout: float = 600.0,
    callback: Callable[[Report], None] | None = None,
) -> Remote:
    """Return real clients, which ``dbo.minimize`` takes in place of the data.

    Each mean needs all clients. One without a usable answer is asked again until
    ``timeout``, and then the status is ``"client absent"``. A NaN counts only if the
    client repeats it, and has a finite answer at the start: then the solver has tried
    too long a step. ``Solution.traffic`` omits repeated requests.

    Args:
        count: number of clients. They have equal weights.
        exchange: function from the request for each client to the reply of
            :func:`reply`, or an error message, for each that has replied.
        timeout: seconds for which a round is repeated.
        callback: called with the :class:`Report` of each exchange.

    Examples:
        >>> f = lambda x, y, target: (y - target) ** 2
        >>> problem = dbo.Problem(f, lambda x, y, _: (y - x) ** 2)
        >>> own, load = Objectives(problem, 0.0, 0.0), lambda client, *_: 2.0 * client
        >>> def exchange(requests):
        ...     reply = dbo.distributed.rounds.reply
        ...     return {c: reply(own, load, c, ".", r) for c, r in requests.items()}
        >>> round(float(dbo.minimize(problem, 0.0, 0.0, clients(2, exchange)).x), 3)
        1.0
    """
    _check.count(count, "count", "clients")
    _check.function(exchange, "exchange", "requests")
    _check.positive(timeout, "timeout")
    if callback is not None:
        _check.function(callback, "callback", "report")
    return Remote(lambda node: _Clients(node, count, exchange, timeout, callback))


class _Clients(Nodes):
    """Nodes whose answers arrive in packets."""

    keep_state = False

    def __init__(
        self, node: Node, count: int, exchange: Exchange, timeout: float, callback: Any
    ):
        super().__init__(node, (), count)
        self.exchange, self.timeout, self.callback = exchange, timeout, callback
        self.identity, self.round, self.shapes = _identity_of(node), 0, {}
        self.start = self.message(Question("values", flat(node.x), flat(node.y)))
        self.last_fault, self.has_detached = "", False

    def mean(self, name: str, message: list) -> Tree:
        """Return the mean answer, once every client has given a usable one."""
        if (name, len(message)) not in self.shapes:
            self.shapes[name, len(message)] = _shapes(self.node, name, message)
        answers, doubted, deadline = {}, set(), time.monotonic() + self.timeout
        while True:
            known = len(doubted)
            if not (absent := self._attempt(name, message, answers, doubted)):
                break
            if len(doubted) == known:  # else a client gets the chance to confirm a NaN
                if time.monotonic() > deadline:
                    raise Absent(_message(absent))
                time.sleep(min(5, self.timeout / 100))
        self.round += 1
        if found := [client for client in doubted if not _finite(answers[client])]:
            self.last_fault = f"the answer of client {min(found)} is not finite."
        rows = _trees.stack_present(
            answers, range(self.count), self.shapes[name, len(message)]
        )
        return _trees.node_mean(rows)

    def _attempt(self, name: str, message: list, answers: dict, doubted: set) -> dict:
        """Add to the answers and the doubted clients; return why others are absent."""
        tag, requests, absent, up = new_tag(), {}, {}, {}
        header = {"tag": tag, "question": name, "vectors": len(message) - 2}
        for c in sorted(range(self.count) - answers.keys()):
            own = self.identity | header | {"client": c, "doubted": c in doubted}
            requests[c] = packed(own, (message, self.start * (c in doubted)))
        replies = self.exchange(requests)
        for client in requests:
            try:
                packet = reply_to(tag, client, replies.get(client))
                _identity.check(self.identity, packet.header)
                fault = packet.header.get("fault")
                _check.that(fault is None, str(fault))
                answer = unpacked(packet, self.shapes[name, len(message)])
                if not (_finite(answer) or packet.header.get("confirmed")):
                    doubted.add(client)
                    raise ValueError("the answer is not finite")
                answers[client], up[client] = answer, len(packet.data)
                self.has_detached |= bool(packet.header.get("detached"))
            except ValueError as error:
                absent[client] = str(error)
        if self.callback:
            down = {client: len(packet.data) for client, packet in requests.items()}
            self.callback(Report(self.round, tuple(up), absent, down, up))
        return absent

    def fault(self, x: Any, y: Any) -> str:
        """Name a client of the last mean that was not finite, if there was one."""
        return self.last_fault

    def is_detached(self, x: Any, y: Any) -> bool:
        """Return whether a client has reported this with any of its values."""
        return self.has_detached

    def digest(self) -> str:
        """Return what the server knows of the objectives, which need data."""
        return f"{self.count} clients"


def _message(absent: Mapping[int, str]) -> str:
    reasons = (f"Client {c} is absent: {why!r:.500}." for c, why in absent.items())
    advice = "To continue, pass `resume=result` or the same `checkpoint`."
    return " ".join([*reasons, advice])


def _identity_of(node: Node) -> dict[str, Any]:
    leaves = trees.named({"x": node.x, "y": node.y})
    variables = ", ".join(f"{name} {a.dtype}{list(a.shape)}" for name, a in leaves)
    if len(variables) > 200:
        variables = f"{variables[:180]}... {layout(node[1:])}"
    return _identity.version() | {"method": "dbo.minimize", "variables": variables}


def _shapes(node: Node, name: str, message: Any) -> Tree:
    """Return the shapes of an answer, which do not depend on the objectives."""

    def stand_in(x, y, batch) -> Any:
        return sum(leaf.sum() for leaf in jax.tree.leaves((x, y)))

    answer = getattr(node._replace(problem=Problem(stand_in, stand_in)), name)
    return jax.eval_shape(answer, (), *message)


def _finite(answer: Tree) -> bool:
    return all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(answer))
