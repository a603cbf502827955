"""Messages between clients and server: averages of sub-models, with byte counts."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import nodes
from dbojax._helpers import _memory, _trees
from dbojax._helpers._staging import Stages, staged, stages
from dbojax._systems.rabo.clients import Client, Round
from dbojax._systems.rabo.slots import on_devices, sum_over_devices, with_all_slots
from dbojax._systems.rabo.submodels import FederatedChannel, Kept, Level, put, take
from dbojax.base import Channel, Compressor, Participation, Payload, State, Tree
from dbojax.compressors.direct import for_joined
from dbojax.nodes._summaries import is_remote


def encode(round_: Round, key: jax.Array, client: Client, part: Tree) -> Payload:
    """Return the payload in which a client sends its part of a variable."""
    if round_.compressor is None:
        return part
    return round_.compressor.compress(jax.random.fold_in(key, client.number), part)


def decode(round_: Round, name: str, kept: Kept, payload: Payload) -> Tree:
    """Undo :func:`encode` at the server."""
    if round_.compressor is None:
        return payload
    like = jax.eval_shape(functools.partial(submodel, round_, name), kept)
    return for_joined(round_.compressor).decompress(payload, like)


def submodel(round_: Round, name: str, kept: Kept) -> Tree:
    """Return the entries of one of the server's variables that a client holds."""
    units = round_.channel.fleet.layout.units
    return take(getattr(round_.labels, name), units, kept, getattr(round_.server, name))


@staged
def average(
    round_: Round, name: str, key: jax.Array, parts: list[Payload], memory: State = ()
) -> Stages[tuple[Tree, State, np.ndarray]]:
    r"""Average each entry over the clients that hold it.

    .. math:: \bar D_j = \frac1{|N_j|} \sum_{i \in N_j} D_{i,j}

    Args:
        round_: the participants.
        name: variable to which the results belong, "x", "y" or "z".
        key: for an uplink that is a channel.
        parts: for each level, the stacked results of :func:`encode`.
        memory: state of the uplink.

    Returns:
        The average, which is zero where no client holds an entry; the new state of the
        uplink; and the bytes that a client of each level sends.
    """
    if isinstance(round_.channel.uplink, Channel):
        total, memory, sizes = yield from _sum_of_whole(
            round_, name, key, parts, memory
        )
    else:
        total = yield from _sum_of_parts(round_, name, parts)
        sizes = part_bytes(round_, name)

    def divided(total, holders):
        by = jnp.maximum(holders if round_.local.by_coverage else round_.answers, 1)
        return jnp.where(holders > 0, total / jnp.asarray(by, total.dtype), 0)

    mean = jax.tree.map(divided, total, getattr(round_.holders, name))
    return optax.tree.cast_like(mean, getattr(round_.server, name)), memory, sizes


def _sum_of_parts(round_, name, parts) -> Stages[Tree]:
    """Sum the clients' parts, each compressed separately, in at least float32."""
    units = round_.channel.fleet.layout.units
    labels = getattr(round_.labels, name)
    whole = _trees.wide_shapes(getattr(round_.server, name))

    def at_full_width(slot, payload):
        part = decode(round_, name, slot.kept, payload)
        part = jax.tree.map(lambda leaf: jnp.where(slot.used, leaf, 0), part)
        return put(labels, units, slot.kept, part)

    def at_device(levels, parts):
        total = _zeros(whole)
        for slots, part in zip(levels, parts, strict=True):
            total = _memory.plus_each(total, at_full_width, slots, part)
        return total

    # A sum over the devices sends each entry twice.
    is_smaller = _trees.nbytes(parts) < 2 * _trees.nbytes(whole)
    if round_.mesh and round_.compressor and is_remote(round_.data) and is_smaller:
        return with_all_slots(round_.mesh, at_device, round_.slots, parts)
    return sum_over_devices(round_.mesh, at_device, round_.slots, parts)


def _zeros(like: Tree, *rows: int) -> Tree:
    """Return zeros in the shapes of a tree, with further axes in front."""
    return jax.tree.map(lambda a: jnp.zeros((*rows, *a.shape), a.dtype), like)


def _sum_of_whole(round_, name, key, parts, memory):
    """Sum the clients' parts at full width, sent over a channel with a server."""
    fleet = round_.channel.fleet
    labels = getattr(round_.labels, name)
    put_back = jax.vmap(functools.partial(put, labels, fleet.layout.units))

    def at_device(levels, parts, present):
        rows = _zeros(getattr(round_.server, name), len(present))
        for slots, part in zip(levels, parts, strict=True):
            rows = slots.write(rows, put_back(slots.kept, part))
            present = slots.write(present, True)
        return rows, present

    nobody = jnp.zeros(fleet.clients, bool)
    rows, present = on_devices(round_.mesh, at_device, round_.slots, parts, nobody)
    count = fleet.participants
    mask = None if count == fleet.clients else Participation(present, count)
    mean, memory, traffic = yield from stages(
        round_.channel.uplink.exchange, key, rows, memory, mask
    )
    total = jax.tree.map(lambda row: count * row[0], _trees.widened(mean))
    return total, memory, np.full(len(parts), traffic.message)


def uplink_memory(channel: FederatedChannel, value: Tree) -> State:
    """Return the uplink's initial state for a variable with this value."""
    uplink = channel.uplink
    fleet = channel.fleet
    if not isinstance(uplink, Channel):
        return ()
    zeros = jax.tree.map(jnp.zeros_like, value)
    memory = uplink.init(nodes.replicate(zeros, fleet.clients))
    if jax.tree.leaves(memory) and fleet.participants < fleet.clients:
        raise ValueError(
            f"An uplink with state needs all {fleet.clients} clients in each round; "
            f"got {fleet.participants}. Pass its compressor as `uplink` instead."
        )
    return memory


def part_bytes(
    round_: Round, name: str, down: bool = False, downlink: Compressor | None = None
) -> np.ndarray:
    """Return the bytes of one client's part of a variable, for each level.

    By default, the client sends the part. With ``down``, the server does, compressed by
    ``downlink``; under ``keep``, that is the whole variable.
    """
    compressor = downlink if down else round_.channel.compressor

    def message(kept, key):
        part = submodel(round_, name, {} if down and round_.local.keep else kept)
        if compressor is None:
            return part
        return for_joined(compressor).compress(key, part)

    def size(level):
        like = jax.eval_shape(message, kept_like(level), jax.random.key(0))
        return _trees.nbytes(like)

    return np.array([size(level) for level in round_.channel.fleet.levels])


def kept_like(level: Level) -> Tree:
    """Return the shapes of the units that a client of this level holds."""
    return {g: jax.ShapeDtypeStruct((k,), jnp.int32) for g, k in level.kept.items()}
