"""The three stages of a round: the server sends, clients answer, the server aggregates.

The simulation maps :func:`send` and :func:`answer` over the participants. On separate
hosts, the same functions run with the network between them.
"""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import _joined
from dbojax._helpers import _trees
from dbojax._helpers._staging import Stages, finish, stages, together
from dbojax._pairings import rules as pairings
from dbojax._systems.rabo.clients import (
    Client,
    Local,
    Round,
    checking_client,
    open_round,
)
from dbojax._systems.rabo.exchange import (
    average,
    decode,
    encode,
    kept_like,
    submodel,
    uplink_memory,
)
from dbojax._systems.rabo.local_steps import LocalSettings, Quality, take_local_steps
from dbojax._systems.rabo.submodels import FederatedChannel, Kept, put, take
from dbojax.base import Compressor, Oracle, Payload, State, Tree, Variables
from dbojax.compressors.direct import for_joined
from dbojax.hypergradients._bounds import Bounds, box, clip


class Method(NamedTuple):
    """All that defines a method of ``dbo.federated.federated``."""

    channel: FederatedChannel
    local: Local
    settings: LocalSettings
    oracle: Oracle  # of the whole model
    optimizers: dict[str, optax.GradientTransformation]  # of the shared variables
    project: Callable[[Tree], Tree]  # applied to a shared z
    error_feedback: bool = False
    bounds: Bounds | None = None  # of x
    downlink: Compressor | None = None  # of the sub-models

    @property
    def personal(self) -> bool:
        """True if y and z stay at the clients."""
        return "y" not in self.optimizers

    def clipped(self, x: Tree) -> Tree:
        """Return the server's x within the bounds."""
        return clip(self.bounds, x)


class Shared(NamedTuple):
    """The state of the server; each field is a dictionary by variable."""

    values: dict[str, Tree]
    uplink: dict[str, State]
    optimizers: dict[str, optax.OptState]


class Answer(NamedTuple):
    """The results of a client. Only the payloads leave it."""

    payloads: dict[str, Payload]  # moves of the shared variables
    own: Tree  # personal y and z at full width, or ()
    upper: jax.Array
    quality: Quality | None
    unsent: dict[str, Tree] | None  # error-feedback buffers, at full width


def begin(method: Method, start: Variables) -> Shared:
    """Return the initial state of the server."""
    start = start._replace(x=method.clipped(start.x))
    values = {name: getattr(start, name) for name in method.optimizers}
    return Shared(
        values,
        {name: uplink_memory(method.channel, v) for name, v in values.items()},
        {name: method.optimizers[name].init(v) for name, v in values.items()},
    )


def send(
    method: Method, round_: Round, kept: Kept, client: jax.Array | int
) -> dict[str, Payload]:
    """Return the sub-models of the shared variables, as they travel to one client."""
    kept = {} if method.local.keep else kept
    parts = {name: submodel(round_, name, kept) for name in method.optimizers}
    if method.downlink is None:
        return parts
    compress = for_joined(method.downlink).compress
    return {
        name: compress(jax.random.fold_in(_key(round_, name, down=True), client), part)
        for name, part in parts.items()
    }


def _received(
    method: Method, round_: Round, kept: Kept, message: dict[str, Payload]
) -> dict[str, Tree]:
    """Undo :func:`send`. The error of compression takes no x beyond its bounds."""
    if method.downlink is None:
        return message
    kept = {} if method.local.keep else kept
    like = jax.eval_shape(lambda: {n: submodel(round_, n, kept) for n in message})
    decompress = for_joined(method.downlink).decompress
    parts = {name: decompress(message[name], like[name]) for name in message}
    if method.bounds is not None:
        x, units = round_.server.x, method.channel.fleet.layout.units
        sides = _joined.like((x, x), box(method.bounds, _joined.shapes(x)))
        sides = (take(round_.labels.x, units, kept, side) for side in sides)
        parts["x"] = jax.tree.map(jnp.clip, parts["x"], *sides)
    return parts


