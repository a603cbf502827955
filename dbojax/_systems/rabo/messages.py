"""What the server and the real clients of a method with sub-models both know."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from dbojax._helpers import _trees
from dbojax._systems.rabo import stages as _stages
from dbojax._systems.rabo.clients import Round, open_round
from dbojax._systems.rabo.exchange import kept_like, submodel
from dbojax._systems.rabo.submodels import Kept
from dbojax._tracing import kept as traces
from dbojax.base import Payload, Tree, Variables


class Message(NamedTuple):
    """What the server sends to one client."""

    submodels: dict[str, Payload]
    kept: Kept  # empty if the client can evaluate the rule


class Messages:
    """The start and the messages of a method; x and y have one row, or its shapes."""

    def __init__(self, stages: _stages.Method, start: Callable, x: Tree, y: Tree):
        self.stages, self.start, self.x, self.y = stages, start, x, y
        self.fleet = stages.channel.fleet
        self.sends_masks = self.fleet.sends_masks
        self.begin = jax.jit(self._begin)
        self.like: Variables = jax.eval_shape(self.begin, x, y)
        self._shapes: dict[int, tuple[Message, Payload]] = {}

    def _begin(self, x: Tree, y: Tree) -> Variables:
        state = self.start(self.stages.channel, self.stages.oracle, x, y)
        return _trees.first(Variables(*state[:3]))

    def opened(self, key: jax.Array, values: dict[str, Tree]) -> Round:
        """Return a round in which zeros stand for the variables without values."""
        server = jax.tree.map(jnp.zeros_like, self.like)._replace(**values)
        return open_round(self.stages.channel, self.stages.local, key, server)

    def to_client(self, round_: Round, kept: Kept, client: jax.Array | int) -> Message:
        """Return the message to a client that holds these units."""
        sent = _stages.send(self.stages, round_, kept, client)
        return Message(sent, kept if self.sends_masks else {})

    def level_of(self, client: int) -> int:
        """Return the position of a client's capacity in the fleet."""
        return next(i for i, v in enumerate(self.fleet.levels) if client in v.members)

    def shapes_at(self, level: int) -> tuple[Message, Payload]:
        """Return the shapes of the message and of the answer of a level's clients."""

        def both(key: jax.Array, kept: Kept) -> tuple[Message, Payload]:
            round_, compressor = self.opened(key, {}), self.stages.channel.compressor
            sent = self.to_client(round_, kept, 0)
            moves = {name: submodel(round_, name, kept) for name in sent.submodels}
            if compressor is not None:
                moves = {name: compressor.compress(key, v) for name, v in moves.items()}
            return sent, moves

        def traced() -> tuple[Message, Payload]:
            kept = kept_like(self.fleet.levels[level])
            # A key would enter the caller's trace, and only at the first call.
            return jax.eval_shape(both, jax.eval_shape(jax.random.key, 0), kept)

        if level not in self._shapes:
            self._shapes[level] = traces.value(f"shapes {level}", traced)
        return self._shapes[level]
