"""The exchange with a server over two links: on a mesh, one device, or many hosts."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import _joined, nodes
from dbojax._helpers import _check, _printing, _trees
from dbojax._helpers._memory import settled
from dbojax._helpers._staging import Stages, finish, staged, stages
from dbojax._helpers._traits import declare
from dbojax.base import (
    Channel,
    Compressor,
    Payload,
    State,
    Traffic,
    Tree,
)
from dbojax.channels import _codec, _serving
from dbojax.channels._codec import DENSE, Link, Received, ServerState
from dbojax.channels._one_device import visit
from dbojax.compressors import direct
from dbojax.compressors._sharded import on_shards
from dbojax.compressors.sparse import on_vectors
from dbojax.nodes import _participants, axis
from dbojax.nodes._means import averaging
from dbojax.nodes._summaries import is_remote, unless_equal

_FEW_NUMBERS = 8


class Ends(NamedTuple):
    """One exchange as functions of a worker and of the server, for separate hosts.

    The traits of ``channel.exchange`` hold them if the channel can be split.
    """

    # Zeros like one worker's v -> states of a worker, the server and a receiver.
    init: Callable[[Tree], tuple[State, ServerState, State]]
    # (key, worker, v, state) -> (payload, state)
    upload: Callable[..., tuple[Payload, State]]
    # (stacked payloads, present, like, state) -> (their mean, counted, state)
    aggregate: Callable[..., tuple[Tree, jax.Array, ServerState]]
    # (key, the server's answer, state) -> (payload, state)
    broadcast: Callable[..., tuple[Payload, ServerState]]
    # (payload, like, state) -> (the mean as all workers decode it, state)
    download: Callable[..., tuple[Tree, State]]
    decode: Callable[[Payload, Tree], Tree]  # (a worker's payload, like) -> its content
    # `aggregate` for answers that are decoded already: (their sum, each entry's number
    # of senders, their number, that of all workers, state) -> (their mean, state)
    estimate: Callable[..., tuple[Tree, ServerState]]


class _Uploads(NamedTuple):
    """The messages that the workers have sent."""

    mean: Tree  # the sum of the decoded messages, divided by n
    share: float | jax.Array  # of the workers whose messages count
    workers: Tree  # their new states


def _upload(
    link, keys, v, state, present, per_sender: bool, gathers: bool
) -> Stages[_Uploads]:
    """Send the workers' messages; with ``present``, only finite ones count."""
    memory, some = state.workers, present is not None
    send = nodes.vmap(partial(_codec.upload, link, some))
    message, _, workers = send(keys, v, memory)
    if jax.tree.leaves(workers):
        # Otherwise the compiler may keep what the workers sent until the end.
        message, workers = jax.lax.optimization_barrier((message, workers))
    like = jax.eval_shape(partial(_codec.content, link), *nodes.one((v, memory)))
    like = _trees.wide_shapes(like)
    mean, share = yield from _average(link, message, like, per_sender, some, gathers)
    return _Uploads(mean, share, workers)


def _simulate_upload(link, keys, v, state, present, per_sender: bool) -> _Uploads:
    """Like :func:`_upload` on one device."""
    vectors, some = on_vectors(link.compressor), present is not None
    is_finite = vectors.is_finite if vectors else _trees.finite

    def worker(key, given, before):
        v, present = given
        sent, after = _codec.simulate(link, key, v, before, state.server)
        present = present & is_finite(sent) if some else jnp.array(True)
        sent = jax.tree.map(lambda c: jnp.where(present, c, 0), sent)
        senders = jax.tree.map(lambda c: (c != 0).astype(c.dtype), sent)
        shares = sent, senders if per_sender else (), present.astype(float)
        return shares, jax.tree.map(partial(jnp.where, present), after, before)

    (mean, senders, share), workers = visit(worker, keys, (v, present), state.workers)
    if per_sender:
        mean = _codec.per_sender(mean, senders, len(keys))
    return _Uploads(mean, share if some else 1.0, workers)


def _keys(key: jax.Array) -> jax.Array:
    """Return the keys of the uplink and of the downlink."""
    return jax.random.split(_trees.threefry(key))


