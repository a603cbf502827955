"""The server of real clients that train sub-models."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._helpers import _trees
from dbojax._rounds.protocols import require_values
from dbojax._systems.rabo import stages as _stages
from dbojax._systems.rabo.clients import Round, only, with_participants
from dbojax._systems.rabo.exchange import decode
from dbojax._systems.rabo.messages import Message, Messages
from dbojax.base import Payload, Variables


class _Server(NamedTuple):
    shared: _stages.Shared
    round: jax.Array


def functions(common: Messages) -> dict[str, Any]:
    """Return the server's fields of a `RoundProtocol`."""
    stages, fleet = common.stages, common.fleet

    def init_server() -> _Server:
        require_values((common.x, common.y), "The server", "`x` and `y`")
        _stages.downlink_checker(stages)(common.like)
        shared = _stages.begin(stages, common.begin(common.x, common.y))
        return _Server(shared, jnp.zeros((), jnp.int32))

    def drawn(key, state: _Server) -> Round:
        round_ = common.opened(key, state.shared.values)
        return with_participants(round_, state.round, stages.personal)

    @jax.jit
    def participants(key, state: _Server) -> list[jax.Array]:
        return [slots.clients for slots in drawn(key, state).slots]

    @jax.jit
    def messages(key, state: _Server) -> list[Message]:
        round_ = drawn(key, state)
        each = jax.vmap(lambda slot: common.to_client(round_, slot.kept, slot.clients))
        return list(map(each, round_.slots))

    def send(key, state: _Server, current: Mapping[int, bool]) -> dict[int, Payload]:
        levels = jax.device_get((participants(key, state), messages(key, state)))
        return {
            client: jax.tree.map(lambda a, row=row: a[row], rows)
            for clients, rows in zip(*levels, strict=True)
            for row, client in enumerate(clients.tolist())
            if client in current
        }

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
            _trees.stack_present(answers, clients.tolist(), common.shapes_at(level)[1])
            for level, clients in enumerate(participants(key, state))
        ]

    def aggregate(key, state: _Server, answers: Mapping[int, Payload]):
        present = np.isin(range(fleet.clients), list(answers))
        return aggregate_rows(key, state, stacked(key, state, answers), present)

    @jax.jit
    def norms_of_rows(key, state: _Server, payloads: list[Payload]) -> jax.Array:
        return measured(_trees.norm, float, drawn(key, state), payloads)

    def norms(key, state: _Server, answers: Mapping[int, Payload]) -> jax.Array:
        return norms_of_rows(key, state, stacked(key, state, answers))

    def rehearse_server() -> Any:
        shared = optax.tree.zeros_like(jax.eval_shape(init_server).shared)
        return [
            tx.update(shared.values[name], shared.optimizers[name], shared.values[name])
            for name, tx in stages.optimizers.items()
        ]

    def model(state: _Server) -> Variables:
        return Variables(*map(state.shared.values.get, Variables._fields))

    return {
        "init_server": init_server,
        "send": send,
        "aggregate": aggregate,
        "norms": norms,
        "model": model,
        "rehearse_server": rehearse_server,
    }
