"""The round of an optimizer with a server, for clients on separate hosts."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import _check, _trees
from dbojax.base import Payload, RoundProtocol, State, Tree
from dbojax.channels._links import Ends, ServerState
from dbojax.optim._sides import chain, server_params, sides_of


class _Replica(NamedTuple):
    """State that the server and all clients update from the same broadcasts."""

    params: Tree
    optimizer: optax.OptState
    downlink: State


class _Server(NamedTuple):
    replica: _Replica
    channel: ServerState
    broadcast: Payload  # led to `replica`
    round: jax.Array
    optimizer: optax.OptState  # of a transform that runs at the server alone


class _Client(NamedTuple):
    replica: _Replica  # at the start of the client's last round
    local: State  # e.g. of the inner optimizer
    uplink: State


def protocol(
    optimizer: optax.GradientTransformation | list[optax.GradientTransformation],
    loss: Callable[[Tree, Tree], jax.Array],
    params: Tree,
    *,
    sample: Callable[[jax.Array, Tree], Tree] | None = None,
) -> RoundProtocol:
    """Return the round of an optimizer, for clients on separate hosts.

    A round is one exchange: one gradient, or ``every`` steps of :func:`local_updates`.
    Each client holds a replica of the parameters and of the optimizer's state, and
    updates it from the server's compressed broadcast. A client that is new or has
    missed a round gets the replica itself, without compression. With
    :func:`cd_adam_plus`, the server alone holds the optimizer's state.

    Args:
        optimizer: :func:`cd_adam`, :func:`cd_adam_plus`, :func:`ef21_sgdm`,
            :func:`local_updates`, or a list of transforms that begins with
            :func:`communicate`. It needs ``nodes=n`` and one of the channels
            ``server``, ``ef14``, ``ef21``, ``diana`` and ``smoothed``.
        loss: function ``(params, batch) -> scalar`` of one client.
        params: initial parameters, without a worker axis.
        sample: function ``(key, one client's data) -> batch``, called for each
            gradient. By default all gradients of a round use the whole batch.

    Returns:
        A protocol whose ``model`` returns the parameters.

    Raises:
        ValueError: if the optimizer cannot be split between a server and clients.

    Examples:
        >>> tx = dbo.optim.cd_adam(0.5, dbo.compressors.sign(), nodes=2)
        >>> p = protocol(tx, lambda w, b: jnp.sum((w - b) ** 2), jnp.zeros(2))
        >>> key, server, own = jax.random.key(0), p.init_server(), p.init_client()
        >>> messages = p.send(key, server, {1: False})  # client 0 is absent
        >>> answer, own = p.answer(key, 0, 1, own, messages[1], jnp.ones(2))
        >>> server, counted = p.aggregate(key, server, {1: answer})
        >>> counted.tolist(), p.model(server).round(3).tolist()
        ([False, True], [0.5, 0.5])
    """
    listed = isinstance(optimizer, list) and optimizer
    sides = sides_of(chain(*listed) if listed else optimizer)
    _check.function(loss, "loss", "params", "batch")
    n = sides.workers
    if n is None:
        raise ValueError("`optimizer` needs the number of clients. Pass it `nodes=n`.")
    _check.that(
        hasattr(sides.channel.exchange, "ends"),
        "`optimizer` needs one of the channels `server` (without `chunks`), `ef14`, "
        "`ef21`, `diana` and `smoothed`.",
    )
    ends: Ends = vars(sides.channel.exchange)["ends"]
    after = optax.chain(*sides.after) if sides.after else optax.identity()
    at_server = sides.at_server or optax.identity()
    params = _trees.floating(_trees.arrays(params, "params"), "params")
    like, _ = jax.eval_shape(sides.init, params)

    @jax.jit
    def begin(params) -> tuple[_Server, _Client]:
        shared, local = sides.init(params)
        zeros = jax.tree.map(jnp.zeros_like, shared)
        uplink, channel, downlink = ends.init(zeros)
        replica = _Replica(shared, after.init(shared), downlink)
        sent, _ = jax.eval_shape(ends.broadcast, jax.random.key(0), zeros, channel)
        broadcast, first = jax.tree.map(jnp.zeros_like, sent), jnp.zeros((), jnp.int32)
        server = _Server(replica, channel, broadcast, first, at_server.init(shared))
        return server, _Client(replica, local, uplink)

    server_like, client_like = jax.eval_shape(begin, params)
    key_like = jax.eval_shape(jax.random.key, 0)
    answer_like, _ = jax.eval_shape(ends.upload, key_like, 0, like, client_like.uplink)

    def updated(replica: _Replica, broadcast: Payload) -> _Replica:
        mean, downlink = ends.download(broadcast, like, replica.downlink)
        updates, state = after.update(mean, replica.optimizer, replica.params)
        new = _Replica(optax.apply_updates(replica.params, updates), state, downlink)
        return optax.tree.cast_like(new, replica)

    def message(state: _Server, current: bool) -> Payload:
        return state.broadcast if current else state.replica

    def send(key, state: _Server, current: Mapping[int, bool]) -> dict[int, Payload]:
        del key
        return {client: message(state, known) for client, known in current.items()}

    def answer(loss, sample, key, t, client, state: _Client, received, data: Tree):
        whole = isinstance(received, _Replica)
        replica = received if whole else updated(state.replica, received)

        def gradient(step, point):
            own = jax.random.fold_in(jax.random.fold_in(key, client), step)
            return jax.grad(loss)(point, sample(own, data) if sample else data)

        v, local, uplink = sides.work(
            gradient, params, replica.params, state.local, state.uplink
        )
        v = _trees.nan_unless_finite(v)
        payload, uplink = ends.upload(sides.key(params, t), client, v, uplink)
        return payload, optax.tree.cast_like(_Client(replica, local, uplink), state)

    @jax.jit
    def aggregate_rows(state: _Server, rows: Payload, present: jax.Array):
        mean, counted, channel = ends.aggregate(rows, present, like, state.channel)
        exact = sides.at_server and server_params(state.replica.params, channel)
        v, optimizer = at_server.update(mean, state.optimizer, exact)
        broadcast, channel = ends.broadcast(sides.key(params, state.round), v, channel)
        replica = updated(state.replica, broadcast)
        new = _Server(replica, channel, broadcast, state.round, optimizer)
        new = jax.tree.map(functools.partial(jnp.where, counted.any()), new, state)
        return new._replace(round=state.round + 1), counted

    def stacked(answers: Mapping[int, Payload]) -> Payload:
        return _trees.stack_present(answers, range(n), answer_like)

    def aggregate(key, state: _Server, answers: Mapping[int, Payload]):
        del key
        return aggregate_rows(state, stacked(answers), np.isin(range(n), list(answers)))

    @jax.jit
    def norms(rows: Payload) -> jax.Array:
        return jax.lax.map(lambda row: _trees.norm(ends.decode(row, like)), rows)

    def rehearse() -> Tree:
        state, sent = optax.tree.zeros_like((client_like, server_like.broadcast))
        key, zero = jax.random.key(0), jnp.zeros((), jnp.int32)
        return answer(
            lambda w, _: _trees.norm(w), None, key, zero, zero, state, sent, ()
        )

    def reset(state: _Server) -> _Server:
        zeros = jax.tree.map(jnp.zeros_like, state.channel.server)
        return state._replace(channel=state.channel._replace(server=zeros))

    return RoundProtocol(
        n,
        init_server=lambda: begin(params)[0],
        init_client=lambda: begin(params)[1],
        send=send,
        answer=jax.jit(functools.partial(answer, loss, sample)),
        aggregate=aggregate,
        shapes=lambda client, current: (message(server_like, current), answer_like),
        model=lambda state: state.replica.params,
        reset=reset if jax.tree.leaves(server_like.channel.server) else None,
        norms=lambda key, state, answers: norms(stacked(answers)),
        carried=lambda state: state.uplink,
        draws=lambda: jax.random.bits(sides.key(params, jnp.int32(0)), (4,), "uint32"),
        rehearse=rehearse,
    )
