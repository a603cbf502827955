"""The round of an optimizer or a bilevel method with a server, for real clients."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._helpers import _check, _trees
from dbojax._helpers._traits import declared, refuse_wrappers
from dbojax._tracing import kept
from dbojax.base import Channel, Payload, RoundProtocol, State, Tree
from dbojax.channels._links import Ends, ServerState
from dbojax.optim._sides import Sides, chain, server_params, sides_of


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
    replica: Any  # at the start of the client's last round; () if it needs none
    local: State  # e.g. of the inner optimizer
    uplink: State


class Exchange(NamedTuple):
    """A method in which clients send a value v, and everybody moves along the mean."""

    ends: Callable[[Tree], Ends]  # at the parameters; at None, for shapes and states
    # Start -> (parameters, the optimizer's state, a client's local state, zeros like v)
    init: Callable[[Tree], tuple[Tree, State, State, Tree]]
    key: Callable[[jax.Array, Any], Any]  # (the round's key, round) -> that of `ends`
    # (key, client, parameters, local state, uplink's state, batch) -> (v, both states)
    work: Callable[..., tuple[Tree, State, State]]
    stand_in: Callable[..., tuple[Tree, State, State]]  # `work` without the objectives
    move: Callable[..., tuple[Tree, State]]  # (mean, state, parameters) -> both, moved
    model: Callable[[Tree], Tree] = lambda params: params
    at_server: optax.GradientTransformation | None = None  # applied before it sends
    # (parameters, the channel's state) -> the parameters that `at_server` sees
    exact: Callable[[Tree, ServerState], Tree] = server_params
    drawn: Callable[[jax.Array], jax.Array] | None = None  # key -> participants, (n,)
    needs: Callable[[Tree], Tree] | None = None  # the parameters that `work` reads
    reset: Callable[[Tree], Tree] | None = None  # of them, when all clients restart
    personal: Callable[[State], Tree] | None = None  # the variables in a local state
    # (the round's key, parameters) -> parameters. A client moves one round later.
    opened: Callable[[jax.Array, Tree], Tree] | None = None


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
    params = _trees.floating(_trees.arrays(params, "params"), "params")
    return of_exchange(of_sides(sides, loss, params, sample), n, params)


def of_sides(
    sides: Sides, loss: Callable, params: Tree, sample: Callable | None = None
) -> Exchange:
    """Return the exchange of an optimizer."""
    after = optax.chain(*sides.after) if sides.after else optax.identity()

    def init(params):
        shared, local = sides.init(params)
        return shared, after.init(shared), local, optax.tree.zeros_like(shared)

    def work(loss, sample, key, client, shared, local, uplink, data):
        def gradient(step, point):
            own = jax.random.fold_in(jax.random.fold_in(key, client), step)
            return jax.grad(loss)(point, sample(own, data) if sample else data)

        return sides.work(gradient, params, shared, local, uplink)

    def move(mean, state, shared):
        updates, state = after.update(mean, state, shared)
        return optax.apply_updates(shared, updates), state

    return Exchange(
        lambda _: ends_of(sides.channel, "`optimizer`"),
        init,
        key=lambda key, t: sides.key(params, t),
        work=functools.partial(work, loss, sample),
        stand_in=functools.partial(work, lambda w, _: _trees.norm(w), None),
        move=move,
        at_server=sides.at_server,
    )


def ends_of(channel: Channel, argument: str) -> Ends:
    """Return the ends of a channel, or raise if it cannot be split."""
    if not (ends := declared(channel.exchange).ends):
        refuse_wrappers("real clients", f"the channel of {argument}", channel)
    _check.that(
        ends,
        f"{argument} needs one of the channels `server` (without `chunks`), `ef14`, "
        "`ef21`, `diana` and `smoothed`.",
    )
    return ends


def of_exchange(method: Exchange, n: int, start: Tree) -> RoundProtocol:
    """Return the round of n clients.

    If what they read is no larger than the broadcast, they get that in each round.
    Otherwise they hold replicas, and also need the broadcast if they do not take part.
    """
    ends, at_server = method.ends(None), method.at_server or optax.identity()
    init = jax.jit(lambda start: method.init(start))  # one trace for both uses
    params_like, _, _, like = init.eval_shape(start)
    key_like = jax.eval_shape(lambda: method.key(jax.random.key(0), 0))
    uplink_like, channel_like, _ = jax.eval_shape(ends.init, like)
    sent_like, _ = jax.eval_shape(ends.broadcast, key_like, like, channel_like)
    needs = method.needs
    if needs and _trees.nbytes(needs(params_like)) > _trees.nbytes(sent_like):
        needs = None

    @jax.jit
    def begin(start) -> tuple[_Server, _Client]:
        params, optimizer, local, zeros = init(start)
        uplink, channel, downlink = ends.init(zeros)
        replica = _Replica(params, optimizer, downlink)
        broadcast, first = optax.tree.zeros_like(sent_like), jnp.zeros((), jnp.int32)
        server = _Server(replica, channel, broadcast, first, at_server.init(params))
        return server, _Client(() if needs else replica, local, uplink)

    server_like, client_like = jax.eval_shape(begin, start)

    @functools.cache
    def answer_like() -> Payload:
        given = ends.upload, key_like, 0, like, uplink_like
        return kept.value("answer", lambda: jax.eval_shape(*given)[0])

    def updated(replica: _Replica, broadcast: Payload) -> _Replica:
        ends = method.ends(replica.params)
        mean, downlink = ends.download(broadcast, like, replica.downlink)
        new = _Replica(*method.move(mean, replica.optimizer, replica.params), downlink)
        return optax.tree.cast_like(new, replica)

    def opened(key: jax.Array, state: Any) -> Any:
        if method.opened is None:
            return state
        params = method.opened(key, state.replica.params)
        return state._replace(replica=state.replica._replace(params=params))

    def message(state: _Server, current: bool) -> Payload:
        if needs:
            return needs(state.replica.params)
        return state.broadcast if current else state.replica

    def left_out(key) -> list[int]:
        return np.flatnonzero(~method.drawn(key)).tolist() if method.drawn else []

    def send(key, state: _Server, current: Mapping[int, bool]) -> dict[int, Payload]:
        skipped = left_out(key) if needs else []
        return {c: message(state, current[c]) for c in current if c not in skipped}

    def listen(state: _Client, received: Payload) -> _Client:
        whole = isinstance(received, _Replica)
        return state._replace(
            replica=received if whole else updated(state.replica, received)
        )

    def compute(work, key, t, client, state: _Client, received, data: Tree):
        new = state if needs else opened(key, listen(state, received))
        params = received if needs else new.replica.params
        v, local, uplink = work(key, client, params, state.local, state.uplink, data)
        v = _trees.nan_unless_finite(v)
        payload, uplink = method.ends(params).upload(
            method.key(key, t), client, v, uplink
        )
        return payload, optax.tree.cast_like(_Client(new.replica, local, uplink), state)

    working = kept.jit("work", functools.partial(compute, method.work))
    listening = kept.jit("listen", listen)
    at_client = kept.jit("start", lambda start: begin(start)[1])
    listeners = left_out if method.drawn and not needs else None

    def answer(key, t, client, state: _Client, received, data: Tree):
        if listeners and client in listeners(key):
            return None, listening(state, received)
        return working(key, t, client, state, received, data)

    @jax.jit
    def aggregate_rows(key, state: _Server, rows: Payload, present: jax.Array):
        ends = method.ends(state.replica.params)
        mean, counted, channel = ends.aggregate(rows, present, like, state.channel)
        exact = method.at_server and method.exact(state.replica.params, channel)
        v, optimizer = at_server.update(mean, state.optimizer, exact)
        broadcast, channel = ends.broadcast(method.key(key, state.round), v, channel)
        replica = updated(opened(key, state).replica, broadcast)
        new = _Server(replica, channel, broadcast, state.round, optimizer)
        new = jax.tree.map(functools.partial(jnp.where, counted.any()), new, state)
        return new._replace(round=state.round + 1), counted

    def stacked(answers: Mapping[int, Payload]) -> Payload:
        return _trees.stack_present(answers, range(n), answer_like())

    def aggregate(key, state: _Server, answers: Mapping[int, Payload]):
        answers = {c: answers[c] for c in answers.keys() - left_out(key)}
        present = np.isin(range(n), list(answers))
        return aggregate_rows(key, state, stacked(answers), present)

    @jax.jit
    def norms(state: _Server, rows: Payload) -> jax.Array:
        ends = method.ends(state.replica.params)
        return jax.lax.map(lambda row: _trees.norm(ends.decode(row, like)), rows)

    def draws() -> Tree:
        key = jax.random.key(0)
        keys = jax.tree.leaves(method.key(key, jnp.int32(0)))
        return [jax.random.bits(k, (4,), "uint32") for k in keys], left_out(key)

    def rehearse() -> Tree:
        state, sent = optax.tree.zeros_like((client_like, message(server_like, True)))
        key, zero = jax.random.key(0), jnp.zeros((), jnp.int32)
        return compute(method.stand_in, key, zero, zero, state, sent, ())

    def reset(state: _Server) -> _Server:
        if method.reset:
            params = method.reset(state.replica.params)
            state = state._replace(replica=state.replica._replace(params=params))
        zeros = jax.tree.map(jnp.zeros_like, state.channel.server)
        return state._replace(channel=state.channel._replace(server=zeros))

    def carried(state: _Client) -> Tree:
        if method.personal is None:
            return state.uplink
        return state.uplink, method.personal(state.local)

    is_coupled = method.reset or jax.tree.leaves(server_like.channel.server)
    return RoundProtocol(
        n,
        init_server=lambda: begin(start)[0],
        init_client=lambda: at_client(start),
        send=send,
        answer=answer,
        aggregate=aggregate,
        shapes=lambda client, current: (message(server_like, current), answer_like()),
        model=lambda state: method.model(state.replica.params),
        reset=reset if is_coupled else None,
        norms=lambda key, state, answers: norms(state, stacked(answers)),
        carried=carried,
        draws=draws,
        rehearse=rehearse,
        listeners=listeners,
    )
