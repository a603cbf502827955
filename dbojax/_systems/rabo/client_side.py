"""A real client that trains a sub-model."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._helpers import _trees
from dbojax._rounds.protocols import require_values
from dbojax._systems.rabo import stages as _stages
from dbojax._systems.rabo.clients import Client, Round, as_client
from dbojax._systems.rabo.labels import parse
from dbojax._systems.rabo.messages import Message, Messages
from dbojax._systems.rabo.submodels import Kept
from dbojax._tracing import kept as traces
from dbojax.base import Compressor, Payload, Problem, State, Tree


class WithFeedback(NamedTuple):
    """The state of a client with error feedback; without it, the state is ``own``."""

    own: Tree  # personal y and z, or ()
    unsent: dict[str, Tree]  # at full width, since the sub-model moves


def without_feedback(state: State) -> State:
    """Return the state of any client without the buffers of sub-models."""
    return state.own if isinstance(state, WithFeedback) else state


def functions(common: Messages) -> dict[str, Any]:
    """Return a client's fields of a `RoundProtocol`."""
    stages, fleet, x, like = common.stages, common.fleet, common.x, common.like

    def personal_start(known: Tree, y: Tree) -> Tree:
        return common.begin(optax.tree.zeros_like(x) if known is None else known, y)[1:]

    own_start = traces.jit("start", personal_start)

    def with_buffers(own: Tree) -> State:
        if not stages.error_feedback:
            return own
        shared = {name: getattr(like, name) for name in stages.optimizers}
        return WithFeedback(own, jax.tree.map(jnp.zeros_like, shared))

    def init_client() -> State:
        if not stages.personal:
            return with_buffers(())
        require_values(common.y, "A client with a personal y", "`y`")
        return with_buffers(own_start(None if _trees.is_abstract(x) else x, common.y))

    def at_client(level: int, key, t, client, kept: Kept, data) -> tuple[Round, Client]:
        round_ = common.opened(key, {})
        round_ = round_._replace(number=t, compressor=_showing_nan(stages))
        if not common.sends_masks:
            kept = fleet.kept(fleet.levels[level], t, client, {})
        return round_, as_client(round_, level, client, kept, data)

    def worked(
        round_: Round, client: Client, received: Message, state: State
    ) -> tuple[Payload, State]:
        sent = received.submodels
        if not stages.error_feedback:
            return _stages.answer(stages, round_, client, sent, state)[:2]
        result = _stages.answer(stages, round_, client, sent, state.own, state.unsent)
        return result.payloads, state._replace(own=result.own, unsent=result.unsent)

    def answer_at(level: int, key, t, client, own, received: Message, data: Tree):
        round_, client = at_client(level, key, t, client, received.kept, data)
        return worked(round_, client, received, own)

    answers = [
        traces.jit(f"level {level}", functools.partial(answer_at, level))
        for level in range(len(fleet.levels))
    ]

    def answer(key, t, client: int, own: Tree, received: Message, data: Tree):
        at_level = answers[common.level_of(client)]
        return at_level(key, np.int32(t), np.int32(client), own, received, data)

    @jax.jit
    def draws() -> list[Kept]:
        """Return the masks of one client of each level in early and late rounds.

        Those of a personal y alone are left out, since its size is the client's own.
        """
        of_x = {axis.group for axis in parse(" ".join(jax.tree.leaves(fleet.layout.x)))}
        shared = of_x if stages.personal else fleet.layout.units

        def masks(t: jax.Array) -> list[Kept]:
            each = [fleet.kept(v, t, jnp.int32(v.members[0]), {}) for v in fleet.levels]
            return [{g: own[g] for g in own if g in shared} for own in each]

        if common.sends_masks:
            return []
        # Aligned and independent windows can agree throughout their first pass.
        return jax.vmap(masks)(jnp.arange(16, dtype=jnp.int32) ** 4)

    def rehearse() -> list[tuple[Payload, State]]:
        stand_in = Problem(*[lambda x, y, _: _trees.norm((x, y))] * 2)
        own = optax.tree.zeros_like(like[1:]) if stages.personal else ()
        key, zero, answers = jax.random.key(0), jnp.zeros((), jnp.int32), []
        for level in range(len(fleet.levels)):
            sent = optax.tree.zeros_like(common.shapes_at(level)[0])
            round_, client = at_client(level, key, zero, zero, sent.kept, ())
            client = client._replace(problem=stand_in, batch=lambda key=None: ())
            answers.append(worked(round_, client, sent, with_buffers(own)))
        return answers

    return {
        "init_client": init_client,
        "answer": answer,
        "carried": lambda state: state,
        "draws": draws,
        "rehearse": rehearse,
    }


def _showing_nan(stages: _stages.Method) -> Compressor | None:
    """Return the uplink's compressor, but one that cannot omit a NaN."""
    plain = stages.channel.compressor
    return plain and plain._replace(
        compress=lambda key, v: plain.compress(key, _trees.nan_unless_finite(v))
    )
