"""Channels with a server: workers send messages, and get their mean back."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import _check, _trees, _vectors, nodes
from dbojax.base import Channel, Compressor, Payload, State, Traffic, Tree
from dbojax.channels._one_device import visit
from dbojax.channels.chunks import exchange_dense_chunks, exchange_in_chunks
from dbojax.compressors import direct
from dbojax.compressors.sparse import on_vectors

__all__ = [
    "ErrorFeedback",
    "Link",
    "ServerState",
    "SmoothedState",
    "diana",
    "ef14",
    "ef21",
    "over_server",
    "server",
    "smoothed",
]


class Link(NamedTuple):
    """Compressor and state of one direction: to the server, or from it."""

    compressor: Compressor
    # Both ends keep a control variate m, and the sender compresses v - m. With d
    # entries, m += rate(d) * sent. None: no control variate.
    rate: Callable[[int], float] | None = None
    # Error feedback: the sender keeps the compression error, C(v) - v.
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
    # (key, stacked payloads, present, like, state) -> (payload, counted, state)
    aggregate: Callable[..., tuple[Payload, jax.Array, ServerState]]
    # (payload, like, state) -> (the mean as all workers decode it, state)
    download: Callable[..., tuple[Tree, State]]
    decode: Callable[[Payload, Tree], Tree]  # (a worker's payload, like) -> its content


class Compressing(Channel):
    """A channel whose workers compress, and forget what they did not send."""


class ErrorFeedback(Channel):
    """A channel whose workers remember what they did not send."""


_DENSE = Compressor(lambda key, v: v, lambda payload, like: payload, lambda d: 1.0)


def _content(link: Link, v: Tree, memory: Tree) -> Tree:
    """Return what a sender compresses."""
    if not jax.tree.leaves(memory):
        return v
    return jax.tree.map(lambda a, m: a - link.decay * m, v, memory)


def _remembered(link: Link, content: Tree, sent: Tree, memory: Tree) -> Tree:
    """Return the new state of a sender."""
    if link.residual:
        return jax.tree.map(jnp.subtract, sent, content)
    return _decode(link, sent, memory)[1]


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
    after = jax.tree.map(lambda m, c: m + rate * c, memory, sent)
    if link.gain is None:
        return after, after
    return jax.tree.map(lambda m, c: m + link.gain * c, memory, estimate), after


def _initial(link: Link, known: Tree) -> Tree:
    """Return the initial state of a sender."""
    if link.residual:
        return nodes.zeros(_trees.wide(known))
    return _trees.wide(known) if link.rate else ()


def _keys(key: jax.Array) -> jax.Array:
    """Return the keys of the uplink and of the downlink."""
    return jax.random.split(_trees.threefry(key))


def _ends(up: Link, down: Link, per_sender: bool) -> Ends:
    """Return the stages of :func:`over_server`, with a payload between them."""

    def init(zeros):
        def receiver(link):
            return _initial(link, zeros) if link.rate else ()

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

    def aggregate(key, payloads, present, like, state):
        rows, wide = (payloads, present), _trees.wide_shapes(like)
        counted = present & jax.lax.map(lambda r: _trees.finite(read(r, wide)), rows)
        masked = Link(Compressor(up.compressor.compress, read))
        mean, share = _average(masked, rows, wide, per_sender, some=True)
        estimate, server = _decode(up, mean, state.server, 1.0 if per_sender else share)
        estimate = optax.tree.cast_like(estimate, like)
        payload, _, sender = _encode(down, _keys(key)[1], estimate, state.down)
        return payload, counted, ServerState((), server, sender)

    def download(payload, like, state):
        sent = down.compressor.decompress(payload, _trees.wide_shapes(like))
        mean, state = _decode(down, sent, state)
        return optax.tree.cast_like(mean, like), state

    def decode(payload, like):
        return up.compressor.decompress(payload, _trees.wide_shapes(like))

    return Ends(init, upload, aggregate, download, decode)


def over_server(up: Link, down: Link, per_sender: bool = False) -> Channel:
    """Build a channel with a server.

    ``exchange`` takes a keyword ``mask``, a `Participation`. Absent workers keep their
    states. With ``Participation(None, count)``, workers whose message is not finite
    are absent. If all workers are absent, the result is NaN, and all states stay.

    Args:
        up: link from each worker to the server.
        down: link from the server to all workers.
        per_sender: average each entry only over the workers that sent a nonzero value.
    """
    for link in (up, down):
        _check.kind(link.compressor, Compressor, "compressor", "dbo.compressors.int8()")

    def init(known):
        mean = nodes.mean(_trees.floating(known, "v"))
        server = _initial(up, mean) if up.rate else ()
        return ServerState(_initial(up, known), server, _initial(down, mean))

    def exchange(key, v, state, mask=None):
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
        estimate = optax.tree.cast_like(estimate, v)
        if on_one_device and direct.is_direct(down.compressor):
            received, memory = _simulate(down, key_down, estimate, state.down)
            back = _message_bytes(down, estimate, state.down)
        else:
            answer, received, memory = _encode(down, key_down, estimate, state.down)
            back = _trees.nbytes(answer)
        result, _ = _decode(down, received, state.down)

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
    return Channel(init, exchange, "server")


def _traffic(down, up, back, n, mask):
    """Count the bytes of one message per participant, and of the server's answers."""
    senders = n if mask is None else mask.count
    # An uncompressed answer is sent to participants only. A compressed one may be a
    # difference, which all workers need.
    receivers = senders if down.compressor is _DENSE else n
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


