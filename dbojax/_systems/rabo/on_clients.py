"""The round of real clients that train sub-models."""

from collections.abc import Callable

import jax

from dbojax._helpers import _check, _trees
from dbojax._rounds.protocols import with_ending
from dbojax._rounds.views import REFUSAL
from dbojax._systems.rabo import client_side as _client_side
from dbojax._systems.rabo import server_side as _server_side
from dbojax._systems.rabo import stages as _stages
from dbojax._systems.rabo.messages import Messages
from dbojax.base import Channel, RoundProtocol, Tree, Variables


def with_one_row(*trees: Tree) -> list[Tree]:
    """Give values, or shapes, a leading axis."""
    rows = jax.jit(_trees.as_row)  # one program, not one for each shape
    return [rows.eval_shape(v) if _trees.is_abstract(v) else rows(v) for v in trees]


def protocol_of(
    stages: _stages.Method,
    start: Callable,
    x: Tree,
    y: Tree,
    clients: int | None,
    views: bool,
) -> RoundProtocol:
    """Return the round of a method; ``start`` gives its first state."""
    _check.that(
        not stages.local.keep,
        "`keep=True` would send the whole model to each client. Leave it out.",
    )
    _check.that(
        not isinstance(stages.channel.uplink, Channel),
        "A channel as `uplink` would send full-width messages. Pass a compressor.",
    )
    _check.that(not views, REFUSAL)
    n = stages.channel.fleet.clients
    _check.that(clients in (None, n), f"`clients` is {clients}, but `method` has {n}.")
    common = Messages(stages, start, *with_one_row(x, y))
    made = RoundProtocol(
        common.fleet.clients,
        shapes=lambda client, current: common.shapes_at(common.level_of(client)),
        **_server_side.functions(common),
        **_client_side.functions(common),
    )
    if not stages.personal:
        return with_ending(made, lambda: common.like, stages.oracle.solution, None)
    return with_ending(
        made,
        lambda: Variables(common.like.x, None, None),
        stages.oracle.solution,
        lambda state: Variables(None, *_client_side.without_feedback(state)),
    )