def _ends(up: Link, down: Link, per_sender: bool) -> Ends:
    """Return the stages of :func:`over_server`, with a payload between them."""

    def init(zeros):
        def receiver(link):
            return _codec.control(link, _codec.initial(link, zeros))

        server = ServerState((), receiver(up), _codec.initial(down, zeros))
        return _codec.initial(up, zeros), server, receiver(down)

    def upload(key, worker, v, state):
        key = jax.random.fold_in(_keys(key)[0], worker)
        payload, _, state = _codec.encode(up, key, v, state)
        return payload, state

    def read(row, like):
        payload, present = row
        sent = up.compressor.decompress(payload, like)
        return jax.tree.map(lambda c: jnp.where(present, c, jnp.nan), sent)

    def aggregate(payloads, present, like, state):
        rows, wide = (payloads, present), _trees.wide_shapes(like)
        counted = present & jax.lax.map(lambda r: _trees.finite(read(r, wide)), rows)
        masked = Link(Compressor(up.compressor.compress, read))
        mean, share = finish(_average(masked, rows, wide, per_sender, some=True))
        estimate, server = _codec.decode(
            up, mean, state.server, 1.0 if per_sender else share
        )
        estimate = optax.tree.cast_like(estimate, like)
        return estimate, counted, state._replace(server=server)

    def broadcast(key, v, state):
        payload, _, sender = _codec.encode(down, _keys(key)[1], v, state.down)
        return payload, state._replace(down=sender)

    def download(payload, like, state):
        sent = down.compressor.decompress(payload, _trees.wide_shapes(like))
        mean, state = _codec.decode(down, sent, state)
        return optax.tree.cast_like(mean, like), state

    def decode(payload, like):
        return up.compressor.decompress(payload, _trees.wide_shapes(like))

    def estimate(total: Tree, senders: Tree, count: Any, n: Any, state: ServerState):
        mean, share = _trees.scaled(1 / n, total), count / n
        if per_sender:
            mean, share = _codec.per_sender(total, senders, 1), 1.0
        mean, server = _codec.decode(up, mean, state.server, share)
        return mean, state._replace(server=server)

    return Ends(init, upload, aggregate, broadcast, download, decode, estimate)


@_printing.as_call
def over_server(up: Link, down: Link, per_sender: bool = False) -> Channel:
    """Build a channel with a server.

    ``exchange`` takes a keyword ``mask``, a `Participation`. Absent workers keep their
    states. With ``Participation(None, count)``, workers whose message is not finite
    are absent. If all workers are absent, the result is NaN, and all states stay. With
    the keyword ``serve``, a function, the server answers with ``serve(mean)``.

    Args:
        up: link from each worker to the server.
        down: link from the server to all workers.
        per_sender: average each entry only over the workers that sent a nonzero value.
    """
    return Server.of(up, down, per_sender=per_sender).channel()


