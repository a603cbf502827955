"""The exchange with a server over two links: on a mesh, one device, or many hosts."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _check, _joined, _trees, _vectors, nodes
from dbojax.base import Channel, Compressor, Payload, State, Traffic, Tree
from dbojax.channels._one_device import visit
from dbojax.compressors import direct
from dbojax.compressors.sparse import on_vectors


class Link(NamedTuple):
    """Compressor and state of one direction: to the server, or from it."""

    compressor: Compressor
    # Both ends keep a control variate m, and the sender compresses v - m. With d
    # entries, m += rate(d) * sent. None: no control variate.
    rate: Callable[[int], float] | None = None
    # Error feedback: the sender keeps the compression error, C(v) - v. With `rate`
    # as well, its state is the pair of m and this error.
    residual: bool = False
    # The receiver's estimate of v is m + gain * sent. None: the updated m.
    gain: float | None = None
    decay: float = 1.0  # factor of the residual in the next message


class ServerState(NamedTuple):
    """State of a channel with a server; () where a link has none."""

    workers: Tree  # (n, ...), control variate or residual of each worker
    server: Tree  # the server's copy of the mean of their control variates
    down: Tree  # control variate or residual of the server's messages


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


DENSE = Compressor(lambda key, v: v, lambda payload, like: payload, lambda d: 1.0)
_joined.marked(DENSE)


def _content(link: Link, v: Tree, memory: Tree) -> Tree:
    """Return what a sender compresses."""
    if not jax.tree.leaves(memory):
        return v
    if link.residual and link.rate:
        v, memory = optax.tree.sub(v, memory[0]), memory[1]
    return jax.tree.map(lambda a, m: a - link.decay * m, v, memory)


def _remembered(link: Link, content: Tree, sent: Tree, memory: Tree) -> Tree:
    """Return the new state of a sender."""
    control = _decode(link, sent, _control(link, memory))[1]
    if not link.residual:
        return control
    error = jax.tree.map(jnp.subtract, sent, content)
    return (control, error) if link.rate else error


def _control(link: Link, memory: Tree) -> Tree:
    """Return the part of a sender's state that its receiver holds as well."""
    if not link.rate:
        return ()
    return memory[0] if link.residual else memory


def _encode(link: Link, key: jax.Array, v: Tree, memory: Tree) -> tuple:
    """Return the message of one sender, its decoded value, and the new state."""
    content = _content(link, v, memory)
    like = _trees.wide_shapes(content)
    if vectors := on_vectors(link.compressor):  # the same in less memory on TPUs
        message = vectors.compress(key, _vectors.join(content))
        decoded = vectors.decompress(message, vectors.total_like(like))
        sent = vectors.as_tree(decoded, like)
    else:
        message = link.compressor.compress(key, content)
        sent = link.compressor.decompress(message, like)
    return message, sent, _remembered(link, content, sent, memory)


def _simulate(link: Link, key: jax.Array, v: Tree, memory: Tree) -> tuple:
    """Like :func:`_encode` on one device, where no message is needed."""
    content = _content(link, v, memory)
    sent = direct.roundtrip(link.compressor)(key, content, _trees.wide_shapes(content))
    return sent, _remembered(link, content, sent, memory)


def _message_bytes(link: Link, v: Tree, memory: Tree) -> int:
    """Return the size of one sender's message, given shapes."""
    content = jax.eval_shape(partial(_content, link), v, memory)
    return direct.message_bytes(link.compressor, content)


class _Uploads(NamedTuple):
    """The messages that the workers have sent."""

    mean: Tree  # the sum of the decoded messages, divided by n
    share: float | jax.Array  # of the workers whose messages count
    workers: Tree  # their new states
    size: int  # bytes of one message


def _upload(link, keys, v, memory, per_sender: bool, some: bool) -> _Uploads:
    """Send the workers' messages; with ``some``, only finite ones count."""
    message, sent, workers = nodes.vmap(partial(_encode, link))(keys, v, memory)
    if some:
        workers = _trees.where(nodes.vmap(_trees.finite)(sent), workers, memory)
    if jax.tree.leaves(workers):
        # Otherwise the compiler may keep what the workers sent until the end.
        message, workers = jax.lax.optimization_barrier((message, workers))
    mean, share = _average(link, message, nodes.one(sent), per_sender, some)
    return _Uploads(mean, share, workers, _trees.nbytes(nodes.one(message)))


def _simulate_upload(link, keys, v, memory, per_sender: bool, some: bool) -> _Uploads:
    """Like :func:`_upload` on one device."""
    vectors = on_vectors(link.compressor)
    is_finite = vectors.is_finite if vectors else _trees.finite

    def worker(key, v, before):
        sent, after = _simulate(link, key, v, before)
        present = is_finite(sent) if some else jnp.array(True)
        sent = jax.tree.map(lambda c: jnp.where(present, c, 0), sent)
        senders = jax.tree.map(lambda c: (c != 0).astype(c.dtype), sent)
        shares = sent, senders if per_sender else (), present.astype(float)
        return shares, jax.tree.map(partial(jnp.where, present), after, before)

    (mean, senders, share), workers = visit(worker, keys, v, memory)
    if per_sender:
        mean = _per_sender(mean, senders, len(keys))
    size = _message_bytes(link, *nodes.one((v, memory)))
    return _Uploads(mean, share if some else 1.0, workers, size)


def _per_sender(mean: Tree, senders: Tree, n: int) -> Tree:
    """Divide each entry by the fraction of the workers that have sent it."""
    return jax.tree.map(lambda c, s: c / jnp.maximum(s, 1 / n), mean, senders)


