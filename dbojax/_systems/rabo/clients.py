"""The computation at the clients of a round, each with its own sub-model."""

import functools
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from types import MappingProxyType
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from dbojax import _joined
from dbojax._helpers import _check, _trees
from dbojax._systems.rabo import rescaling as _rescaling
from dbojax._systems.rabo.coverage import counts, unit_marks
from dbojax._systems.rabo.labels import WHOLE
from dbojax._systems.rabo.settings import Sample
from dbojax._systems.rabo.slots import Slots, assign, on_devices
from dbojax._systems.rabo.submodels import (
    Drawn,
    FederatedChannel,
    Kept,
    draw,
    take,
    unit_scores,
)
from dbojax.base import Compressor, Problem, Tree, Variables
from dbojax.nodes._summaries import counted_mean


class Local(NamedTuple):
    """Options of the computation at the clients."""

    problem: Problem
    sample: Sample | None
    extracted: bool  # compute on smaller arrays, which hold only the sub-model
    keep: bool = False  # entries outside a sub-model stay at the server's values
    # Divide sums by the number of clients that hold an entry, not by that of all
    # participants.
    by_coverage: bool = True
    rescale: Tree = False  # the order of the kernels' axes, as `federated` takes it
    aligned: bool = True  # inner kernels get the square root of the factor


class Client(NamedTuple):
    """One participant of a round.

    ``start``, ``restrict`` and ``part`` are functions of a variable's name and a value.
    """

    level: int  # position of the client's capacity in `fleet.levels`
    key: jax.Array
    problem: Problem
    batch: Callable[..., Tree]  # (key) -> a new sample; () -> all data of the client
    start: Callable[
        [str, Tree], Tree
    ]  # full-width value -> initial value at the client
    restrict: Callable[[str, Tree], Tree]  # direction -> the one to move along
    part: Callable[[str, Tree], Tree]  # result -> the entries that the client sends
    number: jax.Array | int = 0  # position in the fleet
    kept: Kept = MappingProxyType({})  # the units that it holds


class Round(NamedTuple):
    """A round: first what a client knows of it, then what only the server knows."""

    channel: FederatedChannel
    local: Local
    labels: Variables  # groups of units, as in `Layout`
    # Values at the server. Clients use only their shapes, and so does the server for
    # personal variables.
    server: Variables
    # Of the answers. Within one process it has no payloads, which saves packing them.
    compressor: Compressor | None
    key_draw: jax.Array  # for the choice of the participants
    key_local: jax.Array  # for the computation at the clients
    key_up: jax.Array  # for the compression of their answers
    number: jax.Array | int = 0  # of the rounds before this one, for schedules
    drawn: Sequence[Drawn] = ()  # participants of each level
    slots: Sequence[Slots] = ()  # the same, arranged by device
    holders: Variables = Variables(None, None)  # participants that hold each entry
    answers: jax.Array | int = 0  # number of participants whose answers count
    mesh: Any = None  # of the clients; None if each device computes all of them
    data: Tree = None  # batch of all clients, (M, ...)


def open_round(
    channel: FederatedChannel, local: Local, key: jax.Array, server: Variables
) -> Round:
    """Return a round without participants."""
    layout = channel.fleet.layout
    z_labels, (_, y, z) = layout.y, _joined.shapes(server)
    if jax.tree.map(jnp.shape, z) != jax.tree.map(jnp.shape, y):
        # The z of this oracle has other shapes than y, so its axes are never cut.
        z_labels = jax.tree.map(lambda a: " ".join([WHOLE] * a.ndim), z)
    labels = Variables(layout.x, layout.y, z_labels)
    draw, at_clients, up = jax.random.split(key, 3)
    return Round(
        channel, local, labels, server, channel.compressor, draw, at_clients, up
    )


def with_participants(round_: Round, q: jax.Array, personal: bool) -> Round:
    """Draw the participants of round ``q``, and select their sub-models."""
    fleet, server = round_.channel.fleet, round_.server
    # The server does not know personal variables, so they get no scores.
    known = jax.tree.map(jnp.zeros_like, server.y) if personal else server.y
    scores = unit_scores(fleet.layout, *_joined.split((server.x, known)))
    drawn = draw(fleet, round_.key_draw, q, scores)
    slots = [
        assign(participants, level, fleet.clients, round_.mesh)
        for participants, level in zip(drawn, fleet.levels, strict=True)
    ]
    round_ = round_._replace(drawn=drawn, slots=slots, answers=fleet.participants)
    return _with_holders(round_._replace(number=q), jnp.ones(fleet.clients, bool))


def only(round_: Round, present: jax.Array) -> Round:
    """Leave out the participants that are False in ``present``, ``(M,)``."""
    slots = [s._replace(used=s.used & present[s.clients]) for s in round_.slots]
    answers = sum(present[level.clients].sum() for level in round_.drawn)
    return _with_holders(round_._replace(slots=slots, answers=answers), present)


def _with_holders(round_: Round, present: jax.Array) -> Round:
    """Count the holders of each entry.

    Every device counts all participants. Counting its slots would need one more sum
    over the devices, of the size of the model.
    """
    units = round_.channel.fleet.layout.units

    @jax.vmap
    def marks(client, kept):
        own = unit_marks(units, kept)
        return jax.tree.map(lambda mark: present[client] * mark, own)

    by_level = [marks(level.clients, level.kept) for level in round_.drawn]
    held = jax.tree.map(lambda *levels: jnp.concatenate(levels), *by_level)
    answers = jnp.asarray(round_.answers)
    holders = counts(round_.labels, units, held, _joined.shapes(round_.server), answers)
    return round_._replace(holders=_joined.like(round_.server, holders))