class Server(NamedTuple):
    """The two halves of :func:`over_server`, between which a server may compute."""

    up: Link
    down: Link
    per_sender: bool = False
    # Whether `init` on a mesh gives each worker a chunk of the server's state, if that
    # saves bytes. The halves follow the form of their state.
    chunks: bool | Literal["between processes"] = False
    # The last worker serves the first chunk. Two small variables with opposite orders
    # share their bytes.
    backward: bool = False
    # A mesh gathers the messages along with the chunks of other variables, which saves
    # a collective. With `chunks`, it does so for a few numbers anyway.
    rides: bool = False

    @staticmethod
    def of(*links: Link, **options: Any) -> Server:
        """Return the server of two links, whose compressors may be a user's."""
        for link in links:
            example = "dbo.compressors.int8()"
            _check.kind(link.compressor, Compressor, "compressor", example)

        def prepared(link: Link) -> Link:
            own = link.compressor
            own = direct.in_feedback(own) if link.residual else own
            return link._replace(compressor=direct.for_joined(own))

        up, down = map(prepared, links)
        return Server(up, down, **options)

    def init(self, known: Tree) -> ServerState:
        """Return the initial state, given stacked values that both ends know."""
        up, down = self[:2]
        mean = unless_equal(nodes.mean, axis.first, _trees.floating(known, "v"))
        server = _codec.control(up, _codec.initial(up, mean))
        state = ServerState(
            _codec.initial(up, known), server, _codec.initial(down, mean)
        )
        wanted = is_remote(known) if self.chunks == "between processes" else self.chunks
        # The specs of a user's `shard_map` say that all devices hold the same server.
        may_cut = wanted and _serving.is_possible(known) and not axis.is_mapped()
        if may_cut and _serving.pays(up, down, known):
            return _serving.with_rows(down, state, known)
        return state

    def _in_chunks(self, v: Tree, state: ServerState, whole: bool) -> bool:
        up, down = self[:2]
        if jax.tree.leaves(own := _serving.private(down, state)):
            return _serving.has_rows(own, v)
        is_dense = up.compressor is DENSE and down.compressor is DENSE
        if whole or is_dense or not _serving.is_possible(v):
            return False
        return _serving.pays(up, down, v, None if self.chunks else axis.devices(v))

    @staged
    def uplink(
        self,
        key: jax.Array,
        v: Tree,
        state: ServerState,
        present: jax.Array | None,
        whole: bool = False,
        rows: jax.Array | None = None,
    ) -> Stages[Received]:
        """Send the workers' values, and estimate their mean.

        With the stacked flags ``present``, only the finite messages of these workers
        count. With ``whole``, a server without a state is not cut into chunks.
        The server's control variate may be joined while v and those of the workers are
        trees. On one device, each worker then joins only what it compresses, and only
        the workers with the numbers ``rows`` compute.
        """
        up, down, per_sender, *_ = self
        key, form = _keys(key)[0], _joined.like(state.server, v)
        in_chunks = self._in_chunks(form, state, whole)
        alone = nodes.mesh_of((v, state)) is None and direct.is_direct(up.compressor)
        if in_chunks or not alone:
            if _joined.is_joined(form) and not _joined.is_joined(v):
                state = state._replace(workers=_joined.like(form, state.workers))
            v = _codec.absent_as_nan(present, form)
        if in_chunks:
            how = {
                "some": present is not None,
                "per_sender": per_sender,
                "backward": self.backward,
            }
            return (yield from _serving.uplink(up, down, key, v, state, **how))
        up = up._replace(compressor=on_shards(up.compressor, v))
        stacked = nodes.keys(key, v), v, state.workers, present
        keys, values, workers, present = _participants.taken(rows, stacked)
        taken = state._replace(workers=workers)
        if alone:
            mean, share, workers = _simulate_upload(
                up, keys, values, taken, present, per_sender
            )
        else:  # a few numbers ride along with the chunks of other variables
            few = bool(self.chunks) and _trees.size(nodes.one(v)) <= _FEW_NUMBERS
            mean, share, workers = yield from _upload(
                up, keys, values, taken, present, per_sender, few or self.rides
            )
        if rows is not None:
            part = len(rows) / nodes.count(v)
            share = part * share
            if not per_sender:  # which has divided by the senders
                mean = _trees.scaled(part, mean)
            workers = _participants.written(rows, state.workers, workers)
        divisor = 1.0 if per_sender else share
        mean, server = settled(mean, (mean, state.server))
        estimate, server = _codec.decode(up, mean, server, divisor)
        estimate, server = settled(mean, (estimate, server), fusible=True)
        state = ServerState(workers, server, state.down)
        return Received(optax.tree.cast_like(estimate, form), state, share)

    @staged
    def downlink(
        self, key: jax.Array, v: Tree, arrived: Received, least: float | None
    ) -> Stages[tuple[Tree, ServerState]]:
        """Send the server's answer v; return it as all workers decode it.

        It is NaN unless more than the fraction ``least`` of the messages counted.
        """
        (up, down), key, (_, state, share, own) = self[:2], _keys(key)[1], arrived
        if own is not None:
            served = _serving.downlink(up, down, key, v, arrived, self.backward)
            result, memory, share = yield from served
        else:  # each device computes the server's message, so none is sent
            down = down._replace(
                compressor=on_shards(down.compressor, _trees.as_row(v))
            )
            v, before = settled(v, (v, state.down), fusible=True)
            state = state._replace(down=before)
            if direct.is_direct(down.compressor):
                sent, memory = _codec.simulate(down, key, v, state.down)
            else:
                _, sent, memory = _codec.encode(down, key, v, state.down)
            result, _ = _codec.decode(down, sent, _codec.control(down, state.down))
        if least is not None:
            memory = optax.tree.where(share > least, memory, state.down)
            result = jax.tree.map(
                lambda r: jnp.where(share > least, r, jnp.nan), result
            )
        return result, state._replace(down=memory)

    def channel(self) -> Channel:
        """Return the channel whose server answers with the mean."""
        up, down, per_sender, *_ = self

        @staged
        def exchange(key, v, state, mask=None, serve=None):
            dtypes = map(jnp.result_type, jax.tree.leaves(v))
            if not all(jnp.issubdtype(dtype, jnp.inexact) for dtype in dtypes):
                _trees.floating(v, "v")  # raises; a mean of integers may round down
            v, present, least = nodes.without_absent(mask, v), None, None
            if mask is not None:
                present = nodes.own(np.ones(nodes.count(v), bool), v)
                least = (mask.least - 0.5) / nodes.count(v)
            whole, drawn = bool(serve), _participants.rows_of(mask)
            arrived = yield from stages(
                self.uplink, key, v, state, present, whole, drawn
            )
            answer, like = arrived.estimate, nodes.one(v)
            if serve and arrived.own is None:
                like = answer = serve(answer)
            elif serve:
                answer = serve(answer, arrived.own)
            result, state = yield from stages(
                self.downlink, key, answer, arrived, least
            )
            rows = jax.tree.map(
                lambda r, a: jnp.broadcast_to(r, a.shape).astype(a.dtype), result, v
            )
            sent, back = _bytes(up, nodes.one(v)), _bytes(down, like)
            return rows, state, _traffic(down, sent, back, nodes.count(v), mask)

        links = None if per_sender else (up, down)
        declare(exchange, ends=_ends(up, down, per_sender), links=links, codecs=links)
        return _joined.marked(Channel(partial(Server.init, self), exchange, "server"))