def server(
    uplink: Compressor | None = None,
    downlink: Compressor | None = None,
    chunks: bool = False,
) -> Channel:
    r"""Average the values at a server, with or without compression.

    .. math:: \hat v = C'\Bigl(\frac1n \sum_i C(v_i)\Bigr)

    With an unbiased compressor the estimate is unbiased, with a variance of up to
    :math:`\omega / n` times the mean of :math:`\|v_i\|^2`.

    With a biased compressor, e.g. :func:`dbojax.compressors.top_k`, methods miss the
    solution. Use :func:`ef21` instead.

    Args:
        uplink: compressor of the workers; None sends everything.
        downlink: compressor of the server; None sends everything.
        chunks: replace the server by the workers, each of which averages one of n
            chunks. On n devices, each device then sends about two messages instead of
            n - 1. Each chunk is compressed separately.

    Returns:
        A channel without state, for any number of workers.

    Examples:
        >>> channel = server(dbo.compressors.random_k(2))
        >>> v = jax.random.normal(jax.random.key(1), (4, 8))
        >>> mean, _, traffic = channel.send(jax.random.key(0), v, channel.init(v))
        >>> bool((mean == mean[:1]).all()), traffic.rounds
        (True, 2)
    """
    up, down = uplink or _DENSE, downlink or _DENSE
    plain = over_server(Link(up), Link(down))
    if uplink:
        plain = Compressing(*plain)
    if not chunks:
        return plain
    if uplink or downlink:
        return plain._replace(exchange=exchange_in_chunks(up, down))
    return plain._replace(exchange=exchange_dense_chunks)


def ef14(
    uplink: Compressor,
    downlink: Compressor | None = None,
    *,
    decay: float = 1.0,
    per_sender: bool = False,
) -> Channel:
    r"""Error feedback: add the compression error of a message to the next one.

    .. math::
        c_i = C(v_i + \rho e_i), \quad e_i \leftarrow v_i + \rho e_i - c_i, \quad
        \hat v = \tfrac1n \textstyle\sum_i c_i

    With a ``downlink`` the server compresses its answer in the same way.

    Args:
        uplink: compressor of the workers, a contraction (it declares ``delta``).
        downlink: compressor of the server, a contraction; None sends everything.
        decay: rho in (0, 1], the factor of the residual.
        per_sender: divide each entry by the number of workers that sent it, not by n.
            This speeds up training if workers send the same entries, and diverges if
            they send different ones.

    Examples:
        >>> channel = ef14(dbo.compressors.top_k(1))
        >>> v, key, total = jnp.ones((2, 3)), jax.random.key(0), 0.0
        >>> state = channel.init(v)
        >>> for _ in range(6):
        ...     mean, state, _ = channel.send(key, v, state)
        ...     total = total + mean[0]
        >>> (total - state.workers.mean(0)).tolist()
        [6.0, 6.0, 6.0]

    References:
        Seide et al. (2014), 1-bit SGD; Stich and Karimireddy (2020), arXiv:1909.05350.
    """
    _check.positive(decay, "decay", 1)
    up = Link(_check.contraction(uplink, "ef14"), residual=True, decay=decay)
    if downlink is None:
        return ErrorFeedback(*over_server(up, Link(_DENSE), per_sender))
    down = Link(_check.contraction(downlink, "ef14"), residual=True, decay=decay)
    return ErrorFeedback(*over_server(up, down, per_sender))


