"""The round of a bilevel method, for clients on separate hosts."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._helpers import _check, _trees
from dbojax._helpers._traits import for_clients
from dbojax._tracing import kept as traces
from dbojax.base import (
    Algorithm,
    Channel,
    Compressor,
    Payload,
    Problem,
    RoundProtocol,
    Tree,
    Variables,
)
from dbojax.federated import _stages
from dbojax.federated._clients import (
    Client,
    Round,
    as_client,
    only,
    open_round,
    with_participants,
)
from dbojax.federated._directions import exchange_of
from dbojax.federated._exchange import decode, kept_like, submodel
from dbojax.federated.rounds import first_row, one_row, start
from dbojax.federated.submodels import Kept
from dbojax.optim._protocol import of_exchange


class _Server(NamedTuple):
    shared: _stages.Shared
    round: jax.Array


class _Message(NamedTuple):
    submodels: dict[str, Payload]
    kept: Kept  # empty if the client can evaluate the rule


def protocol(
    method: Algorithm, x: Tree, y: Tree, *, clients: int | None = None
) -> RoundProtocol:
    """Return the round of a method, for clients on separate hosts.

    With sub-models, the server sends each participant its part of the shared variables.
    The client answers with its compressed move. Personal variables never leave it.

    In the SOBA family, a round is a step. The server sends x, y and z, and the client
    answers with its compressed directions. With a compressed downlink, each client
    updates a replica of the server's state, also in rounds in which it is not drawn. A
    client that is new or has missed a round then gets the replica without compression.

    Args:
        method: :func:`rabo`, :func:`rafbo`, :func:`simfbo`, :func:`shrofbo`,
            :func:`fedbio` or :func:`federated`. Or of ``dbo.algorithms``: ``soba``, its
            variants such as ``c_soba`` and ``ef_soba_plus``, or ``single_loop`` with
            ``allreduce``.
        x: initial upper variable, without a node axis.
        y: initial lower variable, likewise. A client with a sub-model needs only the
            shapes of the shared variables, e.g. from ``jax.eval_shape``, and then never
            builds the whole model.
        clients: number of clients, which the methods of ``dbo.algorithms`` need.

    Returns:
        A protocol whose ``model`` returns ``Variables(x, y, z)``. If y and z are
        personal, they are None there, and the state of a client is ``(y, z)``.

    Raises:
        ValueError: if the method needs full-width messages: with ``keep=True``, or with
            a channel as its uplink. If ``init`` or ``step`` was wrapped or replaced.

    Examples:
        >>> f = lambda x, y, b: jnp.sum((y - b) ** 2) + jnp.sum(x**2)
        >>> method = dbo.federated.rabo(dbo.Problem(f, f), capacities=[1.0, 0.25],
        ...                             upper_step=0.1, lower_step=0.1)
        >>> p, key = protocol(method, jnp.ones(8), jnp.ones(4)), jax.random.key(0)
        >>> messages = p.send(key, p.init_server(), {0: False, 1: False})
        >>> [message.submodels["x"].shape for message in messages.values()]
        [(8,), (2,)]
    """
    x, y = (
        v if _trees.is_abstract(v) else _trees.floating(v, n)
        for v, n in ((x, "x"), (y, "y"))
    )
    functions = [getattr(method, name, None) for name in Algorithm._fields]
    if step := for_clients("`method`", *functions).server_step:
        if clients is None:
            raise ValueError("`method` needs the number of clients. Pass `clients=n`.")
        _check.count(clients, "clients", "clients")
        _require_values((x, y), "A method of `dbo.algorithms`", "`x` and `y`")
        return of_exchange(exchange_of(step, clients), clients, (x, y))
    rows = jax.jit(one_row)  # one program, not one for each shape
    x, y = (rows.eval_shape(v) if _trees.is_abstract(v) else rows(v) for v in (x, y))
    stages = _checked(for_clients("`method`", *functions).stages, x, y)
    n = stages.channel.fleet.clients
    _check.that(clients in (None, n), f"`clients` is {clients}, but `method` has {n}.")
    return _with_submodels(stages, x, y)


def _require_values(tree: Tree, who: str, names: str) -> None:
    _check.that(
        not _trees.is_abstract(tree), f"{who} needs the values of {names}, not shapes."
    )


def _with_submodels(stages: _stages.Method, x: Tree, y: Tree) -> RoundProtocol:
    fleet = stages.channel.fleet
    sends_masks = fleet.sends_masks

    @jax.jit
    def begin(x, y) -> Variables:
        state = start(stages.channel, stages.oracle, x, y)
        return Variables(*map(first_row, (state.x, state.y, state.z)))

    like = jax.eval_shape(begin, x, y)

    def personal_start(known: Tree, y: Tree) -> Tree:
        return begin(optax.tree.zeros_like(x) if known is None else known, y)[1:]

    own_start = traces.jit("start", personal_start)

    def init_server() -> _Server:
        _require_values((x, y), "The server", "`x` and `y`")
        _stages.downlink_checker(stages)(like)
        return _Server(_stages.begin(stages, begin(x, y)), jnp.zeros((), jnp.int32))

    def init_client() -> Tree:
        if not stages.personal:
            return ()
        _require_values(y, "A client with a personal y", "`y`")
        return own_start(None if _trees.is_abstract(x) else x, y)

    def opened(key, values: dict[str, Tree]) -> Round:
        server = jax.tree.map(jnp.zeros_like, like)._replace(**values)
        return open_round(stages.channel, stages.local, key, server)

    def drawn(key, state: _Server) -> Round:
        round_ = opened(key, state.shared.values)
        return with_participants(round_, state.round, stages.personal)

    def message(round_: Round, kept: Kept, client: jax.Array | int) -> _Message:
        sent = _stages.send(stages, round_, kept, client)
        return _Message(sent, kept if sends_masks else {})

    @jax.jit
    def participants(key, state: _Server) -> list[jax.Array]:
        return [slots.clients for slots in drawn(key, state).slots]

    @jax.jit
    def messages(key, state: _Server) -> list[_Message]:
        round_ = drawn(key, state)
        each = jax.vmap(lambda slot: message(round_, slot.kept, slot.clients))
        return list(map(each, round_.slots))

    def send(key, state: _Server, current: Mapping[int, bool]) -> dict[int, Payload]:
        levels = jax.device_get((participants(key, state), messages(key, state)))
        return {
            client: jax.tree.map(lambda a, row=row: a[row], rows)
            for clients, rows in zip(*levels, strict=True)
            for row, client in enumerate(clients.tolist())
            if client in current
        }

    def level_of(client: int) -> int:
        return next(i for i, v in enumerate(fleet.levels) if client in v.members)

    def at_client(level: int, key, t, client, kept: Kept, data) -> tuple[Round, Client]:
        round_ = opened(key, {})._replace(number=t, compressor=_showing_nan(stages))
        if not sends_masks:
            kept = fleet.kept(fleet.levels[level], t, client, {})
        return round_, as_client(round_, level, client, kept, data)

    def answer_at(level: int, key, t, client, own, received: _Message, data: Tree):
        round_, client = at_client(level, key, t, client, received.kept, data)
        result = _stages.answer(stages, round_, client, received.submodels, own)
        return result.payloads, result.own

    answers = [
        traces.jit(f"level {level}", functools.partial(answer_at, level))
        for level in range(len(fleet.levels))
    ]

    def answer(key, t, client: int, own: Tree, received: _Message, data: Tree):
        numbers = np.int32(t), np.int32(client)
        return answers[level_of(client)](key, *numbers, own, received, data)

    @functools.cache
    def shapes_at(level: int) -> tuple[_Message, Payload]:
        def both(key, kept):
            round_, compressor = opened(key, {}), stages.channel.compressor
            sent = message(round_, kept, 0)
            moves = {name: submodel(round_, name, kept) for name in sent.submodels}
            if compressor is not None:
                moves = {name: compressor.compress(key, v) for name, v in moves.items()}
            return sent, moves

        def traced() -> tuple[_Message, Payload]:
            return jax.eval_shape(
                both, jax.random.key(0), kept_like(fleet.levels[level])
            )

        return traces.value(f"shapes {level}", traced)

    def measured(measure, dtype, round_: Round, payloads: list[Payload]) -> jax.Array:
        """Apply a function to the decoded answer of each participant, (n,)."""

        def one(row):
            slot, sent = row
            return measure([decode(round_, v, slot.kept, sent[v]) for v in sent])

        values = jnp.zeros(fleet.clients, dtype)
        for slots, rows in zip(round_.slots, payloads, strict=True):
            values = values.at[slots.clients].set(jax.lax.map(one, (slots, rows)))
        return values

    @jax.jit
    def aggregate_rows(key, state: _Server, payloads: list[Payload], present):
        round_ = drawn(key, state)
        counted = present & measured(_trees.finite, bool, round_, payloads)
        round_ = only(round_, counted)
        shared, _, _ = _stages.aggregate(stages, round_, state.shared, payloads)
        return _Server(shared, state.round + 1), counted

    def stacked(key, state: _Server, answers: Mapping[int, Payload]) -> list[Payload]:
        return [
            _trees.stack_present(answers, clients.tolist(), shapes_at(level)[1])
            for level, clients in enumerate(participants(key, state))
        ]

    def aggregate(key, state: _Server, answers: Mapping[int, Payload]):
        present = np.isin(range(fleet.clients), list(answers))
        return aggregate_rows(key, state, stacked(key, state, answers), present)

    @jax.jit
    def norms(key, state: _Server, payloads: list[Payload]) -> jax.Array:
        return measured(_trees.norm, float, drawn(key, state), payloads)

    @jax.jit
    def draws() -> list[Kept]:
        """Return the masks of one client of each level in the first rounds."""

        def masks(t):
            return [fleet.kept(v, t, jnp.int32(v.members[0]), {}) for v in fleet.levels]

        return [] if sends_masks else jax.vmap(masks)(jnp.arange(4, dtype=jnp.int32))

    def rehearse() -> list[_stages.Answer]:
        stand_in = Problem(*[lambda x, y, _: _trees.norm((x, y))] * 2)
        own = optax.tree.zeros_like(like[1:]) if stages.personal else ()
        key, zero, answers = jax.random.key(0), jnp.zeros((), jnp.int32), []
        for level in range(len(fleet.levels)):
            sent = optax.tree.zeros_like(shapes_at(level)[0])
            round_, client = at_client(level, key, zero, zero, sent.kept, ())
            client = client._replace(problem=stand_in, batch=lambda key=None: ())
            answers.append(_stages.answer(stages, round_, client, sent.submodels, own))
        return answers

    return RoundProtocol(
        fleet.clients,
        init_server=init_server,
        init_client=init_client,
        send=send,
        answer=answer,
        aggregate=aggregate,
        shapes=lambda client, current: shapes_at(level_of(client)),
        model=lambda state: Variables(*map(state.shared.values.get, Variables._fields)),
        norms=lambda key, state, answers: norms(
            key, state, stacked(key, state, answers)
        ),
        carried=lambda own: own,
        draws=draws,
        rehearse=rehearse,
    )


def _showing_nan(stages: _stages.Method) -> Compressor | None:
    """Return the uplink's compressor, but one that cannot omit a NaN."""
    plain = stages.channel.compressor
    return plain and plain._replace(
        compress=lambda key, v: plain.compress(key, _trees.nan_unless_finite(v))
    )


def _checked(for_shapes: Callable | None, x: Tree, y: Tree) -> _stages.Method:
    """Return the stages of a method whose messages are sub-models."""
    if for_shapes is None:
        raise ValueError(
            "`method` must be `rabo`, `rafbo`, `simfbo`, `shrofbo`, `fedbio` or "
            "`federated` of `dbo.federated`, or a method of the SOBA family with a "
            "server. For optimizers, use `dbo.optim.protocol`."
        )
    stages = for_shapes(x, y)
    _check.that(
        not stages.local.keep,
        "`keep=True` would send the whole model to each client. Leave it out.",
    )
    _check.that(
        not isinstance(stages.channel.uplink, Channel),
        "A channel as `uplink` would send full-width messages. Pass a compressor.",
    )
    return stages
