"""The exchange with a server over two links: on a mesh, one device, or many hosts."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined, nodes
from dbojax._helpers import _check, _trees
from dbojax._helpers._staging import Stages, finish, staged
from dbojax.base import Channel, Compressor, Payload, State, Traffic, Tree
from dbojax.channels import _codec, _serving
from dbojax.channels._codec import DENSE, Link, ServerState
from dbojax.channels._one_device import visit
from dbojax.compressors import direct
from dbojax.compressors.sparse import on_vectors
from dbojax.nodes import axis
from dbojax.nodes._means import averaging
from dbojax.nodes._summaries import unless_equal

_FEW_NUMBERS = 8


class Ends(NamedTuple):
    """One exchange as functions of a worker and of the server, for separate hosts.

    ``channel.exchange.ends`` holds them if the channel can be split.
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


class _Uploads(NamedTuple):
    """The messages that the workers have sent."""

    mean: Tree  # the sum of the decoded messages, divided by n
    share: float | jax.Array  # of the workers whose messages count
    workers: Tree  # their new states
    size: int  # bytes of one message


def _upload(
    link, keys, v, memory, per_sender: bool, some: bool, gathers: bool
) -> Stages[_Uploads]:
    """Send the workers' messages; with ``some``, only finite ones count."""
    message, sent, workers = nodes.vmap(partial(_codec.encode, link))(keys, v, memory)
    if some:
        workers = _trees.where(nodes.vmap(_trees.finite)(sent), workers, memory)
    if jax.tree.leaves(workers):
        # Otherwise the compiler may keep what the workers sent until the end.
        message, workers = jax.lax.optimization_barrier((message, workers))
    like = nodes.one(sent)
    mean, share = yield from _average(link, message, like, per_sender, some, gathers)
    return _Uploads(mean, share, workers, _trees.nbytes(nodes.one(message)))


def _simulate_upload(link, keys, v, memory, per_sender: bool, some: bool) -> _Uploads:
    """Like :func:`_upload` on one device."""
    vectors = on_vectors(link.compressor)
    is_finite = vectors.is_finite if vectors else _trees.finite

    def worker(key, v, before):
        sent, after = _codec.simulate(link, key, v, before)
        present = is_finite(sent) if some else jnp.array(True)
        sent = jax.tree.map(lambda c: jnp.where(present, c, 0), sent)
        senders = jax.tree.map(lambda c: (c != 0).astype(c.dtype), sent)
        shares = sent, senders if per_sender else (), present.astype(float)
        return shares, jax.tree.map(partial(jnp.where, present), after, before)

    (mean, senders, share), workers = visit(worker, keys, v, memory)
    if per_sender:
        mean = _codec.per_sender(mean, senders, len(keys))
    size = _codec.message_bytes(link, *nodes.one((v, memory)))
    return _Uploads(mean, share if some else 1.0, workers, size)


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

    return Ends(init, upload, aggregate, broadcast, download, decode)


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
    return linked(up, down, per_sender)