def ef21(uplink: Compressor, downlink: Compressor | None = None) -> Channel:
    r"""EF21: send compressed differences to a control variate that both ends hold.

    .. math::
        c_i = C(v_i - m_i), \quad m_i \leftarrow m_i + c_i, \quad
        \hat v = m \leftarrow m + \tfrac1n \textstyle\sum_i c_i

    The error vanishes as the values converge, also if each worker has another value.
    Clip large values: in float32, a value that is 1e5 times as large as the others
    leaves a rounding error in the mean.

    Args:
        uplink: compressor of the workers, a contraction (it declares ``delta``).
        downlink: compressor of the server, a contraction; None sends everything.

    Examples:
        >>> channel = ef21(dbo.compressors.top_k(2))
        >>> v, key = jax.random.normal(jax.random.key(1), (4, 8)), jax.random.key(0)
        >>> state = channel.init(0 * v)
        >>> for _ in range(4):
        ...     mean, state, _ = channel.send(key, v, state)
        >>> bool(jnp.allclose(mean, v.mean(0)[None], atol=1e-6))
        True

    References:
        Richtárik, Sokolov and Fatkhullin (2021), arXiv:2106.05203; in both directions
        arXiv:2110.03294, and Wang, Lin and Chen (2022), arXiv:2111.00705, CD-Adam.
    """
    up = Link(_check.contraction(uplink, "ef21"), _full_rate)
    if downlink is None:
        return over_server(up, Link(_DENSE))
    return over_server(up, Link(_check.contraction(downlink, "ef21"), _full_rate))


def diana(
    uplink: Compressor,
    downlink: Compressor | None = None,
    *,
    rate: float | None = None,
    gain: float | None = 1.0,
) -> Channel:
    r"""DIANA: unbiased differences to a control variate that both ends hold.

    .. math::
        c_i = C(v_i - m_i), \quad \hat v = m + \tfrac1n \textstyle\sum_i c_i, \quad
        m_i \leftarrow m_i + \delta c_i, \quad
        m \leftarrow m + \tfrac\delta n \textstyle\sum_i c_i

    The estimate is unbiased, and its variance vanishes as the values converge.

    Args:
        uplink: compressor of the workers, unbiased (it declares ``omega``). If ``rate``
            is given, it may be biased.
        downlink: compressor of the server, unbiased or a contraction; None sends
            everything.
        rate: delta; by default ``1 / (1 + omega)``.
        gain: factor of the mean message in the estimate; with None, the estimate is the
            updated m.

    Raises:
        ValueError: if ``rate`` is missing or not in (0, 1], or a compressor declares
            neither ``omega`` nor ``delta``.

    Examples:
        >>> channel = diana(dbo.compressors.random_k(4))
        >>> v = jax.random.normal(jax.random.key(1), (4, 8))
        >>> state, send = channel.init(0 * v), jax.jit(channel.send)
        >>> for step in range(60):
        ...     mean, state, _ = send(jax.random.key(step), v, state)
        >>> bool(jnp.allclose(mean, v.mean(0)[None], atol=1e-5))
        True

    References:
        Mishchenko, Gorbunov, Takáč and Richtárik (2019), arXiv:1901.09269; the states
        of our formulation of EF-SOBA, arXiv:2405.18858.
    """
    _check.kind(uplink, Compressor, "diana(uplink)", "dbo.compressors.random_k(0.1)")
    if rate is None and uplink.omega is None:
        raise ValueError(
            "`diana` needs an unbiased uplink, which declares `omega`, e.g. "
            "`dbo.compressors.random_k(0.1)`. For others use "
            "`dbo.channels.ef21(uplink)`."
        )
    for value, name, most in ((rate, "rate", 1), (gain, "gain", np.inf)):
        _check.positive(1 if value is None else value, name, most)
    damped = _damped_rate(uplink) if rate is None else lambda size: rate
    up = Link(uplink, damped, gain=gain)
    if downlink is None:
        return over_server(up, Link(_DENSE))
    if not (downlink.delta or downlink.omega):
        raise ValueError(
            "`diana` needs a downlink that declares `omega` (unbiased) or `delta` (a "
            "contraction), e.g. `dbo.compressors.top_k(0.1)`."
        )
    down_rate = _full_rate if downlink.delta else _damped_rate(downlink)
    return over_server(up, Link(downlink, down_rate))