def downlink_checker(method: Method) -> Callable[[Variables], None]:
    """Return a function that judges the downlink on the smallest messages."""
    fleet = method.channel.fleet
    levels = [level for level in fleet.levels if level.participants]
    kept = {} if method.local.keep else kept_like(levels[-1])
    of_all, of_bounded = (
        pairings.checker(functools.partial(rule, method.downlink))
        for rule in (pairings.of_submodels, pairings.of_clipped)
    )

    def parts(server: Variables, kept: Tree) -> dict[str, Tree]:
        round_ = open_round(method.channel, method.local, jax.random.key(0), server)
        return {name: submodel(round_, name, kept) for name in method.optimizers}

    def check(server: Variables) -> None:
        if method.downlink is None:
            return
        like = jax.eval_shape(parts, _joined.shapes(server), kept)
        for part in like.values():
            of_all(part, fleet.clients, _trees.is_traced(server))
        if method.bounds is not None:
            of_bounded(like["x"], fleet.clients, _trees.is_traced(server))

    return check


def answer(
    method: Method,
    round_: Round,
    client: Client,
    message: dict[str, Payload],
    own: Tree,
    unsent: dict[str, Tree] | None = None,
) -> Answer:
    """Take the local steps of one client, and compress its moves plus ``unsent``."""
    units = method.channel.fleet.layout.units

    def widened(name, part):
        return put(getattr(round_.labels, name), units, client.kept, part)

    def merged(name, part, old):  # entries outside the sub-model keep their values
        held = widened(name, jax.tree.map(jnp.ones_like, part))
        new = widened(name, part)
        return jax.tree.map(lambda m, a, b: jnp.where(m > 0, a, b), held, new, old)

    def compressed(name):
        move, key = getattr(result.moves, name), _key(round_, name)
        if unsent is None:
            return encode(round_, key, client, move), None
        before = take(getattr(round_.labels, name), units, client.kept, unsent[name])
        move = optax.tree.add(move, before)
        payload = encode(round_, key, client, move)
        rest = optax.tree.sub(move, decode(round_, name, client.kept, payload))
        return payload, merged(name, rest, unsent[name])

    first = dict(_received(method, round_, client.kept, message))
    if not (method.local.extracted or method.local.keep):
        first = {name: widened(name, part) for name, part in first.items()}
    personal = dict(zip("yz", own, strict=False))
    first |= {name: client.start(name, v) for name, v in personal.items()}
    settings = method.settings.at(round_.number)
    with checking_client(client, round_.server):
        result = take_local_steps(settings, client, Variables(**first))
    payloads, buffers = {}, {}
    for name in method.optimizers:
        payloads[name], buffers[name] = compressed(name)
    own = tuple(merged(n, getattr(result.last, n), old) for n, old in personal.items())
    return Answer(
        payloads,
        own,
        result.upper,
        result.quality,
        unsent=unsent and buffers,
    )


def aggregate(
    method: Method, round_: Round, shared: Shared, payloads: list[dict[str, Payload]]
) -> tuple[Shared, Tree, np.ndarray]:
    """Average the clients' moves, and apply the means as steps of the server.

    Args:
        method: the method.
        round_: the participants.
        shared: the state of the server.
        payloads: for each level, those of its slots.

    Returns:
        The new state, the mean move of x, and the bytes that a client of each level
        sends.
    """

    def averaged(name: str) -> Stages[tuple]:
        key, parts = _key(round_, name), [level[name] for level in payloads]
        return stages(average, round_, name, key, parts, shared.uplink[name])

    new, means, sent = Shared({}, {}, {}), {}, []
    results = finish(together(map(averaged, method.optimizers)))
    for (name, optimizer), result in zip(
        method.optimizers.items(), results, strict=True
    ):
        (means[name], new.uplink[name], size), old = result, shared.values[name]
        updates, new.optimizers[name] = optimizer.update(
            means[name], shared.optimizers[name], old
        )
        new.values[name] = optax.tree.cast_like(optax.apply_updates(old, updates), old)
        sent.append(size)
    new.values["x"] = method.clipped(new.values["x"])
    if not method.personal:
        new.values["z"] = method.project(new.values["z"])
    return new, means["x"], np.array(sent).sum(0)


def _key(round_: Round, name: str, down: bool = False) -> jax.Array:
    """Return the key for the compression of a variable, by default on the uplink."""
    return jax.random.fold_in(round_.key_up, 3 * down + Variables._fields.index(name))