def linked(
    up: Link,
    down: Link,
    per_sender: bool = False,
    *,
    chunks: bool = False,
    backward: bool = False,
) -> Channel:
    """Return :func:`over_server`, whose workers may share the server's state.

    Args:
        up: link from each worker to the server.
        down: link from the server to all workers.
        per_sender: as in :func:`over_server`.
        chunks: let ``init`` on a mesh give each worker a chunk of the server's state,
            if that saves bytes. ``exchange`` follows the form of its state. With rows,
            it calls ``serve(means, masks of the chunks)`` on stacked values.
        backward: the last worker serves the first chunk. Two small variables with
            opposite orders share their bytes.
    """
    for link in (up, down):
        _check.kind(link.compressor, Compressor, "compressor", "dbo.compressors.int8()")
    up, down = (
        link._replace(compressor=direct.for_joined(link.compressor))
        for link in (up, down)
    )

    is_dense = up.compressor is DENSE and down.compressor is DENSE

    def init(known):
        mean = unless_equal(nodes.mean, axis.first, _trees.floating(known, "v"))
        server = _codec.control(up, _codec.initial(up, mean))
        state = ServerState(
            _codec.initial(up, known), server, _codec.initial(down, mean)
        )
        # The specs of a user's `shard_map` say that all devices hold the same server.
        may_cut = chunks and _serving.is_possible(known) and not axis.is_mapped()
        if may_cut and _serving.pays(up, down, known):
            return _serving.with_rows(down, state, known)
        return state

    def in_chunks(v, state, serve) -> bool:
        if jax.tree.leaves(own := _serving.private(down, state)):
            return _serving.has_rows(own, v)
        if serve or is_dense or not _serving.is_possible(v):
            return False
        return _serving.pays(up, down, v, None if chunks else axis.devices(v))

    def whole(keys, v, state, mask, serve):
        # The workers send, and the server estimates the mean.
        on_one_device = nodes.mesh_of((v, state)) is None
        given = up, nodes.keys(keys[0], v), v, state.workers, per_sender, bool(mask)
        if on_one_device and direct.is_direct(up.compressor):
            mean, share, workers, size = _simulate_upload(*given)
        else:  # a few numbers ride along with the chunks of other variables
            few = chunks and _trees.size(nodes.one(v)) <= _FEW_NUMBERS
            mean, share, workers, size = yield from _upload(*given, few)
        divisor = 1.0 if per_sender else share
        estimate, server = _codec.decode(up, mean, state.server, divisor)

        # The server sends its estimate, and all workers decode the same message.
        estimate = optax.tree.cast_like(estimate, v)
        given = down, keys[1], serve(estimate) if serve else estimate, state.down
        if on_one_device and direct.is_direct(down.compressor):
            received, memory = _codec.simulate(*given)
            back = _codec.message_bytes(down, *given[2:])
        else:
            answer, received, memory = _codec.encode(*given)
            back = _trees.nbytes(answer)
        result, _ = _codec.decode(down, received, _codec.control(down, state.down))
        return result, ServerState(workers, server, memory), share, size, back

    @staged
    def exchange(key, v, state, mask=None, serve=None):
        dtypes = map(jnp.result_type, jax.tree.leaves(v))
        if not all(jnp.issubdtype(dtype, jnp.inexact) for dtype in dtypes):
            _trees.floating(v, "v")  # raises; a mean of equal integers may round down
        n, v = nodes.count(v), nodes.without_absent(mask, v)
        given = tuple(_keys(key)), v, state, mask, serve
        if in_chunks(v, state, serve):
            served = _serving.exchange(up, down, *given, per_sender, backward)
            result, new, share = yield from served
            size, back = (_bytes(link, nodes.one(v)) for link in (up, down))
        else:
            result, new, share, size, back = yield from whole(*given)
        if mask is not None:
            good = n * share > mask.least - 0.5  # enough messages are finite
            memory = jax.tree.map(partial(jnp.where, good), new.down, state.down)
            new = new._replace(down=memory)
            result = jax.tree.map(lambda r: jnp.where(good, r, jnp.nan), result)
        rows = jax.tree.map(
            lambda r, a: jnp.broadcast_to(r, a.shape).astype(a.dtype), result, v
        )
        return rows, new, _traffic(down, size, back, n, mask)

    vars(exchange)["ends"] = _ends(up, down, per_sender)
    vars(exchange)["links"] = None if per_sender else (up, down)  # for a spanning tree
    return _joined.marked(Channel(init, exchange, "server"))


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
        """Return ``total + change(decoded message)``."""
        if vectors:
            return vectors.add(message, total, change)
        decoded = link.compressor.decompress(message, like)
        return jax.tree.map(lambda t, c: t + change(c), total, decoded)

    def add(total, message, n):
        sent, senders, share = total
        present: Any = True
        if some:
            read = vectors.numbers if vectors else link.compressor.decompress
            numbers = read(message, jax.tree.map(jnp.zeros_like, sent))
            present = _trees.finite(numbers)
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