class SmoothedState(NamedTuple):
    """State of :func:`smoothed`."""

    average: Tree  # (n, ...), moving average of each worker
    started: jax.Array  # (n,), whether a worker has taken part before
    channel: State  # of the channel that sends the averages


def smoothed(channel: Channel, weight: float | jax.Array) -> Channel:
    r"""Send moving averages of the values, which reduces sampling noise.

    .. math:: u_i \leftarrow (1 - \eta) u_i + \eta v_i

    The first average of a worker is its first value.

    Args:
        channel: a channel with a server, e.g. :func:`ef21`.
        weight: eta in (0, 1]; 1 sends the values themselves.

    Raises:
        ValueError: if ``weight`` is not in (0, 1], or ``channel`` has no server.

    Examples:
        >>> channel, key = smoothed(server(), 0.5), jax.random.key(0)
        >>> v = jnp.ones((2, 1))
        >>> _, state, _ = channel.send(key, v, channel.init(0 * v))
        >>> channel.send(key, 3 * v, state)[0].tolist()
        [[2.0], [2.0]]

    References:
        With :func:`ef21` the momentum of EF21-SGDM, Fatkhullin, Tyurin and Richtárik
        (2023), arXiv:2305.15155.
    """
    _check.positive(weight, "weight", 1)
    _check.server(channel, "smoothed")
    if isinstance(weight, int | float) and weight == 1:
        return channel

    def init(known):
        started = jnp.zeros(len(jax.tree.leaves(known)[0]), bool)
        return SmoothedState(_trees.wide(known), started, channel.init(known))

    def exchange(key, v, state, mask=None):
        smooth = jax.vmap(partial(_moving_average, weight))
        average = smooth(state.average, state.started, v)
        present, options = jnp.ones_like(state.started), {}
        if mask is not None:
            by_nan, options = mask.mask is None, {"mask": mask}
            finite = nodes.vmap(_trees.finite)
            present = finite(v) if by_nan else nodes.present(mask.mask, v)
        sent = optax.tree.cast_like(average, v)
        average = _trees.where(present, average, state.average)
        mean, memory, traffic = channel.exchange(key, sent, state.channel, **options)
        return mean, SmoothedState(average, state.started | present, memory), traffic

    if ends := getattr(channel.exchange, "ends", None):
        vars(exchange)["ends"] = _smoothed_ends(ends, weight)
    return Channel(init, exchange, "server")


def _moving_average(weight, average: Tree, started: jax.Array, v: Tree) -> Tree:
    """Return the new average of one worker."""
    later = _trees.averaged(weight, average, v)
    return jax.tree.map(partial(jnp.where, started), later, _trees.wide(v))


def _smoothed_ends(ends: Ends, weight: float | jax.Array) -> Ends:
    def init(zeros):
        worker, server, receiver = ends.init(zeros)
        worker = SmoothedState(_trees.wide(zeros), jnp.array(False), worker)
        return worker, server, receiver

    def upload(key, worker, v, state):
        average = _moving_average(weight, state.average, state.started, v)
        sent = optax.tree.cast_like(average, v)
        payload, inner = ends.upload(key, worker, sent, state.channel)
        return payload, SmoothedState(average, jnp.array(True), inner)

    return ends._replace(init=init, upload=upload)


def _full_rate(size):
    del size
    return 1.0


def _damped_rate(compressor):
    return lambda size: 1 / (1 + compressor.omega(size))