def _decode(
    link: Link, sent: Tree, memory: Tree, share: float | jax.Array = 1.0
) -> tuple[Tree, Tree]:
    """Return the receiver's estimate of v, and its new state.

    Args:
        link: the direction.
        sent: decoded message; at the server, the sum of all messages divided by n.
        memory: of the receiver.
        share: fraction of the workers that take part; their mean is ``sent / share``.
    """
    estimate = jax.tree.map(lambda c: c / share, sent)
    if link.rate is None:
        return estimate, ()
    rate = link.rate(_trees.size(sent))
    after = jax.tree.map(lambda m, c: (m + rate * c).astype(m.dtype), memory, sent)
    if link.gain is None:
        return after, after
    return jax.tree.map(lambda m, c: m + link.gain * c, memory, estimate), after


def _initial(link: Link, known: Tree) -> Tree:
    """Return the initial state of a sender."""
    control = _trees.wide(known) if link.rate else ()
    if not link.residual:
        return control
    error = nodes.zeros(_trees.wide(known))
    return (control, error) if link.rate else error


def _keys(key: jax.Array) -> jax.Array:
    """Return the keys of the uplink and of the downlink."""
    return jax.random.split(_trees.threefry(key))


def _ends(up: Link, down: Link, per_sender: bool) -> Ends:
    """Return the stages of :func:`over_server`, with a payload between them."""

    def init(zeros):
        def receiver(link):
            return _control(link, _initial(link, zeros))

        server = ServerState((), receiver(up), _initial(down, zeros))
        return _initial(up, zeros), server, receiver(down)

    def upload(key, worker, v, state):
        key = jax.random.fold_in(_keys(key)[0], worker)
        payload, _, state = _encode(up, key, v, state)
        return payload, state

    def read(row, like):
        payload, present = row
        sent = up.compressor.decompress(payload, like)
        return jax.tree.map(lambda c: jnp.where(present, c, jnp.nan), sent)

    def aggregate(payloads, present, like, state):
        rows, wide = (payloads, present), _trees.wide_shapes(like)
        counted = present & jax.lax.map(lambda r: _trees.finite(read(r, wide)), rows)
        masked = Link(Compressor(up.compressor.compress, read))
        mean, share = _average(masked, rows, wide, per_sender, some=True)
        estimate, server = _decode(up, mean, state.server, 1.0 if per_sender else share)
        estimate = optax.tree.cast_like(estimate, like)
        return estimate, counted, state._replace(server=server)

    def broadcast(key, v, state):
        payload, _, sender = _encode(down, _keys(key)[1], v, state.down)
        return payload, state._replace(down=sender)

    def download(payload, like, state):
        sent = down.compressor.decompress(payload, _trees.wide_shapes(like))
        mean, state = _decode(down, sent, state)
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
    for link in (up, down):
        _check.kind(link.compressor, Compressor, "compressor", "dbo.compressors.int8()")
    up, down = (
        link._replace(compressor=direct.for_joined(link.compressor))
        for link in (up, down)
    )

    def init(known):
        mean = nodes.mean(_trees.floating(known, "v"))
        server = _control(up, _initial(up, mean))
        return ServerState(_initial(up, known), server, _initial(down, mean))

    def exchange(key, v, state, mask=None, serve=lambda mean: mean):
        dtypes = map(jnp.result_type, jax.tree.leaves(v))
        if not all(jnp.issubdtype(dtype, jnp.inexact) for dtype in dtypes):
            _trees.floating(v, "v")  # raises; a mean of equal integers may round down
        key_up, key_down = _keys(key)
        n, v = nodes.count(v), nodes.without_absent(mask, v)

        # The workers send, and the server estimates the mean.
        on_one_device = nodes.mesh_of((v, state)) is None
        simulated = on_one_device and direct.is_direct(up.compressor)
        mean, share, workers, size = (_simulate_upload if simulated else _upload)(
            up, nodes.keys(key_up, v), v, state.workers, per_sender, mask is not None
        )
        estimate, server = _decode(up, mean, state.server, 1.0 if per_sender else share)

        # The server sends its estimate, and all workers decode the same message.
        estimate = serve(optax.tree.cast_like(estimate, v))
        if on_one_device and direct.is_direct(down.compressor):
            received, memory = _simulate(down, key_down, estimate, state.down)
            back = _message_bytes(down, estimate, state.down)
        else:
            answer, received, memory = _encode(down, key_down, estimate, state.down)
            back = _trees.nbytes(answer)
        result, _ = _decode(down, received, _control(down, state.down))

        if mask is not None:
            good = n * share > mask.least - 0.5  # enough messages are finite
            memory = jax.tree.map(partial(jnp.where, good), memory, state.down)
            result = jax.tree.map(lambda r: jnp.where(good, r, jnp.nan), result)
        rows = jax.tree.map(
            lambda r, a: jnp.broadcast_to(r, a.shape).astype(a.dtype), result, v
        )
        traffic = _traffic(down, size, back, n, mask)
        return rows, ServerState(workers, server, memory), traffic

    vars(exchange)["ends"] = _ends(up, down, per_sender)
    return _joined.marked(Channel(init, exchange, "server"))


def _traffic(down, up, back, n, mask):
    """Count the bytes of one message per participant, and of the server's answers."""
    senders = n if mask is None else mask.count
    # An uncompressed answer is sent to participants only. A compressed one may be a
    # difference, which all workers need.
    receivers = senders if down.compressor is DENSE else n
    return Traffic(up, senders * up + receivers * back, 2, back)


def _average(link, message, like, per_sender, some):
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

    mean, senders, share = nodes.mean(message, read, add)
    if per_sender:
        mean = _per_sender(mean, senders, nodes.count(message))
    if vectors:
        mean = vectors.as_tree(mean, like)
    return mean, share if some else 1.0