def _bytes(link: Link, like: Tree) -> int:
    """Return the size of a whole message for one worker's value."""
    memory = jax.eval_shape(partial(_codec.initial, link), like)
    return _codec.message_bytes(link, like, memory)


def _traffic(down, up, back, n, mask):
    """Count the bytes of one message per participant, and of the server's answers."""
    senders = n if mask is None else mask.count
    # An uncompressed answer is sent to participants only. A compressed one may be a
    # difference, which all workers need.
    receivers = senders if down.compressor is DENSE else n
    return Traffic(up, senders * up + receivers * back, 2, back)


def _average(link, message, like, per_sender, some, gathers=False):
    """Return the sum of the messages divided by n, and the fraction of finite ones.

    With ``some``, workers may be absent: messages that are not finite count as zero.
    """
    vectors, mesh = on_vectors(link.compressor), nodes.mesh_of(message)
    if mesh is not None and len(mesh.axis_names) > 1:
        vectors = None  # the second axis may shard leaves, which must not be joined
    whole = vectors.total_like(like) if vectors else like

    def plus(message, total, change):
        """Return ``total + change(values)``; only `OnVectors` decode them here."""
        if vectors:
            return vectors.add(message, total, change)
        return jax.tree.map(lambda t, c: t + change(c), total, message)

    def add(total, message, n):
        sent, senders, share = total
        present: Any = True
        payload = message
        if not vectors:
            message = link.compressor.decompress(payload, like)
        if some:
            zeros = jax.tree.map(jnp.zeros_like, sent)
            numbers = vectors.numbers(payload, zeros) if vectors else message
            present = _codec.counts(link, payload, numbers)
            share += present / n

        def part(c):
            return jnp.where(present, _trees.widened(c), 0) / n

        def is_sent(c):
            return part((c != 0).astype(c.dtype))

        if per_sender:
            senders = plus(message, senders, is_sent)
        return plus(message, sent, part), senders, share

    def read(message):
        zeros = jax.tree.map(lambda a: jnp.zeros(a.shape, a.dtype), whole)
        share = jnp.zeros(()) if some else ()
        return add((zeros, zeros if per_sender else (), share), message, 1)

    mean, senders, share = yield from averaging(message, read, add, gathers)
    if per_sender:
        mean = _codec.per_sender(mean, senders, nodes.count(message))
    if vectors:
        mean = vectors.as_tree(mean, like)
    return mean, share if some else 1.0