def at_clients(
    round_: Round, work: Callable[..., Tree], shared: Tree, own: Tree = ()
) -> list[Tree]:
    """Run ``work(client, shared, own)`` at every participant.

    Args:
        round_: the participants.
        work: function of one client.
        shared: values of the server, which all clients get.
        own: personal variables of all clients, ``(M, ...)``; each client gets its row.

    Returns:
        The results of each level, with a row for each slot.
    """

    def at_level(number, slots, rows, shared):
        def one(client, kept, data, own):
            client = as_client(round_, number, client, kept, data)
            with checking_client(client, round_.server):
                return work(client, shared, own)

        try:
            data, own = _trees.refitted(slots.read(rows))
            return jax.vmap(one)(slots.clients, slots.kept, data, own)
        except Exception as error:  # of a user's objective; it is raised again
            if round_.local.extracted and slots.kept:
                units = round_.channel.fleet.levels[number].kept
                error.add_note(
                    f"The objectives got a sub-model with fewer units: {units}. Read "
                    "widths off the shapes of x and y, or pass `extracted=False`."
                )
            raise

    def at_device(levels, rows, shared):
        return [at_level(i, slots, rows, shared) for i, slots in enumerate(levels)]

    rows = round_.data, own
    return on_devices(round_.mesh, at_device, round_.slots, rows, shared=shared)


def checking_client(client: Client, server: Variables) -> AbstractContextManager:
    """Return a context that names a client's objective if it returns no scalar."""

    def arguments():
        point = client.start("x", server.x), client.start("y", server.y)
        return *_joined.split(point), client.batch(client.key)

    return _check.outputs(client.problem, arguments)


def collect(round_: Round, results: list[jax.Array]) -> jax.Array:
    """Return small results of :func:`at_clients` as a vector, without empty slots."""
    levels, parts = round_.channel.fleet.levels, []
    for level, slots, result in zip(levels, round_.slots, results, strict=True):
        if len(result) > level.participants:
            result = result[jnp.flatnonzero(slots.used, size=level.participants)]
        parts.append(result.ravel())
    return jnp.concatenate(parts)


def mean_loss(round_: Round, losses: list[jax.Array], counted: Round | None) -> Any:
    """Return the participants' mean, without the uncounted ones that are not finite."""
    if counted is None and round_.mesh is not None:  # each device sends one sum
        rows = [
            jnp.where(slots.used, loss, 0).reshape(round_.mesh.shape["nodes"], -1)
            for slots, loss in zip(round_.slots, _trees.widened(losses), strict=True)
        ]
        mean = jnp.hstack(rows).sum() / round_.channel.fleet.participants
        return mean.astype(losses[0].dtype)
    present = counted and collect(round_, [slots.used for slots in counted.slots])
    return counted_mean(collect(round_, losses), present)


def as_client(round_: Round, level: int, number, kept: Kept, data: Tree) -> Client:
    """Return the functions with which one client computes on its sub-model."""
    local = round_.local
    layout = round_.channel.fleet.layout

    def whole(name, tree):
        del name
        return tree

    def cut(name, tree):
        return take(getattr(round_.labels, name), layout.units, kept, tree)

    def batch(key=None):
        samples = data
        if key is not None and local.sample is not None:
            samples = local.sample(key, data)
        if local.extracted and layout.batch is not None:
            samples = take(layout.batch, layout.units, kept, samples)
        return samples

    fleet = round_.channel.fleet
    values, steps = _rescaling.factors(
        fleet, fleet.levels[level], local.rescale, local.aligned
    )
    if round_.labels.z != layout.y:  # this oracle's z is no sub-model
        steps = steps._replace(z=None)
    problem = local.problem
    if jax.tree.leaves(values):
        problem = _viewing(functools.partial(_rescaling.multiplied, values), problem)
    shortened = functools.partial(_rescaling.multiplied, steps)
    key = jax.random.fold_in(round_.key_local, number)
    client = functools.partial(Client, level, key, number=number, kept=kept)
    if local.extracted or not kept:
        # Arrays without the entries that the client does not hold.
        return client(problem, batch, start=cut, restrict=shortened, part=whole)
    marks = jax.tree.map(lambda row: row[None], unit_marks(layout.units, kept))
    held = counts(round_.labels, layout.units, marks, _joined.shapes(round_.server))

    def zeroed(name, tree):
        own = _joined.like(tree, getattr(held, name))
        return jax.tree.map(lambda m, a: jnp.where(m > 0, a, 0), own, tree)

    if local.keep:
        # Arrays of full width, where other entries have the server's values.
        return client(local.problem, batch, start=whole, restrict=zeroed, part=cut)

    # Arrays of full width, where other entries are zero, even if an oracle moves them.
    problem = _viewing(zeroed, problem)
    return client(problem, batch, start=zeroed, restrict=shortened, part=cut)


def _viewing(view: Callable[[str, Tree], Tree], problem: Problem) -> Problem:
    """Return objectives that first apply ``view(name, value)`` to x and y."""

    def of(objective: Callable) -> Callable:
        return lambda x, y, data: objective(view("x", x), view("y", y), data)

    return Problem(*map(of, problem))
